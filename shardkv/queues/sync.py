"""`Queue`. Made of the asyncio files beside it by `python -m tests.make_client`: change those."""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Generic, Literal, Self, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

from shardkv.errors import (
    ClientClosed,
    ConditionFailed,
    CursorExpired,
    InvalidArgument,
    LeaseLost,
    ShardKVError,
    StoreClosed,
)
from shardkv.layers.sync import RawClient, RawStore, RawTransaction
from shardkv.queues import job_changes
from shardkv.queues.arguments import (
    DEFAULT_LEASE_S,
    JOBS_PER_WRITE_MAX,
    RetryPolicy,
    WantedJobs,
    to_delay_s,
    to_error_text,
    to_id,
    to_integer,
    to_lease_s,
    to_list,
    to_policy,
    to_wanted,
)
from shardkv.queues.blocking_background import Wakeup, current_owner, new_turn_lock, spawn
from shardkv.queues.format import ALL_QUEUES, QueueKeys, StoredJob, decode_job, queue_of
from shardkv.queues.job_changes import JobChange, in_writes
from shardkv.queues.outlook import Outlook, WaitingRow
from shardkv.queues.payloads import StoredPayload, decode_payload
from shardkv.queues.reports import DeadLetter, Payload, QueueCounts
from shardkv.units import Ttl
from shardkv.value_codec import CheckedCodec, Codec, CodecName, to_codec
from shardkv.write_batch import WriteBatch


def wall_us() -> int:
    return time.time_ns() // 1000


def names_of_queues(db: RawStore) -> list[str]:
    """Return the names of the queues that have keys. It costs one scan for each."""
    names, start = [], ALL_QUEUES
    while found := list(db.scan(start, prefix=ALL_QUEUES, limit=1, keys_only=True)):
        name, start = queue_of(found[0])
        if name is not None:
            names.append(name)
    return sorted(names)


