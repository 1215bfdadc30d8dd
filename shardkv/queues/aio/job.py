"""`AsyncQueueJob`, a job that a worker has taken, and `AsyncQueueWorkers`, which the jobs of a queue share."""

import logging
import os
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal, Self

from shardkv.base.units import Ttl
from shardkv.errors import InvalidArgument, KeyspaceFull, LeaseLost, ShardKVError
from shardkv.layers.aio import AsyncRawStore
from shardkv.layers.contexts import before_lease_ends
from shardkv.public import public
from shardkv.queues import job_changes
from shardkv.queues.aio.background import current_owner
from shardkv.queues.aio.lease_renewal import AsyncJobBatch, AsyncJobRenewer, batches_of, first_lease_end
from shardkv.queues.aio.listener import AsyncQueueListeners
from shardkv.queues.aio.store import AsyncQueueStore, wall_us
from shardkv.queues.aio.taker import AsyncQueueTaker
from shardkv.queues.arguments import RetryPolicy, to_delay_s, to_lease_s
from shardkv.queues.failures import to_error_text
from shardkv.queues.format import TIME_LENGTH, QueueKeys, StoredJob, new_token
from shardkv.queues.job_changes import JobChange
from shardkv.queues.payloads import StoredPayload, decode_payload
from shardkv.value_codec import CheckedCodec

RENEW_AFTER = 1 / 3
"""The part of a lease after which it is renewed."""

log = logging.getLogger("shardkv.queues")


