"""Turns the timers of a shard into events, with work in proportion to the keys that expire or are written (W24).

Timers are stored by key. So the earliest of them are also in memory, by time. A *sweep* reads all timers to find the
next ones, shortly before those are used up.

Invariant: once a sweep has ended, every timer below `NearTimers.horizon_ms` has an entry. An entry is only a hint: its
write may have failed, or the key was written again.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterable
from functools import partial
from heapq import heappop, heappush
from math import inf

from shardkv.errors import ShardKVError
from shardkv.wire.spans import Span
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.writes.history import Timer
from shardkv_node.engine.writes.history_rows import TIMERS, TIMERS_END, decode_timer
from shardkv_node.reads.long_calls import STEP_ROWS
from shardkv_node.watch.history_io import HistoryIO

NEAR_MIN = 1024
STORED_PER_NEAR = 16
"""One in this many timers is in memory. So that is also about how many a sweep reads for each one that is used up."""
LEAD_MS = 500
"""A sweep starts this long before the horizon, plus twice the duration of the last one."""
ALL_KEYS: Span = (b"", None)


def timer_rows(keys: Span) -> tuple[bytes, bytes]:
    """Return the bounds of the hidden rows with the timers of these keys."""
    return TIMERS + keys[0], TIMERS_END if keys[1] is None else TIMERS + keys[1]


class NearTimers:
    """The timers below a horizon, which falls to keep their number near `capacity`."""

    def __init__(self) -> None:
        self.horizon_ms: float = 0
        self.capacity = NEAR_MIN
        self._heap: list[Timer] = []

    @property
    def earliest_ms(self) -> float:
        return self._heap[0][0] if self._heap else inf

    def add(self, timers: Iterable[Timer]) -> None:
        for timer in timers:
            if timer[0] < self.horizon_ms:
                heappush(self._heap, timer)
        if len(self._heap) > 2 * self.capacity:
            ordered = sorted(set(self._heap))
            if len(ordered) > self.capacity:
                self.horizon_ms = min(self.horizon_ms, ordered[self.capacity][0])
            self._heap = ordered[: bisect_left(ordered, (self.horizon_ms,))]

    def take_due(self, now_ms: int) -> list[bytes]:
        """Remove the due timers of one step, and return their keys."""
        keys: list[bytes] = []
        while self.earliest_ms <= now_ms and len(keys) < STEP_ROWS:
            keys.append(heappop(self._heap)[1])
        return keys


class Expiries:
    """The expiries of one shard. `on_clean` is called when no stray timer is left."""

    def __init__(self, io: HistoryIO, on_clean: Callable[[], None]) -> None:
        self._io, self._history, self._on_clean = io, io.history, on_clean
        self._near = NearTimers()
        self._has_earlier_timer, self._has_work_for_sweep = asyncio.Event(), asyncio.Event()
        self._swept_ms, self._lead_ms = 0, LEAD_MS
        self.strays = [ALL_KEYS]
        """Where there may be timers of keys that are not recorded here."""

    def on_timers_set(self, timers: Iterable[Timer]) -> None:
        near = self._near
        earliest_ms, horizon_ms = near.earliest_ms, near.horizon_ms
        near.add(timers)
        if near.earliest_ms < earliest_ms:
            self._has_earlier_timer.set()
        if near.horizon_ms < horizon_ms:
            self._has_work_for_sweep.set()

    def on_ranges_ended(self, ended: list[Span]) -> None:
        self.strays += ended
        self._has_work_for_sweep.set()

    async def keep_reviewing(self) -> None:
        while True:
            self._has_earlier_timer.clear()
            if self._near.earliest_ms > self._io.store.time_ms():
                await self._io.sleep(self._near.earliest_ms, self._has_earlier_timer)
                continue
            await self._io.limiter.beat()
            now_ms = self._io.store.time_ms()
            while keys := self._near.take_due(now_ms):
                await self._io.succeeds(self._review_hints(keys, now_ms))
                await asyncio.sleep(0)

    async def _review_hints(self, keys: list[bytes], now_ms: int) -> None:
        try:
            await self._io.disk.prepare((self._history.timer, key) for key in keys)
            await self._review([key for key in keys if 0 < self._history.timer(key) <= now_ms])
        except ShardKVError:
            self.on_timers_set((self._io.store.time_ms() + 1, key) for key in keys)
            raise

    async def _review(self, keys: list[bytes]) -> None:
        """Review keys. Those that stay due, because they are locked or were just written, return at the next beat."""
        if keys:
            await self._io.fetch_timers(keys)
            await self._io.write(review=keys)
            now_ms = self._io.store.time_ms()
            self.on_timers_set([(now_ms + 1, key) for key in keys if 0 < self._history.timer(key) <= now_ms])

    async def keep_sweeping(self) -> None:
        while True:
            self._has_work_for_sweep.clear()
            horizon_ms = self._near.horizon_ms
            early_ms = horizon_ms - self._lead_ms
            due_ms = early_ms if early_ms > self._swept_ms else horizon_ms
            if self.strays:
                await self._io.succeeds(self._remove_strays())
            elif due_ms <= self._io.store.time_ms():
                await self._io.limiter.beat()
                await self._io.succeeds(self._sweep(with_strays=False))
            else:
                await self._io.sleep(due_ms, self._has_work_for_sweep)

    async def _remove_strays(self) -> None:
        if self.strays[0] == ALL_KEYS:
            await self._sweep(with_strays=True)
        else:
            await self._walk(self.strays[0], with_strays=True)
        del self.strays[0]
        if not self.strays:
            self._on_clean()

    async def _sweep(self, *, with_strays: bool) -> None:
        near, started_ms = self._near, self._io.store.time_ms()
        near.horizon_ms = inf
        try:
            count = await self._walk(ALL_KEYS, with_strays=with_strays)
        except ShardKVError:
            near.horizon_ms = 0
            raise
        near.capacity = max(NEAR_MIN, count // STORED_PER_NEAR)
        self._swept_ms = self._io.store.time_ms()
        self._lead_ms = LEAD_MS + 2 * (self._swept_ms - started_ms)

    async def _walk(self, keys: Span, *, with_strays: bool) -> int:
        """Review the due and stray timers of these keys, and note the others. Returns the number of all."""
        start: bytes | None
        (start, stop), count = timer_rows(keys), 0
        while start is not None:
            page, due = await self._io.in_background(start, stop, partial(self._sort, with_strays=with_strays))
            await self._review(due)
            start, count = page.frontier, count + len(page.keys)
            self._near.capacity = max(self._near.capacity, count // STORED_PER_NEAR)
        return count

    def _sort(self, page: ScanPage, *, with_strays: bool) -> tuple[ScanPage, list[bytes]]:
        """Note the timers of a page that are not due. Returns the page, and the keys to review."""
        history, now_ms, skipped = self._history, self._io.store.time_ms(), len(TIMERS)
        timers = list(zip(map(decode_timer, page.values), [key[skipped:] for key in page.keys], strict=True))
        self.on_timers_set([timer for timer in timers if timer[0] > now_ms])
        due = [key for time_ms, key in timers if time_ms <= now_ms]
        if with_strays:
            ranges = history.ranges()
            due += [key for _, key in timers if not (ranges.has(key) and history.owns(key))]
        return page, due
