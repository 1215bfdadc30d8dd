"""Generated from queues/aio/queue.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic
from weakref import WeakValueDictionary

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.queues import job_changes
from shardkv.queues.arguments import (
    DEFAULT_LEASE_S,
    JOBS_PER_WRITE_MAX,
    WantedJobs,
    to_id,
    to_integer,
    to_list,
    to_policy,
    to_wanted,
)
from shardkv.queues.blocking.background import Wakeup, current_owner
from shardkv.queues.blocking.job import QueueJob, QueueWorkers
from shardkv.queues.blocking.store import QueueStore, wall_us
from shardkv.queues.format import QueueKeys, StoredJob
from shardkv.queues.job_changes import JobChange
from shardkv.queues.reports import DeadLetter, Payload, QueueCounts
from shardkv.units import Ttl
from shardkv.value_codec import CheckedCodec, Codec, CodecName, to_codec

OnProgress = Callable[[int], object]
"""Gets the number of jobs so far, after each write."""


class _SharedWorkers(WeakValueDictionary[object, QueueWorkers]):
    """The workers of a client's queues, by their owner and the name of the queue."""


class Queue(Generic[Payload]):
    """A queue of jobs: see `Client.queue`. Threads or tasks can share it, and it still works after a fork."""

    def __init__(
        self,
        db: RawStore,
        name: str,
        *,
        max_attempts: int | None,
        backoff: Ttl,
        backoff_max: Ttl,
        codec: CodecName | Codec[Any] | None,
    ) -> None:
        self._keys = QueueKeys(name)
        self.name = name
        self._store = QueueStore(db, self._keys)
        self._policy = to_policy(max_attempts, backoff, backoff_max)
        self._codec = to_codec(codec)
        self._known_workers: QueueWorkers | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    # Producers

    def put(self, payload: Payload, *, delay: Ttl = 0, priority: int = 0) -> str:
        """Add a job, and return its id. The payload is bytes, a string, a JSON value, or what the codec takes.

        `delay`: the job becomes ready after this many seconds. `priority`: from 0 to 255; higher ones are taken first.
        After OutcomeUnknown, the job was added once or not at all.
        """
        return (self.put_many([payload], delay=delay, priority=priority))[0]

    def put_many(self, payloads: Iterable[Payload], *, delay: Ttl = 0, priority: int = 0) -> list[str]:
        """Add a job for each payload, in order, and return their ids. See `put`.

        Not atomic. If it fails, the error's `detail["ids"]` has the ids of the first jobs, which were certainly added.
        """
        changes = _new_jobs(self._keys, payloads, self._codec, delay=delay, priority=priority)
        ids, added = list(changes), 0
        for group in job_changes.in_writes(changes.values()):
            try:
                self._store.apply(group)
            except ShardKVError as error:
                error.detail["ids"] = ids[:added]
                raise
            added += len(group)
            self._workers().taker.on_new_jobs()
        return ids

    # Workers

    def take(
        self, *, wait: Ttl | None = 0, lease: Ttl = DEFAULT_LEASE_S, finish: QueueJob[Any] | None = None
    ) -> QueueJob[Payload] | None:
        """Take the next ready job, or return None.

        `wait`: sleep for up to this many seconds until there is one; None: without a limit. `lease`: the job goes back
        to the queue unless it is finished or extended within this many seconds. That also happens to a job that a
        failed or cancelled call has taken. `finish`: first finish this job, in the same write if one is ready. If that
        raises LeaseLost, nothing is taken.
        """
        jobs = self.take_many(1, wait=wait, lease=lease, finish=[] if finish is None else [finish])
        return jobs[0] if jobs else None

    def take_many(
        self,
        count: int,
        *,
        wait: Ttl | None = 0,
        lease: Ttl = DEFAULT_LEASE_S,
        finish: Iterable[QueueJob[Any]] = (),
    ) -> list[QueueJob[Payload]]:
        """Take up to `count` ready jobs in one write, at most 1,000. It waits only for the first; see `take`."""
        wanted = to_wanted(count, wait=wait, lease=lease)
        if done := self._own_jobs(finish):
            workers = self._workers()
            can_share = all(job._workers is workers and job._state == "held" for job in done)
            if can_share and len(done) <= JOBS_PER_WRITE_MAX and (jobs := self._take_now(wanted, finish=done)):
                return jobs
            self.finish_many(done)
        return _take_first([self], wanted)

    @staticmethod
    def take_any(
        queues: Iterable[Queue[Payload]], count: int = 1, *, wait: Ttl | None = 0, lease: Ttl = DEFAULT_LEASE_S
    ) -> list[QueueJob[Payload]]:
        """Take up to `count` jobs from the first of `queues` that has any, with one wait for all. See `take`."""
        sources = to_list(queues, "queues")
        if not sources or not all(isinstance(queue, Queue) for queue in sources):
            raise InvalidArgument("take_any needs at least one queue.", hint="Pass a list of what db.queue() returns.")
        return _take_first(sources, to_wanted(count, wait=wait, lease=lease))

    def finish_many(self, jobs: Iterable[QueueJob[Any]]) -> None:
        """Finish jobs of this queue, up to 1,000 in one write.

        Raises LeaseLost if some are no longer held. Its `detail["ids"]` names them, and the others are finished.
        """
        by_workers: dict[QueueWorkers, list[QueueJob[Any]]] = {}
        for job in self._own_jobs(jobs):
            by_workers.setdefault(job._workers, []).append(job)
        for workers, own in by_workers.items():
            workers.end(own, [self._remove(job._stored) for job in own])

    def _own_jobs(self, jobs: Iterable[QueueJob[Any]]) -> list[QueueJob[Any]]:
        listed = to_list(jobs, "jobs")
        for job in listed:
            if not (isinstance(job, QueueJob) and job._workers is self._known_workers):
                _require_job_of(self._store.db, self._keys, job)
        return listed

    def _take_now(self, wanted: WantedJobs, *, finish: Sequence[QueueJob[Any]] = ()) -> list[QueueJob[Payload]]:
        """Take jobs without waiting. Those in `finish` are finished if it returns any."""
        workers, policy, lease_s = self._workers(), self._policy, wanted.lease_s
        for done in finish:
            workers.keeper.discard(done)
        jobs, leased_at = workers.taker.take(wanted, policy, along=[self._remove(job._stored) for job in finish])
        for done in finish if jobs else ():
            done._state = "ended"
        return [
            QueueJob(job, payload, workers, policy=policy, codec=self._codec, lease_s=lease_s, leased_at=leased_at)
            for job, payload in zip(jobs, self._store.payloads_of(jobs), strict=True)
        ]

    def _workers(self) -> QueueWorkers:
        """Return what this object shares with the client's other objects of the same queue."""
        workers, owner = self._known_workers, current_owner()
        if workers is None or workers.owner != owner:
            shared = self._store.db._layers.state(_SharedWorkers)
            workers = shared.get((owner, self.name)) or QueueWorkers(self._store, owner)
            workers = self._known_workers = shared.setdefault((owner, self.name), workers)
        return workers

    # Operators

    def counts(self) -> QueueCounts:
        """Count the jobs in each state. It takes longer the more there are."""
        return self._store.counts()

    def purge(self, *, on_progress: OnProgress | None = None) -> int:
        """Delete the ready and delayed jobs, and return their number. Jobs that were taken stay. Not atomic."""
        return self._store.change_all(self._keys.waiting, self._remove, on_progress)

    def dead_letters(
        self, ids: Iterable[str] | None = None, *, limit: int = 100, after: str | None = None
    ) -> list[DeadLetter[Payload]]:
        """Return the dead letters with these ids, or the first `limit` in the order of their puts.

        `after`: continue after the one with this id.
        """
        if ids is None:
            start = self._keys.dead + (b"" if after is None else to_id(after) + b"\0")
            jobs = self._store.jobs(self._keys.dead, start=start, limit=to_integer(limit, "limit", least=1))
        else:
            jobs = self._dead_jobs(ids)
        payloads = self._store.payloads_of(jobs)
        return [DeadLetter(job, payload, self._codec) for job, payload in zip(jobs, payloads, strict=True)]

    def retry_dead(self, ids: Iterable[str] | None = None, *, on_progress: OnProgress | None = None) -> int:
        """Make the dead letters with these ids ready, by default all. Their attempts start over. Returns how many."""
        count = self._change_dead(ids, lambda job: job_changes.revive(self._keys, job, wall_us()), on_progress)
        self._workers().taker.on_new_jobs()
        return count

    def purge_dead(self, ids: Iterable[str] | None = None, *, on_progress: OnProgress | None = None) -> int:
        """Delete the dead letters with these ids, by default all. Returns how many."""
        return self._change_dead(ids, self._remove, on_progress)

    def _change_dead(
        self, ids: Iterable[str] | None, change: Callable[[StoredJob], JobChange], on_progress: OnProgress | None
    ) -> int:
        if ids is None:
            return self._store.change_all(self._keys.dead, change, on_progress)
        jobs = self._dead_jobs(ids)
        return len(jobs) - len(self._store.apply_each([change(job) for job in jobs]))

    def _dead_jobs(self, ids: Iterable[str]) -> list[StoredJob]:
        return self._store.jobs_at([*dict.fromkeys(self._keys.dead + to_id(id) for id in to_list(ids, "ids"))])

    def _remove(self, job: StoredJob) -> JobChange:
        return job_changes.remove(self._keys, job)


