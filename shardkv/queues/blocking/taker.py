"""Generated from queues/aio/taker.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections.abc import Sequence
from typing import Any, cast

from shardkv.errors import ClientClosed, ConditionFailed, CursorExpired, ShardKVError
from shardkv.layers.blocking import RawClient
from shardkv.queues import job_changes
from shardkv.queues.arguments import JOBS_PER_WRITE_MAX, RetryPolicy, WantedJobs
from shardkv.queues.blocking.background import Wakeup, new_turn_lock, spawn
from shardkv.queues.blocking.store import QueueStore, wall_us
from shardkv.queues.format import StoredJob, decode_job
from shardkv.queues.job_changes import JobChange
from shardkv.queues.outlook import Outlook, WaitingRow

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
                if self._store.db._layers.is_embedded:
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
