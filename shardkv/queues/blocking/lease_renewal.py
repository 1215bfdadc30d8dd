"""Generated from queues/aio/lease_renewal.py by `python -m tests.make_client`: change that file."""

import logging
import math
import os
import threading
import time
from collections.abc import Iterable, Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

from shardkv.errors import ClientClosed, ShardKVError, StoreClosed
from shardkv.layers.contexts import before_lease_ends
from shardkv.queues import job_changes
from shardkv.queues.blocking.background import Wakeup, spawn
from shardkv.queues.blocking.store import QueueStore
lazy from shardkv.queues.blocking.job import QueueJob

RENEW_EARLY = 1 / 6
"""The part of a lease by which its renewal may come early, to share a write with others."""
RENEW_RETRY_S = 0.1

log = logging.getLogger("shardkv.queues")


class JobBatch:
    """The jobs of one take. While a worker is busy with one of them, the others that it still refers to are renewed."""

    def __init__(self, jobs: Sequence[QueueJob[Any]]) -> None:
        self._jobs = list(map(ref, jobs))
        self._pid = os.getpid()
        self._renew_at = jobs[0]._renew_at
        for job in jobs:
            job._batch = self

    @property
    def renew_at(self) -> float:
        """Never in a forked child, which works on one job that it was given."""
        return self._renew_at if self._pid == os.getpid() else math.inf

    def members(self) -> list[QueueJob[Any]]:
        jobs = (reference() for reference in self._jobs)
        return [job for job in jobs if job is not None and job._batch is self]

    def on_renewed(self) -> None:
        self._renew_at = min((job._renew_at for job in self.members()), default=math.inf)


def batches_of(jobs: Iterable[QueueJob[Any]]) -> list[JobBatch]:
    return list(filter(None, dict.fromkeys([job._batch for job in jobs])))


def first_lease_end(jobs: Iterable[QueueJob[Any]]) -> float:
    return min([job._held_until for job in jobs], default=math.inf)


class JobRenewer:
    """Renews many leases in one write. Its thread or task runs only while there are kept jobs."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._jobs: WeakKeyDictionary[QueueJob[Any], None] = WeakKeyDictionary()
        self._mutex = threading.Lock()
        self._wakeup = Wakeup()
        self._wakes_at: float | None = None
        """None: it is not running."""

    def add(self, job: QueueJob[Any]) -> None:
        with self._mutex:
            self._jobs[job] = None
            if self._wakes_at is None:
                spawn(self._run, "shardkv-queue-leases")
                self._wakes_at = -math.inf
        self.reschedule(job)

    def reschedule(self, job: QueueJob[Any]) -> None:
        with self._mutex:
            if self._wakes_at is not None and _first_renewal_at([job]) < self._wakes_at:
                self._wakeup.set()

    def discard(self, jobs: Sequence[QueueJob[Any]]) -> None:
        """Renew these jobs no more."""
        for job in jobs:
            job._batch = None
        if not self._jobs:
            return
        with self._mutex:
            for job in jobs:
                self._jobs.pop(job, None)

    def renew(self, jobs: Sequence[QueueJob[Any]], batches: Sequence[JobBatch]) -> None:
        """Extend the leases of these jobs, and those in these batches that are due. Marks the jobs that are lost."""
        started_at = time.monotonic()
        batches = [batch for batch in batches if batch.renew_at < math.inf]
        waiting = _due([job for batch in batches for job in batch.members()], started_at)
        leases_s = {job: job._lease_s for job in (*jobs, *waiting)}
        changes = [job_changes.extend(self._store.keys, job._stored, lease_s) for job, lease_s in leases_s.items()]
        with before_lease_ends(first_lease_end(leases_s)):
            outdated = self._store.apply_each(changes)
        for job, lease_s in leases_s.items():
            if job._stored.key not in outdated:
                job._held_until = started_at + lease_s
                continue
            if job._state == "held":
                job._state = "lost"
            self.discard([job])
        for batch in batches:
            batch.on_renewed()
        # A concurrent `extend` has set another length, and this write may have arrived after that one.
        if overtaken := [job for job, lease_s in leases_s.items() if job._state == "held" and job._lease_s != lease_s]:
            self.renew(overtaken, ())

    def try_renew(self, jobs: Sequence[QueueJob[Any]], batches: Sequence[JobBatch]) -> bool:
        """Like `renew`, but log an error and return false."""
        try:
            self.renew(jobs, batches)
        except ClientClosed, StoreClosed:
            raise
        except ShardKVError as problem:
            log.warning("leases_not_renewed queue=%r jobs=%d reason=%s", self._store.keys.name, len(jobs), problem)
            return False
        return True

    def _run(self) -> None:
        try:
            while self._renew_due():
                self._wakeup.wait((self._wakes_at or 0) - time.monotonic())
        except BaseException as error:
            self._wakes_at = None
            if not isinstance(error, ClientClosed | StoreClosed):
                raise

    def _renew_due(self) -> bool:
        """Renew the leases that are due, and plan the next round. Returns whether there is one."""
        now = time.monotonic()
        with self._mutex:
            due = _due(self._jobs, now)
            batches = batches_of(self._jobs)
        if not due:  # then it was woken for another reason, which must not cost a pass over each batch
            batches = [batch for batch in batches if batch.renew_at <= now]
        is_renewed = self.try_renew(due, batches)
        not_before = -math.inf if is_renewed else time.monotonic() + RENEW_RETRY_S
        with self._mutex:
            self._wakeup.clear()
            first = _first_renewal_at(list(self._jobs))
            self._wakes_at = None if first == math.inf else max(first, not_before)
        return first < math.inf


def _due(jobs: Iterable[QueueJob[Any]], now: float) -> list[QueueJob[Any]]:
    return [job for job in jobs if job._renew_at - job._lease_s * RENEW_EARLY <= now]


def _first_renewal_at(jobs: Sequence[QueueJob[Any]]) -> float:
    return min([job._renew_at for job in jobs] + [batch.renew_at for batch in batches_of(jobs)], default=math.inf)