class QueueStore:
    def __init__(self, db: RawStore, keys: QueueKeys) -> None:
        self.db = db
        self.keys = keys

    def apply(self, changes: Sequence[JobChange]) -> int | None:
        """Apply all changes or none. Returns their version, unless they span shards. Raises ConditionFailed."""
        batch = WriteBatch()
        versions: dict[bytes, int] = {}
        leases: dict[float, list[bytes]] = {}
        for change in changes:
            versions.update(change.versions)
            for key in change.deletes:
                batch.delete(key)
            for key, value in change.puts:
                batch.put(key, value)
            if change.lease is not None:
                leases.setdefault(change.lease[1], []).append(change.lease[0])
        for lease_s, keys in leases.items():
            batch.put_many(keys, [b""] * len(keys), ttl=lease_s)
        if not versions:  # a plain write across shards could then store a job without its payload
            return self.db.write(batch, atomic=len(batch) > len(changes))
        try:
            return self.db.write(batch, if_versions=versions)
        except InvalidArgument as error:
            if "shards" not in error.detail:
                raise
        return self.db.write(batch, if_versions=versions, atomic=True)  # a range keyspace has split the queue

    def apply_each(self, changes: Sequence[JobChange]) -> set[bytes]:
        """Apply the changes whose conditions hold. Returns the keys that had another version."""
        outdated = set()
        for group in in_writes(changes):
            remaining = group
            while remaining:
                try:
                    self.apply(remaining)
                    break
                except ConditionFailed as error:
                    outdated.add(error.detail["key"])
                if len(remaining) > 1:  # the error names one key, but jobs are often lost together
                    outdated |= self._missing_keys(remaining)
                remaining = [change for change in remaining if outdated.isdisjoint(change.versions)]
        return outdated

    def _missing_keys(self, changes: Sequence[JobChange]) -> set[bytes]:
        required = [key for change in changes for key, version in change.versions.items() if version]
        return {key for key, value in (self.db.get_many(required)).items() if value is None}

    def change_all(
        self, prefix: bytes, change: Callable[[StoredJob], JobChange], on_progress: Callable[[int], object] | None
    ) -> int:
        """Change each job with this prefix that no other caller changes first. Returns their number."""
        total, start = 0, prefix
        while jobs := self.jobs(prefix, start=start, limit=JOBS_PER_WRITE_MAX):
            total += len(jobs) - len(self.apply_each([change(job) for job in jobs]))
            start = jobs[-1].key + b"\0"
            if on_progress is not None:
                on_progress(total)
            if len(jobs) < JOBS_PER_WRITE_MAX:  # or it would follow a steady producer forever
                break
        return total

    def jobs(self, prefix: bytes, *, start: bytes, limit: int) -> list[StoredJob]:
        return [decode_job(*row) for row in self.db.scan(start, prefix=prefix, limit=limit, with_version=True)]

    def jobs_at(self, keys: Sequence[bytes], *, are_close: bool = False) -> list[StoredJob]:
        """Return the jobs of the keys that exist. `are_close`: few others are between them, so one scan is cheaper."""
        if keys and are_close:
            wanted, rows = set(keys), self.db.scan(min(keys), max(keys) + b"\0", with_version=True)
            return [decode_job(*row) for row in rows if row[0] in wanted]
        return [decode_job(key, *row) for key in keys if (row := self.db.get(key, with_version=True))]

    def payloads_of(self, jobs: Sequence[StoredJob]) -> list[StoredPayload]:
        prefix = self.keys.payloads
        wanted = [prefix + job.id for job in jobs if job.header.is_separate]
        found = self.db.get_many(wanted) if wanted else {}
        return [
            StoredPayload(job.header.kind, found[prefix + job.id] if job.header.is_separate else job.inline)
            for job in jobs
        ]

    def counts(self) -> QueueCounts:
        db, keys, now_us = self.db, self.keys, wall_us()
        bound = keys.first_not_due(now_us)
        taken = db.count(prefix=keys.running)
        running = min(taken, db.count(prefix=keys.leases))
        return QueueCounts(
            name=keys.name,
            ready=db.count(keys.waiting, bound) + taken - running,
            delayed=db.count(bound, prefix=keys.waiting),
            running=running,
            dead=db.count(prefix=keys.dead),
            oldest_wait=(now_us - self._oldest_us(now_us)) / 1e6,
        )

    def _oldest_us(self, now_us: int) -> int:
        """Return the earliest time of a waiting job: that of the first in each rank, or of the first delayed one."""
        keys, oldest_us, start = self.keys, now_us, self.keys.waiting
        while found := list(self.db.scan(start, prefix=keys.waiting, limit=1, keys_only=True)):
            rank, since_us = keys.place_of(found[0])
            oldest_us = min(oldest_us, since_us)
            if found[0].startswith(keys.delayed):
                break
            start = keys.after_rank(rank)
        return oldest_us


LINGER_S = 5.0
WATCH_KEEP_S = 10
WATCH_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.25
"""While a client has no watch."""
POLLS_BEFORE_WATCH = 20
ENGINE_POLL_INTERVAL_S = 0.05
SWEEP_AGAIN_S = 0.05
"""After another worker has changed one of the jobs whose lease had ended."""


