"""`Warmer`: loads the filters and packed indexes of a large store in the background, at start and for new tables.

Otherwise each early read waits for its own: a page of a hash keyspace needs one packed index for every run of every
shard.

Invariants: no result depends on it. It loads nothing unless all of them fit into WARM_SHARE of the cache; in a smaller
cache, the reads decide which ones stay.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic

from shardkv.errors import ShardKVError
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.rows.source import MissingPiece, NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables.block_cache import TABLES_PER_CACHE_MIN
from shardkv_node.engine.tables.table_index import SSTableIndex

WARM_SHARE = 3 / 4
STEP_PARTITIONS = 8
"""Partitions whose filters and indexes are fetched together. With the kernels, that takes the loop about 0.3 ms."""
IDLE_REST_FACTOR = 1
BUSY_REST_FACTOR = 9
"""After a step it rests this many times as long, including the wait for the disk. Busy: a request came meanwhile."""
REST_MAX_S = 1.0
DISK_POLL_INTERVAL_S = 0.05

_Load = Callable[[], None]


class Warmer:
    """Warms the store of one node. `requests`: returns the number of requests so far. Call `tick` each second."""

    def __init__(self, store: Store, disk: DiskReads, requests: Callable[[], int]) -> None:
        self._files = store.catalog.files
        self._cache = store.catalog.cache
        self._disk = disk
        self._count_requests = requests
        self._requests = 0
        self._running: asyncio.Future[None] | None = None

    def tick(self) -> None:
        if self._files.unwarmed and self._is_wanted() and (self._running is None or self._running.done()):
            self._running = self._disk.start(self._run())

    def _is_wanted(self) -> bool:
        files, cache_bytes = self._files, self._cache.bytes_max
        return files.size_bytes > TABLES_PER_CACHE_MIN * cache_bytes and files.warm_bytes <= WARM_SHARE * cache_bytes

    async def _run(self) -> None:
        unwarmed = self._files.unwarmed
        while unwarmed and self._is_wanted():
            name, table = next(iter(unwarmed.items()))
            with suppress(ShardKVError):  # a read of the table reports it
                await self._warm(table.index)
            unwarmed.pop(name, None)

    async def _warm(self, index: SSTableIndex) -> None:
        for first in range(0, len(index.slots), STEP_PARTITIONS):
            while self._disk.fetcher.is_busy:
                await asyncio.sleep(DISK_POLL_INTERVAL_S)
            started_at, slots = monotonic(), index.slots[first : first + STEP_PARTITIONS]
            loads = [partial(load, slot) for slot in slots for load in (index.warm_filter, index.warm_packed)]
            missed, pieces = self._attempt(loads)
            if pieces:
                await self._disk.fetcher.fetch(pieces, is_counted=False)
                self._attempt(missed)  # what was evicted again is left to the reads
            before, self._requests = self._requests, self._count_requests()
            factor = IDLE_REST_FACTOR if before == self._requests else BUSY_REST_FACTOR
            await asyncio.sleep(min(factor * (monotonic() - started_at), REST_MAX_S))

    def _attempt(self, loads: Sequence[_Load]) -> tuple[list[_Load], list[MissingPiece]]:
        """Return the loads that need the disk, and what they lack."""
        missed, pieces = [], []
        for load in loads:
            try:
                self._disk.attempt(load)
            except NotInMemory as miss:
                missed.append(load)
                pieces += miss.pieces
        return missed, pieces
