"""`Sampler`: takes the samples for the size and the census of each shard, without waiting for the disk."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from shardkv.errors import ShardKVError
from shardkv.limits import KIB, MIB
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.dead_rows import BlockTooLarge
from shardkv_node.engine.tablets.live_rows import LiveRows
from shardkv_node.shard_changes.census import Census

type Samples = LiveRows | Census

BYTES_PER_S = 8 * MIB
"""The budget, in the costs of `LiveRows.step`. That is up to 250 blocks, or a twentieth of the node's time."""
TURN_BYTES = 256 * KIB
"""Steps between two pauses take about a millisecond."""
HURRY_S, HURRIED_BYTES_PER_S = 0.2, 256 * MIB
"""A report waits this long for the samples of new shards, which get this budget in the meantime. The controller plans
with the first sizes of the halves of a split."""


class Sampler:
    """Samples the tablets of one node, one after the other."""

    def __init__(self, store: Store, disk: DiskReads) -> None:
        self._store, self._disk = store, disk
        self._waiting: dict[Samples, Callable[[], None]] = {}
        self._task: asyncio.Future[None] | None = None
        self._new: set[Samples] = set()
        """The waiting shards that are new since the last `hurry`."""

    def request(self, rows: Samples, on_current: Callable[[], None], *, is_new: bool) -> None:
        """Update the samples in the background. After a failure, nothing is called: request them again."""
        self._waiting[rows] = on_current
        if is_new:
            self._new.add(rows)
        if self._task is None or self._task.done():
            self._task = self._disk.start(self._run())

    async def hurry(self) -> None:
        """Take the samples of new shards first, for up to HURRY_S."""
        if not self._new:
            return
        new, self._new = [each for each in self._waiting.items() if each[0] in self._new], set()
        with suppress(TimeoutError):
            async with asyncio.timeout(HURRY_S):
                for rows, on_current in new:
                    await self._update(rows, on_current, HURRIED_BYTES_PER_S)

    async def _run(self) -> None:
        while self._waiting:
            rows, on_current = next(iter(self._waiting.items()))
            try:
                await self._update(rows, on_current, BYTES_PER_S)
            finally:
                del self._waiting[rows]
                self._new.discard(rows)

    async def _update(self, rows: Samples, on_current: Callable[[], None], bytes_per_s: int) -> None:
        cost_bytes = 0
        try:
            while self._exists(rows) and not rows.is_current:
                cost_bytes += await self._disk.run(lambda: self._step(rows))
                if cost_bytes >= TURN_BYTES:
                    await asyncio.sleep(cost_bytes / bytes_per_s)
                    cost_bytes = 0
            if self._exists(rows):
                on_current()
        except BlockTooLarge:
            pass
        except ShardKVError as error:
            self._store.scrub.report(error)
        await asyncio.sleep(cost_bytes / bytes_per_s)

    def _step(self, rows: Samples) -> int:
        return rows.step(self._store.reclaimer.block_bytes_max()) if self._exists(rows) else 0

    def _exists(self, rows: Samples) -> bool:
        return self._store.catalog.tablets.get(rows.tablet.number) is rows.tablet