class QueueTaker:
    def __init__(self, store: QueueStore, *, holder: object) -> None:
        self._store = store
        self._holder = holder
        """The client finds this object through a weak reference to its holder, for as long as the listener runs."""
        self._outlook = Outlook(store.keys)
        self._turn = new_turn_lock()
        """Held during a look, so that workers share its result."""
        self._look_error: ShardKVError | None = None
        self._claimed: dict[bytes, int] = {}
        """The key and version of each job that a worker is about to take."""
        self._mutex = threading.Lock()
        """Guards the outlook and the line. It is never held during a request."""
        self._line: list[Wakeup] = []
        self._left_at = -math.inf
        self._is_listening = False

    # Taking

    def take(
        self, wanted: WantedJobs, policy: RetryPolicy, *, along: Sequence[JobChange]
    ) -> tuple[list[StoredJob], float]:
        """Lease jobs, without waiting. Also returns the time from which their leases count.

        `along`: changes for the same write, which is then tried only once. They are applied if it returns jobs.
        """
        lease_s = wanted.lease_s
        try:
            while rows := self._choose(wanted.count, policy, is_last_chance=not (wanted.wait_s or along)):
                leased_at = time.monotonic()
                if jobs := self._lease(rows, lease_s, along):
                    with self._mutex:
                        self._outlook.on_taken(leased_at + lease_s)
                    return jobs, leased_at
                if along:
                    break
        except BaseException:
            self.on_new_jobs()  # the next in line must not rely on this look
            raise
        finally:
            self._wake_first()
        return [], 0

    def _choose(self, count: int, policy: RetryPolicy, *, is_last_chance: bool) -> list[WaitingRow]:
        earlier_error = self._look_error
        with self._turn:
            if self._look_error is not None and self._look_error is not earlier_error:
                raise self._look_error  # or each worker would wait for a timeout of its own, one after the other
            try:
                has_swept = self._sweep_if_due(policy, is_last_chance=False)
                rows = self._look(count)
                if not rows and is_last_chance and not has_swept:
                    self._sweep_if_due(policy, is_last_chance=True)
                    rows = self._look(count) if self._outlook.wake_at <= time.monotonic() else []
            except ShardKVError as error:
                self._look_error = error
                raise
            self._claimed.update((key, version) for key, _, version in rows)
            return rows

    def _look(self, count: int) -> list[WaitingRow]:
        db, keys = self._store.db, self._store.keys
        with self._mutex:
            if rows := self._outlook.candidates(count, time.monotonic()):
                return rows
            claimed = self._claimed.copy()
            limit = self._outlook.start_look(count, time.monotonic()) + len(claimed)
        rows = list(db.scan(prefix=keys.waiting, limit=limit, with_version=True))
        now_us = wall_us()
        if len(rows) == limit and rows[-1][0] < keys.delayed:  # a backlog must not hide the delayed jobs that are due
            due = db.scan(keys.delayed, keys.first_not_due(now_us), prefix=keys.waiting, limit=limit, with_version=True)
            rows += list(due)
        if claimed:
            rows = [row for row in rows if claimed.get(row[0]) != row[2]]
        with self._mutex:
            return self._outlook.end_look(rows, count, now=time.monotonic(), now_us=now_us, chance=random.random())

    def _lease(self, rows: list[WaitingRow], lease_s: float, along: Sequence[JobChange]) -> list[StoredJob]:
        """Return the running jobs; none after a collision."""
        store, token = self._store, os.urandom(8).hex().encode()
        try:
            takes = [job_changes.take(store.keys, decode_job(*row), token, lease_s) for row in rows]
            version = store.apply([*along, *(change for change, _ in takes)])
        except ConditionFailed:
            with self._mutex:
                self._outlook.on_collision()
            return []
        finally:
            for key, _, _ in rows:
                self._claimed.pop(key, None)
        if version is None:
            return store.jobs_at([job.key for _, job in takes])
        for _, job in takes:
            job.version = version
        return [job for _, job in takes]

    def _sweep_if_due(self, policy: RetryPolicy, *, is_last_chance: bool) -> bool:
        with self._mutex:
            if not self._outlook.is_sweep_due(time.monotonic(), is_last_chance=is_last_chance):
                return False
            self._outlook.start_sweep()
        running, next_end_s = 0, 0.0
        try:
            running, next_end_s = self._sweep(policy)
        finally:
            with self._mutex:
                self._outlook.end_sweep(running, next_end_s, time.monotonic())
        return True

    def _sweep(self, policy: RetryPolicy) -> tuple[int, float]:
        """Reclaim the jobs without a lease. Returns the number of running jobs, and the time until a lease ends."""
        store, keys = self._store, self._store.keys
        running = list(store.db.scan(prefix=keys.running, keys_only=True))
        if not running:
            return 0, math.inf
        ttls = {key: ttl for key, _, ttl in store.db.scan(prefix=keys.leases, with_ttl=True)}
        ended = [key for key in running if keys.lease_key(key) not in ttls]
        next_end_s = 0.0 if len(ended) > JOBS_PER_WRITE_MAX else min(ttls.values(), default=math.inf)
        if jobs := store.jobs_at(ended[:JOBS_PER_WRITE_MAX], are_close=True):
            try:
                store.apply([job_changes.reclaim(keys, job, policy, wall_us()) for job in jobs])
            except ConditionFailed:
                next_end_s = SWEEP_AGAIN_S
            self.on_new_jobs()
        return len(ttls), next_end_s

    # The line of idle workers

    def join(self, wakeup: Wakeup) -> None:
        with self._mutex:
            self._line.append(wakeup)
            if not self._is_listening:
                spawn(self._listen, "shardkv-queue-watch")
                self._is_listening = True

    def leave(self, wakeup: Wakeup) -> None:
        with self._mutex:
            if wakeup in self._line:
                self._line.remove(wakeup)
            self._left_at = time.monotonic()
        self._wake_first()

    def turn_at(self, wakeup: Wakeup) -> float:
        """Return when this worker should look."""
        with self._mutex:
            return self._outlook.wake_at if self._line[0] is wakeup else math.inf

    def on_outrun(self) -> None:
        with self._mutex:
            self._outlook.on_outrun()

    def on_new_jobs(self) -> None:
        with self._mutex:
            self._outlook.on_new_jobs()
        self._wake_first()

    def _wake_first(self) -> None:
        for wakeup in self._line[:1]:
            wakeup.set()

    # The listener

    def _listen(self) -> None:
        try:
            while not self._stop_if_unused():
                if self._store.db._is_embedded:
                    self._poll(ENGINE_POLL_INTERVAL_S)
                elif not self._watch():
                    for _ in range(POLLS_BEFORE_WATCH):
                        self._poll(POLL_INTERVAL_S)
        except BaseException as error:
            self._is_listening = False
            self.on_new_jobs()
            if not isinstance(error, ClientClosed):
                raise

    def _stop_if_unused(self) -> bool:
        with self._mutex:
            self._is_listening = self._is_used()
            return not self._is_listening

    def _is_used(self) -> bool:
        return bool(self._line) or time.monotonic() < self._left_at + LINGER_S

    def _poll(self, after_s: float) -> None:
        """Make the first idle worker look, because anything may have happened."""
        time.sleep(after_s)
        with self._mutex:
            self._outlook.on_unknown_news(time.monotonic())
        self._wake_first()

    def _watch(self) -> bool:
        """Report the news of one watch, while it is used. Returns false if the cluster refuses a watch."""
        keys, client = self._store.keys, cast(RawClient, self._store.db)
        try:
            watch = client.watch(prefix=keys.waiting, keys_only=True, keep=WATCH_KEEP_S, timeout=WATCH_TIMEOUT_S)
            with watch:
                self._poll(0)
                while self._is_used():
                    events = watch.poll(LINGER_S)
                    if events and self._outlook.hesitation_s:
                        time.sleep(self._outlook.hesitation_s * random.random())
                        events += watch.poll(0)
                    self._on_events(events)
        except CursorExpired:
            pass
        except ClientClosed:
            raise
        except ShardKVError as problem:
            logging.getLogger("shardkv.queues").warning("queue_not_watched queue=%r reason=%s", keys.name, problem)
            return False
        return True

    def _on_events(self, events: Sequence[Any]) -> None:
        is_waiting = {event.key: event.kind == "put" for event in events}
        with self._mutex:
            self._outlook.on_changes(is_waiting, now=time.monotonic(), now_us=wall_us())
        self._wake_first()


