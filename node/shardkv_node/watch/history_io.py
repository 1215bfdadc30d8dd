"""`HistoryIO`: how the maintenance of a shard's history scans, writes and tries again."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from shardkv.errors import ShardKVError
from shardkv_node.disk_reads import DiskReads, Lookup
from shardkv_node.engine.rows.columns import DELETE
from shardkv_node.engine.rows.source import PageOptions, ScanPage
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.pages import expiring_page
from shardkv_node.engine.writes.history import History, HistoryWrite
from shardkv_node.engine.writes.history_rows import TIMERS
from shardkv_node.reads.long_calls import STEP_BYTES, STEP_ROWS
from shardkv_node.watch.rate_limiter import HistoryRateLimiter
from shardkv_node.watch.reader import NotSorted, scan
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.queued_write import QueuedWrite

log = logging.getLogger(__name__)

RETRY_S = 0.2


class HistoryIO:
    """What the parts of one maintainer share."""

    def __init__(
        self, store: Store, committer: Committer, limiter: HistoryRateLimiter, history: History, disk: DiskReads
    ) -> None:
        self.disk = disk
        self.store, self.committer, self.limiter, self.history = store, committer, limiter, history
        self.problem: ShardKVError | None = None
        """Why the last attempt failed."""

    async def succeeds(self, job: Coroutine[Any, Any, None]) -> bool:
        """Run a job. If it fails, note why, and pause."""
        try:
            await job
        except ShardKVError as error:
            if self.problem is None:
                log.info("history_upkeep_delayed shard=%d reason=%r", self.history.shard, error.message)
            self.problem = error
            self.store.scrub.report(error)
            await asyncio.sleep(RETRY_S)
            return False
        self.problem = None
        return True

    async def sleep(self, until_ms: float, woken: asyncio.Event) -> None:
        """Wait for a time of the store's clock, or for an event."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if until_ms == inf else (until_ms - self.store.time_ms()) / 1000):
                await woken.wait()

    async def write(self, **tasks: Any) -> None:
        """Write a `HistoryWrite` with these fields."""
        done = asyncio.Event()
        write = HistoryWrite(self.history.tablet.number, [], DELETE, [], hidden={}, uses_reserve=True, **tasks)
        write.done = lambda _: done.set()
        self.committer.submit(QueuedWrite(write))
        await done.wait()
        if write.error is not None:
            raise write.error

    async def fetch_timers(self, keys: Sequence[bytes]) -> None:
        """Wait until these keys and their timers can be read without the disk."""
        tablet = self.history.tablet
        lookups: list[Lookup] = [(tablet.touch_head, key) for key in keys]
        if tablet.records is not None:
            lookups += [(tablet.records.touch, TIMERS + key) for key in keys]
        await self.disk.prepare(lookups)

    async def in_background[T](self, start: bytes, stop: bytes, digest: Callable[[ScanPage], T]) -> T:
        """Scan and digest one step of hidden rows, within the node's budget."""

        def step() -> T:
            page = scan(self.store, self._hidden_tablet(), start, stop)
            self.disk.files.may_wait = True  # the digest has effects, so it must not be repeated
            return digest(page)

        while True:
            with suppress(NotSorted):
                return await self.disk.run(step, self.limiter.step)

    async def page(self, start: bytes, stop: bytes | None) -> ScanPage:
        """Scan one step of hidden rows that cannot wait for the budget, after other work had its turn."""
        while True:
            await asyncio.sleep(0)
            with suppress(NotSorted):
                return await self.disk.run(partial(scan, self.store, self._hidden_tablet(), start, stop))

    async def pages(self, start: bytes, stop: bytes | None) -> AsyncIterator[ScanPage]:
        while True:
            yield (page := await self.page(start, stop))
            if page.frontier is None:
                return
            start = page.frontier

    async def expiring_keys(self, start: bytes, stop: bytes | None) -> AsyncIterator[list[bytes]]:
        """Yield, in steps, all keys that have a TTL, and perhaps some that had one."""
        store, number = self.store, self.history.tablet.number
        options = PageOptions(limit=STEP_ROWS, bytes_max=STEP_BYTES, keys_only=True, with_expiries=True)

        def step() -> ScanPage:
            if not store.ready_to_scan([number]):
                return ScanPage([], [], start)
            return expiring_page(store.tablets.find(number), start, stop, options, store.time_ms)

        while True:
            await asyncio.sleep(0)
            page = await self.disk.run(step)
            yield [key for key, expiry in zip(page.keys, page.expiries or (), strict=True) if expiry]
            if page.frontier is None:
                return
            start = page.frontier

    def _hidden_tablet(self) -> int:
        records = self.history.tablet.records
        assert records is not None
        return records.number