@public("shardkv")
class AsyncQueueJob[Payload = Any]:
    """A job that the caller has taken. No other worker gets it until its lease ends.

        async with job:
            send(job.payload)

    The block renews the lease while it runs. It finishes the job at its end, or calls `fail` after an exception, which
    then passes through. After a cancellation, Ctrl-C or `sys.exit`, the job returns to its place, and its attempt does
    not count. From its second interruption, it waits one `backoff`, so that it cannot hold up the others. Every method
    raises LeaseLost once the job has gone back to the queue.
    """

    def __init__(
        self,
        stored: StoredJob,
        payload: StoredPayload,
        workers: AsyncQueueWorkers,
        *,
        policy: RetryPolicy,
        codec: CheckedCodec | None,
        lease_s: float,
        leased_at: float,
    ) -> None:
        self.id: str = stored.id.decode()
        """The id that `put` returned."""
        self.queue: str = workers.store.keys.name
        """The name of its queue."""
        self.attempt: int = stored.header.attempts + stored.header.ended_leases
        """1 for the first. Every lease that has ended raises it, also one that did not count toward `max_attempts`."""
        self.priority: int = stored.header.priority
        """From 0 to 255; higher ones are taken first."""
        self._stored = stored
        self._payload = payload
        self._decoded: list[Payload] = []
        self._workers = workers
        self._keys = workers.store.keys
        self._policy = policy
        self._codec = codec
        self._lease_s = lease_s
        self._held_until = leased_at + lease_s
        self._state: Literal["held", "ended", "lost"] = "held"
        self._batch: AsyncJobBatch | None = None
        self._is_in_transaction = False
        """Whether a transaction has tried to finish it. Only the job's key shows whether that has committed."""
        self._block_pid = 0
        """The process that has entered its block. The exit of a child that was forked inside must not end the job."""

    @property
    def payload(self) -> Payload:
        """What was put. Raises InvalidArgument if it cannot be decoded, which inside `with` fails the job."""
        self._decoded = self._decoded or [decode_payload(self._payload, self._codec)]
        return self._decoded[0]

    @property
    def interruptions(self) -> int:
        """How often it has returned without using an attempt, because its worker was stopped or has died."""
        return self._stored.header.interruptions

    @property
    def scheduled_at(self) -> float:
        """When it was put, in seconds since 1970. For a periodic or unique job: when it was first due."""
        return int(self.id[:TIME_LENGTH], 16) / 1e6

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self.queue!r}, attempt {self.attempt}: {self._state}>"

    async def finish(self) -> None:
        """Delete the job from its queue."""
        await self._end(job_changes.remove(self._keys, self._stored))

    async def fail(self, error: BaseException | str, *, retry: bool = True) -> None:
        """Retry the job after its backoff. After its last attempt, or without `retry`, it becomes a dead letter."""
        text = to_error_text(error)
        self._note_failure(error)
        attempts = self._stored.header.attempts
        if retry and not self._policy.is_exhausted(attempts):
            pause_s = self._policy.pause_s(attempts, random.random())
            change = job_changes.retry(self._keys, self._stored, pause_s, wall_us(), text)
            without_text = job_changes.retry(self._keys, self._stored, pause_s, wall_us())
        else:
            change = job_changes.bury(self._keys, self._stored, text, wall_us())
            without_text = job_changes.bury(self._keys, self._stored, job_changes.NO_ROOM, wall_us())
        try:
            await self._end(change)
        except KeyspaceFull:
            await self._end(without_text)

    def _note_failure(self, error: BaseException | str) -> None:
        """With tracing, this marks the span of the job's run as failed."""

    async def release(self, *, delay: Ttl = 0) -> None:
        """Return the job to its place in the queue, or delay it by this many seconds. The attempt does not count."""
        await self._end(job_changes.release(self._keys, self._stored, to_delay_s(delay), wall_us()))

    async def extend(self, lease: Ttl | None = None) -> None:
        """Hold the job for `lease` seconds from now. Default: the length of its last lease."""
        self._lease_s = self._lease_s if lease is None else to_lease_s(lease)
        self._require_held()
        await self._workers.renewer.renew([self], batches_of([self]))
        self._require_held()
        self._workers.renewer.reschedule(self)

    def keep(self) -> None:
        """Renew the lease in the background, until the job ends or nothing refers to this object."""
        self._require_held()
        self._workers.renewer.add(self)

    def check(self) -> None:
        """Raise LeaseLost if the job is no longer held, or its lease may have ended. It sends no request."""
        self._require_held()
        if time.monotonic() >= self._held_until:
            raise self._lost("was not renewed in time. Another worker may have the job")

    async def __aenter__(self) -> Self:
        if time.monotonic() >= self._renew_at:  # it has waited, as the later jobs of a batch do
            await self.extend()
        self.keep()
        self._block_pid = os.getpid()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._state == "ended" or self._block_pid != os.getpid():
            return
        if error is None:
            with suppress(*[LeaseLost] * self._is_in_transaction):
                await self.finish()
            return
        try:
            if isinstance(error, Exception):
                await self.fail(error)
            else:  # the block cannot know whether its worker was stopped, or this job has exceeded a timeout
                await self._interrupt(error, gives_way=self.interruptions > 0)
        except ShardKVError as problem:  # it must not hide the block's error, and the job returns after its lease
            log.warning("job_failure_not_stored queue=%r job=%s reason=%s", self.queue, self.id, problem)

    async def _interrupt(self, reason: BaseException | str, *, gives_way: bool = False) -> None:
        """Return the job without using its attempt. If that happens too often, it counts as a failure.

        `gives_way`: it goes behind the ready jobs, and unless this is its first interruption, it waits one backoff.
        """
        if not self._policy.excuses(self._stored.header):
            await self.fail(reason)
        elif gives_way:
            delay_s = self._policy.pause_s(1, 0) if self.interruptions else 0
            await self._end(job_changes.interrupt(self._keys, self._stored, delay_s, wall_us()))
        else:
            await self._end(job_changes.interrupt(self._keys, self._stored))

    async def _isolate(self) -> None:
        """Record that its worker runs no other job, so that the end of its lease uses an attempt."""
        self._workers.renewer.discard([self])
        leased_at = time.monotonic()
        token = new_token(os.urandom(8), is_solo=True)
        change, key = job_changes.retake(self._keys, self._stored, token, self._lease_s)
        await self._workers.store.try_apply([change])
        found = await self._workers.store.jobs_at([key])
        if not found:
            self._state = "lost"
            raise self._not_held()
        self._stored = found[0]
        self._held_until = leased_at + self._lease_s
        self._state = "held"  # a renewal that was in flight may have missed the old key

    @property
    def _renew_at(self) -> float:
        return self._held_until - self._lease_s * (1 - RENEW_AFTER)

    async def _end(self, change: JobChange) -> None:
        await self._workers.end([self], [change])
        if change.puts and self._workers.owner == current_owner():  # a fork may have copied the mutex while it was held
            self._workers.taker.on_new_jobs()

    def _require_held(self) -> None:
        if self._state != "held":
            raise self._not_held()

    def _not_held(self) -> LeaseLost:
        if self._state == "ended":
            return self._lost("is over: this worker has already finished, failed or released the job", hint="")
        what = "is lost. The job has gone back to its queue, or was cancelled, or an earlier call has ended it"
        return self._lost(what, hint="If its lease has ended, use a longer one, or work inside `with job:`.")

    def _lost(self, what: str, hint: str = "Use a longer lease, or work inside `with job:`.") -> LeaseLost:
        message = f"The lease of job {self.id} in queue {self.queue!r} {what}."
        return LeaseLost(message, detail={"ids": [self.id]}, hint=hint)