RENEW_AFTER = 1 / 3
"""The part of a lease after which it is renewed."""
RENEW_EARLY = 1 / 6
"""The part of a lease by which its renewal may come early, to share a write with others."""
RENEW_RETRY_S = 0.1

log = logging.getLogger("shardkv.queues")


class QueueJob(Generic[Payload]):
    """A job that the caller has taken. No other worker gets it until its lease ends.

        with job:
            send(job.payload)

    The block renews the lease while it runs. It finishes the job at its end, or calls `fail` after an exception, which
    then passes through. Every method raises LeaseLost once the job has gone back to the queue.
    """

    def __init__(
        self,
        stored: StoredJob,
        payload: StoredPayload,
        workers: QueueWorkers,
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

    def finish(self) -> None:
        """Delete the job from its queue."""
        self._end(job_changes.remove(self._keys, self._stored))

    def fail(self, error: BaseException | str, *, retry: bool = True) -> None:
        """Retry the job after its backoff. After its last attempt, or without `retry`, it becomes a dead letter."""
        text = to_error_text(error)
        if retry and not self._policy.is_exhausted(self.attempt):
            pause_s = self._policy.pause_s(self.attempt, random.random())
            self._end(job_changes.retry(self._keys, self._stored, pause_s, wall_us()))
        else:
            self._end(job_changes.bury(self._keys, self._stored, text, wall_us()))

    def release(self, *, delay: Ttl = 0) -> None:
        """Return the job to its place in the queue, or delay it by this many seconds. The attempt does not count."""
        self._end(job_changes.release(self._keys, self._stored, to_delay_s(delay), wall_us()))

    def extend(self, lease: Ttl | None = None) -> None:
        """Hold the job for `lease` seconds from now. Default: the length of its last lease."""
        self._lease_s = self._lease_s if lease is None else to_lease_s(lease)
        self._require_held()
        self._workers.keeper.renew([self])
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

    def __enter__(self) -> Self:
        if time.monotonic() >= self._renew_at:  # it has waited, as the later jobs of a batch do
            self.extend()
        self.keep()
        self._block_pid = os.getpid()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._state == "ended" or self._block_pid != os.getpid():
            return
        if error is None:
            with suppress(*[LeaseLost] * self._is_in_transaction):
                self.finish()
            return
        try:
            self.fail(error)
        except ShardKVError as problem:  # it must not hide the block's error, and the job returns after its lease
            log.warning("job_failure_not_stored queue=%r job=%s reason=%s", self.queue, self.id, problem)

    @property
    def _renew_at(self) -> float:
        return self._held_until - self._lease_s * (1 - RENEW_AFTER)

    def _end(self, change: JobChange) -> None:
        self._workers.end([self], [change])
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


class JobKeeper:
    """Renews the leases of kept jobs, many in one write. Its thread or task runs only while there are any."""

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
            if self._wakes_at is not None and job._renew_at < self._wakes_at:
                self._wakeup.set()

    def discard(self, job: QueueJob[Any]) -> None:
        if job not in self._jobs:
            return
        with self._mutex:
            self._jobs.pop(job, None)

    def renew(self, jobs: Sequence[QueueJob[Any]]) -> None:
        """Extend the leases, and mark the jobs that are lost."""
        started_at, leases_s = time.monotonic(), [job._lease_s for job in jobs]
        pairs = list(zip(jobs, leases_s, strict=True))
        changes = [job_changes.extend(self._store.keys, job._stored, lease_s) for job, lease_s in pairs]
        outdated = self._store.apply_each(changes)
        for job, lease_s in pairs:
            if job._stored.key not in outdated:
                job._held_until = started_at + lease_s
            elif job._state == "held":
                job._state = "lost"
                self.discard(job)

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
        now, not_before = time.monotonic(), -math.inf
        with self._mutex:
            due = [job for job in self._jobs if job._renew_at - job._lease_s * RENEW_EARLY <= now]
        try:
            self.renew(due)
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


class QueueWorkers:
    """What the workers of one queue share, if they use one client in one process and event loop."""

    def __init__(self, store: QueueStore, owner: object) -> None:
        self.store = store
        self.owner = owner
        self.taker = QueueTaker(store, holder=self)
        self._keepers: dict[int, JobKeeper] = {}

    @property
    def keeper(self) -> JobKeeper:
        """That of this process. A forked child may keep a job that its parent has taken, but lacks its threads."""
        pid = os.getpid()
        return self._keepers.get(pid) or self._keepers.setdefault(pid, JobKeeper(self.store))

    def end(self, jobs: Sequence[QueueJob[Any]], changes: Sequence[JobChange]) -> None:
        """Apply the last change of each job that is held. Raises LeaseLost for the others.

        After any other error, the leases are no longer renewed, so the jobs return unless the caller tries again.
        """
        held = {}
        for job, change in zip(jobs, changes, strict=True):
            self.keeper.discard(job)
            if job._state == "held":
                held[job] = change
        outdated = self.store.apply_each(list(held.values()))
        for job in held:
            job._state = "lost" if job._stored.key in outdated else "ended"
        if missed := [job for job in jobs if job not in held or job._stored.key in outdated]:
            error = missed[0]._not_held()
            error.detail["ids"] = [job.id for job in missed]
            raise error


OnProgress = Callable[[int], object]
"""Gets the number of jobs so far, after each write."""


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
            shared = self._store.db._layer_state.setdefault("queues", WeakValueDictionary())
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