class TransactionQueue(Generic[Payload]):
    """A queue inside a transaction. Its changes are applied if the transaction commits."""

    def __init__(self, tx: RawTransaction, name: str, *, codec: CodecName | Codec[Any] | None) -> None:
        self._keys = QueueKeys(name)
        self.name = name
        self._tx = tx
        self._codec = to_codec(codec)

    def put(self, payload: Payload, *, delay: Ttl = 0, priority: int = 0) -> str:
        """Buffer a new job, and return its id. It takes the arguments of the client's queue; `delay` starts now."""
        return self.put_many([payload], delay=delay, priority=priority)[0]

    def put_many(self, payloads: Iterable[Payload], *, delay: Ttl = 0, priority: int = 0) -> list[str]:
        """Buffer a job for each payload, and return their ids."""
        changes = _new_jobs(self._keys, payloads, self._codec, delay=delay, priority=priority)
        self._tx.put_many(dict(put for change in changes.values() for put in change.puts))
        return list(changes)

    def finish(self, job: QueueJob[Any]) -> None:
        """Finish a job with the commit. Of all transactions that finish one job, at most one commits.

        Raises LeaseLost if the job has gone back to its queue, or is finished. Let that error end the transaction.
        """
        _require_job_of(self._tx._store, self._keys, job)
        if self._tx.get(job._stored.key) is None:
            raise job._not_held()
        self._tx.delete(*job_changes.remove(self._keys, job._stored).deletes)
        job._is_in_transaction = True


