"""`AsyncQueueJob`, a job that a worker has taken, and `AsyncJobKeeper`, which renews leases in the background."""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Generic, Literal, Self
from weakref import WeakKeyDictionary

from shardkv.errors import ClientClosed, LeaseLost, ShardKVError, StoreClosed
from shardkv.queues import job_changes
from shardkv.queues.aio.background import AsyncWakeup, current_owner, spawn
from shardkv.queues.aio.store import AsyncQueueStore, wall_us
from shardkv.queues.aio.taker import AsyncQueueTaker
from shardkv.queues.arguments import RetryPolicy, to_delay_s, to_error_text, to_lease_s
from shardkv.queues.format import StoredJob
from shardkv.queues.job_changes import JobChange
from shardkv.queues.payloads import StoredPayload, decode_payload
from shardkv.queues.reports import Payload
from shardkv.units import Ttl
from shardkv.value_codec import CheckedCodec

RENEW_AFTER = 1 / 3
"""The part of a lease after which it is renewed."""
RENEW_EARLY = 1 / 6
"""The part of a lease by which its renewal may come early, to share a write with others."""
RENEW_RETRY_S = 0.1

log = logging.getLogger("shardkv.queues")


class AsyncQueueJob(Generic[Payload]):
    """A job that the caller has taken. No other worker gets it until its lease ends.

        async with job:
            send(job.payload)

    The block renews the lease while it runs. It finishes the job at its end, or calls `fail` after an exception, which
    then passes through. Every method raises LeaseLost once the job has gone back to the queue.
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
        self.id = stored.id.decode()
        self.queue = workers.store.keys.name
        """The name of its queue."""
        self.attempt = stored.header.attempts
        """1 for the first."""
        self.priority = stored.header.priority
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
        self._is_in_transaction = False
        """Whether a transaction has tried to finish it. Only the job's key shows whether that has committed."""
        self._block_pid = 0
        """The process that has entered its block. The exit of a child that was forked inside must not end the job."""

    @property
    def payload(self) -> Payload:
        """What was put. Raises InvalidArgument if it cannot be decoded, which inside `with` fails the job."""
        self._decoded = self._decoded or [decode_payload(self._payload, self._codec)]
        return self._decoded[0]

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self.queue!r}, attempt {self.attempt}: {self._state}>"

    async def finish(self) -> None:
        """Delete the job from its queue."""
        await self._end(job_changes.remove(self._keys, self._stored))

    async def fail(self, error: BaseException | str, *, retry: bool = True) -> None:
        """Retry the job after its backoff. After its last attempt, or without `retry`, it becomes a dead letter."""
        text = to_error_text(error)
        if retry and not self._policy.is_exhausted(self.attempt):
            pause_s = self._policy.pause_s(self.attempt, random.random())
            await self._end(job_changes.retry(self._keys, self._stored, pause_s, wall_us()))
        else:
            await self._end(job_changes.bury(self._keys, self._stored, text, wall_us()))

    async def release(self, *, delay: Ttl = 0) -> None:
        """Return the job to its place in the queue, or delay it by this many seconds. The attempt does not count."""
        await self._end(job_changes.release(self._keys, self._stored, to_delay_s(delay), wall_us()))

    async def extend(self, lease: Ttl | None = None) -> None:
        """Hold the job for `lease` seconds from now. Default: the length of its last lease."""
        self._lease_s = self._lease_s if lease is None else to_lease_s(lease)
        self._require_held()
        await self._workers.keeper.renew([self])
        self._require_held()
        self._workers.keeper.reschedule(self)

    def keep(self) -> None:
        """Renew the lease in the background, until the job ends or nothing refers to this object."""
        self._require_held()
        self._workers.keeper.add(self)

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
            await self.fail(error)
        except ShardKVError as problem:  # it must not hide the block's error, and the job returns after its lease
            log.warning("job_failure_not_stored queue=%r job=%s reason=%s", self.queue, self.id, problem)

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
        return self._lost("is lost. The job has gone back to its queue, or an earlier call has ended it")

    def _lost(self, what: str, hint: str = "Use a longer lease, or work inside `with job:`.") -> LeaseLost:
        message = f"The lease of job {self.id} in queue {self.queue!r} {what}."
        return LeaseLost(message, detail={"ids": [self.id]}, hint=hint)


