"""The upkeep of one shard's history, for as long as this node serves the shard.

The keeper adds, extends and ends ranges, reviews timers, and trims change rows. It does all of it by `Upkeep` writes,
which are replicated like any other, and decided only when they are sequenced. So a keeper that is late, or whose write
fails, does no harm.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.transport.loop import Tasks
from shardkv.wire.spans import Span, contains, is_one_key, overlap
from shardkv.wire.watch import KEEP_MS_MIN, WatchRequest
from shardkv_node.committer import Committer
from shardkv_node.engine.rows.columns import DELETE
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.history import History, Upkeep
from shardkv_node.engine.writes.history_rows import (
    CHANGES,
    CHANGES_END,
    TIMERS,
    TIMERS_END,
    Ranges,
    decode_timer,
    parse_change_key,
    time_of,
)
from shardkv_node.watch.reader import NotSorted, Reader, scan
from shardkv_node.watch.waiting import Waiting

log = logging.getLogger(__name__)

RETRY_S = 0.2
REST_FACTOR = 10
REST_MS_MIN = 30
"""After a scan of the timers, the keeper rests for this many times as long as it took, and at least this long."""
TRIM_EVERY_MS = 1000
INDEXED_MAX = 256


class Keeper:
    """The keeper of one shard. `on_idle`: called once nothing is left to record or to keep."""

    def __init__(self, store: Store, committer: Committer, history: History, on_idle: Callable[[Keeper], None]) -> None:
        self.history = history
        self.reader = Reader(store, history)
        self.waiting = Waiting(history, self.reader)
        self.problem: ShardKVError | None = None
        """Why the last attempt failed."""
        self.ageless_until_ms = 0
        """Until then no range ends and no change is too old, so that watchers can return after an outage."""
        self._bytes_max, self._is_disk_full = inf, False
        self._store, self._committer, self._on_idle = store, committer, on_idle
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._changed = asyncio.Event()
        self._wanted: dict[tuple[bytes, bytes | None, int], None] = {}
        """The ranges for the next write, each with its `keep_ms`."""
        self._adding: asyncio.Future[None] | None = None
        self._indexed: dict[Span, asyncio.Future[None]] = {}
        """Keys that have their timers since the last end of a range, or will when the future is done (W12)."""
        self._earliest_timer_ms: float = 0
        self._rests_until_ms = 0
        self._has_stray_timers = True
        """Whether there may be timers of keys that are not recorded here."""
        self._oldest_key, self._oldest_ms = CHANGES, 0
        """No change row is below this key, and the first one is not older than this."""
        self._scan_s = 0.0
        self._tasks.start(self._run())

    def stop(self) -> None:
        """End all work, and wake the calls that wait here."""
        self._tasks.cancel()
        for future in (self._adding, *self._indexed.values()):
            if future is not None:
                future.cancel()
        for waiter in self.waiting.waiters():
            waiter.wake()

    @property
    def size(self) -> int:
        head = self.history.head()
        return head.own_bytes + head.inherited_bytes

    def limit(self, bytes_max: float, *, is_disk_full: bool) -> None:
        """Set how much history the shard may keep."""
        self._bytes_max, self._is_disk_full = bytes_max, is_disk_full
        if is_disk_full or (bytes_max < inf and self.size > bytes_max):
            self._changed.set()

    def on_timer_set(self, expiry_ms: int) -> None:
        if expiry_ms < self._earliest_timer_ms:
            self._earliest_timer_ms = expiry_ms
            self._changed.set()

    # For calls. A method that returns a future wants to be called again when that is done.

    def record(self, request: WatchRequest, now_ms: int) -> asyncio.Future[None] | None:
        """Record the keys of a watch for twice its `keep`, if less than 1.5 times is left or the shard has no head."""
        history, span, keep_ms = self.history, (request.start, request.stop), request.keep_ms
        if history.ranges().keeps(span, keep_ms, now_ms + keep_ms * 3 // 2) and history.position() is not None:
            return None
        self._wanted[request.start, request.stop, keep_ms] = None
        if self._adding is None:
            self._adding = self._start(self._add)
        return self._adding

    def index(self, keys: Span) -> asyncio.Future[None] | None:
        """Give these keys their timers. Requires: they are recorded."""
        if is_one_key(*keys) and not self._has_wrong_timer(keys[0]):
            return None
        future = next((future for span, future in self._indexed.items() if contains(span, keys)), None)
        if future is None:
            if len(self._indexed) >= INDEXED_MAX:
                self._indexed = {span: future for span, future in self._indexed.items() if not future.done()}
            future = self._indexed[keys] = self._start(lambda: self._index(keys))
        return None if future.done() else future

    def _start(self, job: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Future[None]:
        """Repeat a job until it succeeds."""

        async def repeat() -> None:
            while not await self._succeeds(job()):
                pass
            if not done.done():
                done.set_result(None)

        done: asyncio.Future[None] = self._loop.create_future()
        self._tasks.start(repeat())
        return done

    async def _succeeds(self, job: Coroutine[Any, Any, None]) -> bool:
        try:
            await job
        except ShardKVError as error:
            if self.problem is None:
                log.info("history_upkeep_delayed shard=%d reason=%r", self.history.shard, error.message)
            self.problem = error
            self._store.scrub.report(error)
            await asyncio.sleep(RETRY_S)
            return False
        self.problem = None
        return True

    async def _add(self) -> None:
        now_ms, wanted = self._store.time_ms(), list(self._wanted)
        await self._write(record=[(start, stop, keep_ms, now_ms + 2 * keep_ms) for start, stop, keep_ms in wanted])
        for each in wanted:
            del self._wanted[each]
        self._adding = self._start(self._add) if self._wanted else None
        self._changed.set()

    async def _index(self, keys: Span) -> None:
        if is_one_key(*keys):
            await self._write(review=[keys[0]])
            return
        async for page in self._timers(keys):
            await self._review([key[len(TIMERS) :] for key in page.keys])
        async for page in self._pages(self.history.tablet.number, *keys, keys_only=True, with_expiries=True):
            await self._review([key for key, expiry in zip(page.keys, page.expiries or (), strict=True) if expiry])

    async def _review(self, keys: list[bytes]) -> None:
        if wrong := list(filter(self._has_wrong_timer, keys)):
            await self._write(review=wrong)

    def _has_wrong_timer(self, key: bytes) -> bool:
        return self.history.timer(key) != (self.history.expiry(key) or 0)

    # By the clock

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            await self._succeeds(self._keep_up())

    async def _keep_up(self) -> None:
        """Do what is due, or wait until something is."""
        ranges, now_ms = self.history.ranges(), self._store.time_ms()
        keep_ms = max((entry[2] for entry in ranges.entries), default=0)
        if self._is_disk_full:
            keep_ms = min(keep_ms, KEEP_MS_MIN)
        aged_ms = 0 if self._is_disk_full or not ranges.entries else self.ageless_until_ms
        ends_ms = max(min((entry[3] + 1 for entry in ranges.entries), default=inf), self.ageless_until_ms)
        timers_ms = max(self._earliest_timer_ms, self._rests_until_ms)
        trims_ms = max(self._oldest_ms + keep_ms + TRIM_EVERY_MS, aged_ms) if ranges.entries else 0
        if self.history.position() is None:
            await self._write()
        elif ends_ms <= now_ms:
            await self._end_ranges(now_ms)
        elif timers_ms <= now_ms or self._has_stray_timers:
            await self._sweep_timers()
        elif not ranges.entries and not self.size:
            await self._retire()
        elif trims_ms <= now_ms or self.size > self._bytes_max:
            await self._trim(now_ms - keep_ms if now_ms >= aged_ms else 0)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout((min(ends_ms, timers_ms, trims_ms) - now_ms) / 1000):
                    await self._changed.wait()

    async def end_range(self, start: bytes, stop: bytes | None, keep_ms: int) -> None:
        """End a range before its time. The watchers that need it expire (W3)."""
        await self._end_ranges(0, early=[(start, stop, keep_ms)])
        self._changed.set()

    async def _end_ranges(self, now_ms: int, early: Sequence[tuple[bytes, bytes | None, int]] = ()) -> None:
        ranges = self.history.ranges()
        ended = ranges.beyond(Ranges(each for each in ranges.entries if each[3] >= now_ms and each[:3] not in early))
        try:
            await self._write(end_before_ms=now_ms, end=early)
        finally:
            self._has_stray_timers |= bool(ended)
            for span in [span for span in self._indexed if any(overlap(span, each) for each in ended)]:
                self._indexed.pop(span).cancel()

    async def _sweep_timers(self) -> None:
        """Review the keys whose timers are due or stray, and find the next timer."""
        history, with_strays, scan_s = self.history, self._has_stray_timers, self._scan_s
        self._earliest_timer_ms, self._has_stray_timers = inf, False
        try:
            async for page in self._timers((b"", None)):
                now_ms, ranges, times = self._store.time_ms(), history.ranges(), list(map(decode_timer, page.values))
                self.on_timer_set(min((each for each in times if each > now_ms), default=1 << 64))
                keys = [key[len(TIMERS) :] for key in page.keys] if with_strays else []
                due = [key for key in keys if not (ranges.has(key) and history.owns(key))]
                due += [key[len(TIMERS) :] for key, each in zip(page.keys, times, strict=True) if each <= now_ms]
                if due:
                    await self._write(review=due)
                    self.on_timer_set(min(filter(None, map(history.timer, due)), default=1 << 64))  # locked keys
        except ShardKVError:
            self._earliest_timer_ms, self._has_stray_timers = 0, with_strays
            raise
        rest_ms = int(1000 * REST_FACTOR * (self._scan_s - scan_s))
        self._rests_until_ms = self._store.time_ms() + max(REST_MS_MIN, rest_ms)

    async def _trim(self, before_ms: int) -> None:
        """Delete the first change rows, while they are older than this or the history is too large."""
        page, head = await self._page(None, self._oldest_key, CHANGES_END), self.history.head()
        keys, own, inherited, excess = [], 0, 0, head.own_bytes + head.inherited_bytes - self._bytes_max
        oldest_key, oldest_ms = page.frontier or self._oldest_key, 0
        for key, row in zip(page.keys, page.values, strict=True):
            is_own = parse_change_key(key)[0] == self.history.shard
            if is_own:
                inherited = head.inherited_bytes
            if time_of(row) > before_ms and own + inherited >= excess:
                oldest_key, oldest_ms = key, time_of(row)
                break
            keys.append(key)
            size = len(key) + len(row)
            own, inherited = (own + size, inherited) if is_own else (own, inherited + size)
        else:
            if page.frontier is None:
                own, inherited, oldest_ms = head.own_bytes, head.inherited_bytes, self._store.time_ms()
                oldest_key = keys[-1] if keys else oldest_key
        if keys:
            self._release_waiters(parse_change_key(keys[-1])[:2])
        if own or inherited:
            await self._write(trim=keys, freed=(own, inherited))
        if keys and self._is_disk_full and (records := self.history.tablet.records) is not None:
            self._store.admission.tablets_with_deletes.add(records.number)  # only a compaction frees the space
        self._oldest_key, self._oldest_ms = oldest_key, oldest_ms

    def _release_waiters(self, last: tuple[int, int]) -> None:
        """Tell the clients whose positions are about to be trimmed how far they are (W15)."""
        self.waiting.follow()
        for waiter in self.waiting.waiters():
            if waiter.since is not None and waiter.since <= last:
                waiter.release()

    async def _retire(self) -> None:
        """End the recording, unless a write that is still queued adds a range."""
        reached = asyncio.Event()
        self._committer.barrier(reached.set, self.history.tablet.number)
        await reached.wait()
        if self._adding is not None:
            await self._changed.wait()
        elif not self.history.ranges().entries and not self.size:
            self._on_idle(self)
            await asyncio.sleep(0)

    # Reading and writing

    def _timers(self, keys: Span) -> AsyncIterator[ScanPage]:
        return self._pages(None, TIMERS + keys[0], TIMERS_END if keys[1] is None else TIMERS + keys[1])

    async def _pages(
        self, tablet: int | None, start: bytes, stop: bytes | None, **options: bool
    ) -> AsyncIterator[ScanPage]:
        while True:
            yield (page := await self._page(tablet, start, stop, **options))
            if page.frontier is None:
                return
            start = page.frontier

    async def _page(self, tablet: int | None, start: bytes, stop: bytes | None, **options: bool) -> ScanPage:
        """Scan one step, after other work had its turn. `tablet` None: the hidden rows."""
        records = self.history.tablet.records
        assert records is not None
        while True:
            await asyncio.sleep(0)
            started_at = self._loop.time()
            with suppress(NotSorted):
                page = scan(self._store, tablet or records.number, start, stop, **options)
                self._scan_s += self._loop.time() - started_at
                return page

    async def _write(self, **tasks: Any) -> None:
        done = asyncio.Event()
        upkeep = Upkeep(self.history.tablet.number, [], DELETE, [], hidden={}, uses_reserve=True, **tasks)
        upkeep.done = lambda _: done.set()
        self._committer.submit(upkeep, None)
        await done.wait()
        if upkeep.error is not None:
            raise upkeep.error