def _take_first(queues: list[Queue[Payload]], wanted: WantedJobs) -> list[QueueJob[Payload]]:
    deadline = time.monotonic() + wanted.wait_s
    for queue in queues:
        if jobs := queue._take_now(wanted):
            return jobs
    return _take_when_ready(queues, wanted, deadline) if wanted.wait_s else []


def _take_when_ready(queues: list[Queue[Payload]], wanted: WantedJobs, deadline: float) -> list[QueueJob[Payload]]:
    """Stand in the line of each queue, and look whenever it is this worker's turn."""
    wakeup = Wakeup()
    takers = {queue._workers().taker: queue for queue in queues}
    try:
        for taker in takers:
            taker.join(wakeup)
        while time.monotonic() < deadline:
            wakeup.clear()
            wakeup.wait(min(deadline, *(taker.turn_at(wakeup) for taker in takers)) - time.monotonic())
            for taker, queue in takers.items():
                if taker.turn_at(wakeup) <= time.monotonic():
                    if jobs := queue._take_now(wanted):
                        return jobs
                    taker.on_outrun()
        return []
    finally:
        for taker in takers:
            taker.leave(wakeup)


def _new_jobs(
    keys: QueueKeys, payloads: Iterable[object], codec: CheckedCodec | None, *, delay: Ttl, priority: int
) -> dict[str, JobChange]:
    listed = to_list(payloads, "payloads")
    return job_changes.put_jobs(
        keys, listed, codec, delay=delay, priority=priority, now_us=wall_us(), random_bytes=os.urandom(5)
    )


def _require_job_of(db: RawStore, keys: QueueKeys, job: QueueJob[Any]) -> None:
    if not isinstance(job, QueueJob):
        raise InvalidArgument(f"Expected a job, got {type(job).__name__}.", hint="Pass what take() has returned.")
    if job.queue != keys.name:
        raise InvalidArgument(f"The job {job.id} belongs to the queue {job.queue!r}, not to {keys.name!r}.")
    if getattr(job._workers.store.db, "keyspace", None) != getattr(db, "keyspace", None):
        raise InvalidArgument(f"The job {job.id} was taken from another keyspace.", hint="Use the client that took it.")