class AsyncJobKeeper:
    """Renews the leases of kept jobs, many in one write. Its thread or task runs only while there are any."""

    def __init__(self, store: AsyncQueueStore) -> None:
        self._store = store
        self._jobs: WeakKeyDictionary[AsyncQueueJob[Any], None] = WeakKeyDictionary()
        self._mutex = threading.Lock()
        self._wakeup = AsyncWakeup()
        self._wakes_at: float | None = None
        """None: it is not running."""

    def add(self, job: AsyncQueueJob[Any]) -> None:
        with self._mutex:
            self._jobs[job] = None
            if self._wakes_at is None:
                spawn(self._run, "shardkv-queue-leases")
                self._wakes_at = -math.inf
        self.reschedule(job)

    def reschedule(self, job: AsyncQueueJob[Any]) -> None:
        with self._mutex:
            if self._wakes_at is not None and job._renew_at < self._wakes_at:
                self._wakeup.set()

    def discard(self, job: AsyncQueueJob[Any]) -> None:
        if job not in self._jobs:
            return
        with self._mutex:
            self._jobs.pop(job, None)
        if not self._jobs:  # asyncio only
            self._wakeup.set()  # asyncio only

    async def renew(self, jobs: Sequence[AsyncQueueJob[Any]]) -> None:
        """Extend the leases, and mark the jobs that are lost."""
        started_at, leases_s = time.monotonic(), [job._lease_s for job in jobs]
        pairs = list(zip(jobs, leases_s, strict=True))
        changes = [job_changes.extend(self._store.keys, job._stored, lease_s) for job, lease_s in pairs]
        outdated = await self._store.apply_each(changes)
        for job, lease_s in pairs:
            if job._stored.key not in outdated:
                job._held_until = started_at + lease_s
            elif job._state == "held":
                job._state = "lost"
                self.discard(job)

    async def _run(self) -> None:
        try:
            while await self._renew_due():
                await self._wakeup.wait((self._wakes_at or 0) - time.monotonic())
        except BaseException as error:
            self._wakes_at = None
            if not isinstance(error, ClientClosed | StoreClosed):
                raise

    async def _renew_due(self) -> bool:
        """Renew the leases that are due, and plan the next round. Returns whether there is one."""
        now, not_before = time.monotonic(), -math.inf
        with self._mutex:
            due = [job for job in self._jobs if job._renew_at - job._lease_s * RENEW_EARLY <= now]
        try:
            await self.renew(due)
        except (ClientClosed, StoreClosed):
            raise
        except ShardKVError as problem:
            log.warning("leases_not_renewed queue=%r jobs=%d reason=%s", self._store.keys.name, len(due), problem)
            not_before = time.monotonic() + RENEW_RETRY_S
        with self._mutex:
            self._wakeup.clear()
            first = min((job._renew_at for job in self._jobs), default=None)
            self._wakes_at = None if first is None else max(first, not_before)
        return first is not None


class AsyncQueueWorkers:
    """What the workers of one queue share, if they use one client in one process and event loop."""

    def __init__(self, store: AsyncQueueStore, owner: object) -> None:
        self.store = store
        self.owner = owner
        self.taker = AsyncQueueTaker(store, holder=self)
        self._keepers: dict[int, AsyncJobKeeper] = {}

    @property
    def keeper(self) -> AsyncJobKeeper:
        """That of this process. A forked child may keep a job that its parent has taken, but lacks its threads."""
        pid = os.getpid()
        return self._keepers.get(pid) or self._keepers.setdefault(pid, AsyncJobKeeper(self.store))

    async def end(self, jobs: Sequence[AsyncQueueJob[Any]], changes: Sequence[JobChange]) -> None:
        """Apply the last change of each job that is held. Raises LeaseLost for the others.

        After any other error, the leases are no longer renewed, so the jobs return unless the caller tries again.
        """
        held = {}
        for job, change in zip(jobs, changes, strict=True):
            self.keeper.discard(job)
            if job._state == "held":
                held[job] = change
        outdated = await self.store.apply_each(list(held.values()))
        for job in held:
            job._state = "lost" if job._stored.key in outdated else "ended"
        if missed := [job for job in jobs if job not in held or job._stored.key in outdated]:
            error = missed[0]._not_held()
            error.detail["ids"] = [job.id for job in missed]
            raise error
