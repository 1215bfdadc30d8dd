"""The maintenance of one shard's history, for as long as this node serves the shard.

The maintainer adds, extends and ends ranges, reviews timers, and prunes, thins and trims change rows. It does all of it
by `HistoryWrite` writes, which are replicated like any other, and decided only when they are sequenced. So a maintainer
that is late, or whose write fails, does no harm.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from shardkv.transport.loop import Tasks
from shardkv.wire.history import RangeName
from shardkv.wire.spans import Span, is_one_key, overlap
from shardkv.wire.watch import KEEP_MS_MIN, Position, WatchRequest
from shardkv_node.engine.rows.source import NotInMemory, ScanPage
from shardkv_node.engine.writes.history import HistoryEffects
from shardkv_node.engine.writes.history_rows import CHANGES, CHANGES_END, TIMERS, parse_change_key, time_of
from shardkv_node.watch.expiries import ALL_KEYS, Expiries, timer_rows
from shardkv_node.watch.history_io import HistoryIO
from shardkv_node.watch.listing import named_ranges
from shardkv_node.watch.open_ranges import OpenRanges
from shardkv_node.watch.pruning import Pruning
from shardkv_node.watch.reader import HistoryReader
from shardkv_node.watch.retention_holds import RetentionHolds
from shardkv_node.watch.span_set import SpanSet
from shardkv_node.watch.thinning import ThinningPass, ThinningPasses
from shardkv_node.watch.waiting import Waiting

TRIM_EVERY_MS = 1000
INDEXED_MAX = 1024


class HistoryMaintainer:
    """The maintainer of one shard. `on_idle`: called once nothing is left to record or to keep."""

    def __init__(
        self,
        io: HistoryIO,
        holds: RetentionHolds,
        open_ranges: OpenRanges,
        pruning: Pruning,
        on_idle: Callable[[HistoryMaintainer], None],
    ) -> None:
        self.io, self.history = io, io.history
        self.reader = HistoryReader(io.store, io.history)
        self.waiting = Waiting(io.history, self.reader)
        self.ageless_until_ms = 0
        """Until then no range ends and no change is too old, so that watchers can return after an outage."""
        self._bytes_max, self._is_disk_full = inf, False
        self._store, self._on_idle = io.store, on_idle
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._changed = asyncio.Event()
        self._wanted: dict[RangeName, None] = {}
        """The ranges for the next write, each with its `keep_ms`."""
        self.open_ranges = open_ranges
        self.pruning = pruning
        self._holds = holds
        self._wanted_holds: dict[tuple[bytes, int], None] = {}
        """The readers whose holds are still to be written, with their `keep_ms`."""
        self._adding: asyncio.Future[None] | None = None
        self._indexed = SpanSet()
        self._indexing: dict[Span, asyncio.Future[None]] = {}
        """Keys that have their timers, and those that will when the future is done (W12)."""
        self._oldest_key, self._oldest_ms = CHANGES, 0
        """No change row is below this key, and the first one is not older than this."""
        self._passes = ThinningPasses(self.history, holds)
        self.expiries = Expiries(io, on_clean=self._changed.set)
        self._tasks.start(self._run())

    def stop(self) -> None:
        """End all work, and wake the calls that wait here."""
        self._tasks.cancel()
        for future in (self._adding, *self._indexing.values()):
            if future is not None:
                future.cancel()
        for waiter in self.waiting.waiters():
            waiter.wake()

    @property
    def size(self) -> int:
        return self.history.head().size

    def limit(self, bytes_max: float, *, is_disk_full: bool) -> None:
        """Set how much history the shard may keep."""
        self._bytes_max, self._is_disk_full = bytes_max, is_disk_full
        if is_disk_full or (bytes_max < inf and self.size > bytes_max):
            self._changed.set()

    def confirm(self, reader: bytes, position: Position) -> None:
        """Free what only this reader has needed, up to a position."""
        self._holds.confirm(reader, position)
        self._changed.set()

    # For calls. A method that returns a future wants to be called again when that is done.

    def record(self, request: WatchRequest, now_ms: int) -> asyncio.Future[None] | None:
        """Record the keys of a watch, unless they stay so for 1.5 times its `keep`, and the shard has a head."""
        keep_ms, is_held = request.keep_ms, self._holds.are_for(request)
        name = request.start, request.stop, keep_ms
        lasts = self._holds.lasts(request, now_ms + keep_ms * 3 // 2) if is_held else self.open_ranges.use(name, now_ms)
        if lasts and self.history.position() is not None:
            return None
        if is_held:
            self._wanted_holds[request.reader, keep_ms] = None
        else:
            self._wanted[name] = None
        if self._adding is None:
            self._adding = self._start(self._add)
        return self._adding

    def index(self, keys: Span) -> asyncio.Future[None] | None:
        """Give these keys their timers. Requires: they are recorded."""
        with suppress(NotInMemory):  # then `_index` waits for the disk
            if is_one_key(*keys) and not self.io.disk.attempt(partial(self._has_wrong_timer, keys[0])):
                return None
        if self._indexed.covers(keys):
            return None
        if keys not in self._indexing:
            self._indexing[keys] = self._start(lambda: self._index(keys))
        return self._indexing[keys]

    def _start(self, job: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Future[None]:
        """Repeat a job until it succeeds."""

        async def repeat() -> None:
            while not await self.io.succeeds(job()):
                pass
            if not done.done():
                done.set_result(None)

        done: asyncio.Future[None] = self._loop.create_future()
        self._tasks.start(repeat())
        return done

    async def _add(self) -> None:
        now_ms, ranges, holds = self._store.time_ms(), list(self._wanted), list(self._wanted_holds)
        await self.io.write(
            record=[(*name, self.open_ranges.next_end_ms(name, now_ms)) for name in ranges],
            hold=[(reader, keep_ms, now_ms + 2 * keep_ms) for reader, keep_ms in holds],
        )
        self.open_ranges.on_added(ranges, now_ms)
        for name in ranges:
            del self._wanted[name]
        for hold in holds:
            del self._wanted_holds[hold]
        self._adding = self._start(self._add) if self._wanted or self._wanted_holds else None
        self._changed.set()

    async def _index(self, keys: Span) -> None:
        io, started = self.io, self._indexing.get(keys)
        if is_one_key(*keys):
            await self._review([keys[0]])
        else:
            async for page in io.pages(*timer_rows(keys)):
                await self._review([key[len(TIMERS) :] for key in page.keys])
            async for expiring in io.expiring_keys(*keys):
                await self._review(expiring)
        if started is not None and self._indexing.get(keys) is started:  # else its range has ended in the meantime
            del self._indexing[keys]
            if len(self._indexed) >= INDEXED_MAX:
                self._indexed = SpanSet()
            self._indexed.add(keys)

    async def _review(self, keys: list[bytes]) -> None:
        await self.io.fetch_timers(keys)
        if wrong := list(filter(self._has_wrong_timer, keys)):
            await self.io.write(review=wrong)

    def _has_wrong_timer(self, key: bytes) -> bool:
        return self.history.timer(key) != (self.history.expiry(key) or 0)

    # By the clock

    async def _run(self) -> None:
        while not await self.io.succeeds(self._begin()):
            pass
        self._tasks.start(self.expiries.keep_reviewing())
        self._tasks.start(self.expiries.keep_sweeping())
        while True:
            self._changed.clear()
            await self.io.succeeds(self._keep_up())

    async def _begin(self) -> None:
        if self.history.position() is None:
            await self.io.write()

    async def _keep_up(self) -> None:
        """Do what is due, or wait until something is."""
        ranges, now_ms = self.history.ranges(), self._store.time_ms()
        ends = [self.open_ranges.due_ms(now_ms), *(hold[2] for hold in self.history.holds())]
        ends_ms = max(min(ends) + 1, self.ageless_until_ms)
        trims_ms = self._oldest_ms + self._keep_ms(self._oldest_key) + TRIM_EVERY_MS
        trims_ms = max(trims_ms, self._ages_from_ms()) if ranges.entries else 0
        thins_ms, next_pass = (inf, None) if self._is_disk_full else self._passes.next(self.ageless_until_ms)
        thins_ms += TRIM_EVERY_MS
        if ends_ms <= now_ms:
            await self.io.limiter.beat()
            with self.open_ranges.closing(now_ms) as closed:
                await self.io.write(close=closed, end_before_ms=now_ms)
        elif not ranges.entries and self.history.head().is_empty:
            await (self._changed.wait() if self.expiries.strays else self._retire())
        elif self.size > self._bytes_max or (self._is_disk_full and trims_ms <= now_ms):
            await self._trim(await self.io.page(self._oldest_key, CHANGES_END))
        elif trims_ms <= now_ms:
            await self._wait_for_beat(self._oldest_ms)
            await self._trim(await self.io.in_background(self._oldest_key, CHANGES_END, lambda page: page))
        elif next_pass is not None and thins_ms <= now_ms:
            await self._wait_for_beat(next_pass.time_ms)
            await self._thin(next_pass)
        elif not self._is_disk_full and self.pruning.is_due:
            if await self.pruning.step(self._oldest_key):
                self._start(self.pruning.free_files)
        else:
            await self.io.sleep(min(ends_ms, trims_ms, thins_ms), self._changed)

    def _keep_ms(self, key: bytes) -> int:
        """Return the age at which the change row with this key is deleted."""
        keep_ms = max(self.history.ranges().keep_ms_max, self._holds.keep_ms(key))
        return min(keep_ms, KEEP_MS_MIN) if self._is_disk_full else keep_ms

    def _ages_from_ms(self) -> int:
        return 0 if self._is_disk_full or not self.history.ranges().entries else self.ageless_until_ms

    async def _wait_for_beat(self, row_ms: int) -> None:
        """`row_ms`: the time of the next row. With 0, the last step has left work, which continues at once."""
        if row_ms:
            await self.io.limiter.beat()

    async def end_ranges(self, ranges: Collection[RangeName]) -> None:
        """End ranges before their time, and free their changes. The watchers that need them expire (W3)."""
        if any(name in ranges for name in named_ranges(self.history, self.open_ranges, self._store.time_ms())):
            await self.io.write(end=ranges)
            self._passes.restart()
            self._changed.set()

    async def end_holds(self, reader: bytes) -> None:
        """End the holds of a reader that will not return, and free the changes that only they have kept."""
        if any(hold[0] == reader for hold in self.history.holds()):
            await self.io.write(end_reader=reader)
            self._passes.restart()
            self._changed.set()

    def on_applied(self, effects: HistoryEffects) -> None:
        self.expiries.on_timers_set(effects.timers)
        if effects.ended:
            self.expiries.on_ranges_ended(effects.ended)
            for span in effects.ended:
                self._indexed.remove(span)
            for span in [span for span in self._indexing if any(overlap(span, each) for each in effects.ended)]:
                self._indexing.pop(span).cancel()

    async def _thin(self, current: ThinningPass) -> None:
        thin = partial(self._passes.thin, current, self._store.time_ms())
        step = await self.io.in_background(max(current.key, self._oldest_key), CHANGES_END, thin)
        if step.rows:
            self._release_waiters(parse_change_key(max(step.rows))[:2], step.ended)
            freed, first = (step.own_bytes, step.inherited_bytes), parse_change_key(min(step.rows))[0]
            await self.io.write(rewrite=step.rows, freed=freed, freed_from=first)
        self._passes.advance(current, step)

    async def _trim(self, page: ScanPage) -> None:
        """Delete the first change rows, which are in this page, while they are too old or the history is too large."""
        head, now_ms = self.history.head(), self._store.time_ms()
        has_ages = now_ms >= self._ages_from_ms()
        keys, own, inherited, excess = [], 0, 0, head.size - self._bytes_max
        oldest_key, oldest_ms = page.frontier or self._oldest_key, 0
        for key, row in zip(page.keys, page.values, strict=True):
            is_own = parse_change_key(key)[0] == self.history.shard
            if is_own:
                inherited = head.inherited_bytes
            is_old = has_ages and time_of(row) + self._keep_ms(key) <= now_ms
            if not is_old and own + inherited >= excess:
                oldest_key, oldest_ms = key, time_of(row)
                break
            keys.append(key)
            size = len(key) + len(row)
            own, inherited = (own + size, inherited) if is_own else (own, inherited + size)
        else:
            if page.frontier is None:
                own, inherited, oldest_ms = head.own_bytes, head.inherited_bytes, self._store.time_ms()
                oldest_key = max(keys[-1] if keys else oldest_key, self._passes.head_key)
        if keys:
            self._release_waiters(parse_change_key(keys[-1])[:2], [ALL_KEYS])
        if own or inherited:
            await self.io.write(trim=keys, freed=(own, inherited))
        if keys and self._is_disk_full and (records := self.history.tablet.records) is not None:
            self._store.admission.tablets_with_deletes.add(records.number)  # only a compaction frees the space
        self._oldest_key, self._oldest_ms = oldest_key, oldest_ms

    def _release_waiters(self, last: tuple[int, int], keys: list[Span]) -> None:
        """Tell the clients of these keys whose positions are about to be trimmed how far they are (W15)."""
        self.waiting.follow()
        for waiter in self.waiting.waiters():
            if waiter.since is not None and waiter.since <= last and any(overlap(waiter.keys, span) for span in keys):
                waiter.release()

    async def _retire(self) -> None:
        """End the recording, unless a write that is still queued adds a range."""
        reached = asyncio.Event()
        self.io.committer.barrier(reached.set, self.history.tablet.number)
        await reached.wait()
        if self._adding is not None:
            await self._changed.wait()
        elif not self.history.ranges().entries and self.history.head().is_empty:
            self._on_idle(self)
            await asyncio.sleep(0)