class AsyncQueueWorkers:
    """What the workers of one queue share, if they use one client in one process and event loop."""

    def __init__(self, store: AsyncQueueStore, owner: object, listeners: AsyncQueueListeners) -> None:
        self.store = store
        self.owner = owner
        self.listeners = listeners
        self.taker = AsyncQueueTaker(store, holder=self)
        self._renewers: dict[int, AsyncJobRenewer] = {}

    @property
    def renewer(self) -> AsyncJobRenewer:
        """The renewer of this process. A forked child may keep a job of its parent, but lacks the parent's threads."""
        pid = os.getpid()
        return self._renewers.get(pid) or self._renewers.setdefault(pid, AsyncJobRenewer(self.store))

    async def end(self, jobs: Sequence[AsyncQueueJob[Any]], changes: Sequence[JobChange]) -> None:
        """Apply the last change of each job that is held. Raises LeaseLost for the others.

        After any other error, the leases are no longer renewed, so the jobs return unless the caller tries again.
        """
        batches = batches_of(jobs)
        self.renewer.discard(jobs)
        held = {job: change for job, change in zip(jobs, changes, strict=True) if job._state == "held"}
        with before_lease_ends(first_lease_end(held)):
            outdated = await self.store.apply_each(list(held.values()))
        for job in held:
            job._state = "lost" if job._stored.key in outdated else "ended"
        if missed := [job for job in jobs if job not in held or job._stored.key in outdated]:
            error = missed[0]._not_held()
            error.detail["ids"] = [job.id for job in missed]
            raise error
        await self.on_progress(batches)

    async def on_progress(self, batches: Sequence[AsyncJobBatch]) -> None:
        """Renew the rest of these batches if that is due: their worker has just shown that it is alive."""
        now = time.monotonic()
        if due := [batch for batch in batches if batch.renew_at <= now]:
            await self.renewer.try_renew([], due)


def require_job_of(db: AsyncRawStore, keys: QueueKeys, job: AsyncQueueJob[Any]) -> None:
    if not isinstance(job, AsyncQueueJob):
        raise InvalidArgument(f"Expected a job, got {type(job).__name__}.", hint="Pass what take() has returned.")
    if job.queue != keys.name:
        raise InvalidArgument(f"The job {job.id} belongs to the queue {job.queue!r}, not to {keys.name!r}.")
    if getattr(job._workers.store.db, "keyspace", None) != getattr(db, "keyspace", None):
        raise InvalidArgument(f"The job {job.id} was taken from another keyspace.", hint="Use the client that took it.")
