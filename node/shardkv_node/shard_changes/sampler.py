"""`Sampler`: keeps the samples current from which the sizes of shards are estimated, without waiting for the disk."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv.errors import ShardKVError
from shardkv.limits import KIB, MIB
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.dead_rows import BlockTooLarge
from shardkv_node.engine.tablets.live_rows import LiveRows

BYTES_PER_S = 8 * MIB
"""The budget, in the costs of `LiveRows.step`. That is up to 250 blocks, or a twentieth of the node's time."""
TURN_BYTES = 256 * KIB
"""Steps between two pauses take about a millisecond."""
AT_ONCE_BYTES = 16 * MIB
"""The budget for new shards in one measurement. The controller plans with the first sizes of the halves of a split."""


class Sampler:
    """Samples the tablets of one node, one after the other."""

    def __init__(self, store: Store, disk: DiskReads) -> None:
        self._store, self._disk = store, disk
        self._waiting: dict[LiveRows, Callable[[], None]] = {}
        self._task: asyncio.Future[None] | None = None
        self._at_once_bytes = 0

    def start_round(self) -> None:
        """Renew the budget of `try_at_once`."""
        self._at_once_bytes = AT_ONCE_BYTES

    def try_at_once(self, rows: LiveRows) -> None:
        """Take the samples of a new shard, as far as its blocks are in memory."""
        with self._giving_up():
            while self._at_once_bytes > 0 and not rows.is_current:
                self._at_once_bytes -= self._disk.attempt(lambda: self._step(rows))

    def request(self, rows: LiveRows, on_current: Callable[[], None]) -> None:
        """Update the samples in the background. After a failure, nothing is called: request them again."""
        self._waiting[rows] = on_current
        if self._task is None or self._task.done():
            self._task = self._disk.start(self._run())

    async def _run(self) -> None:
        while self._waiting:
            rows = next(iter(self._waiting))
            try:
                with self._giving_up():
                    await self._update(rows)
            finally:
                del self._waiting[rows]

    async def _update(self, rows: LiveRows) -> None:
        cost_bytes = 0
        while self._exists(rows) and not rows.is_current:
            cost_bytes += await self._disk.run(lambda: self._step(rows))
            if cost_bytes >= TURN_BYTES:
                await asyncio.sleep(cost_bytes / BYTES_PER_S)
                cost_bytes = 0
        if self._exists(rows):
            self._waiting[rows]()
        await asyncio.sleep(cost_bytes / BYTES_PER_S)

    def _step(self, rows: LiveRows) -> int:
        return rows.step(self._store.reclaimer.block_bytes_max()) if self._exists(rows) else 0

    def _exists(self, rows: LiveRows) -> bool:
        return self._store.catalog.tablets.get(rows.tablet.number) is rows.tablet

    @contextmanager
    def _giving_up(self) -> Iterator[None]:
        try:
            yield
        except NotInMemory, BlockTooLarge:
            pass
        except ShardKVError as error:
            self._store.scrub.report(error)
