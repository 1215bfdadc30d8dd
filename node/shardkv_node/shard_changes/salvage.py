"""`Salvager`: creates the tablet of a shard from those of its parents, after `cluster recover` found no other copy.

The node was down while the shard was split or merged. It cuts the shard's range out of each parent, joins the pieces,
and labels the result as a staging, which the reconciler adopts. The parents stay, so after a crash it starts over.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

from shardkv.control.shards.node_steps import ParentPiece, Salvage
from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.topology.documents import TopologyBound
from shardkv_node.engine.split_merge.rewrite import TabletRewrite
from shardkv_node.replication.replication import Replication
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.shard_changes.change_task import STORE_POLL_INTERVAL_S, flush

log = logging.getLogger(__name__)

FAILURE_PAUSE_S = 5.0


class Salvager:
    """Carries out one step at a time, since siblings share their parents. Keep `run` running.

    `on_staged`: called when there is a staging to adopt.
    """

    def __init__(self, context: NodeContext, replication: Replication, on_staged: Callable[[], None]) -> None:
        self._context = context
        self._replication = replication
        self._on_staged = on_staged
        self.steps: dict[int, Salvage] = {}
        """By shard."""
        self._has_work = asyncio.Event()

    def follow(self, steps: Iterable[Salvage]) -> None:
        self.steps = {step.shard: step for step in steps}
        if self.steps:
            self._has_work.set()

    async def run(self) -> None:
        """Run until cancelled."""
        tablets = self._context.store.tablets
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            for shard in [*self.steps]:
                if (step := self.steps.get(shard)) is None or tablets.labelled(step.staging):
                    continue
                try:
                    await self._salvage(step)
                except ShardKVError as error:
                    log.error("salvage_failed shard=%d reason=%r", shard, error.message)
                    await asyncio.sleep(FAILURE_PAUSE_S)
                    self._has_work.set()
                self._on_staged()

    async def _salvage(self, step: Salvage) -> None:
        store, whole = self._context.store, 0
        await self._drop_scraps(step)
        for piece in step.pieces:
            part = await self._cut(piece, step.scrap)
            for keys in piece.dropped:  # D11
                (part,) = await self._rewritten(partial(store.splitter.drop_range, part, keys, step.scrap))
            if whole:
                merge = partial(store.splitter.merge, whole, part, piece.start, step.scrap)
                (part,) = await self._rewritten(merge)
            whole = part
        async with self._context.changing_tablets:
            await self._context.between_groups(partial(store.incoming.adopt_staging, whole, step.staging))
        await self._drop_scraps(step)
        log.info("shard_salvaged shard=%d parents=%d", step.shard, len(step.pieces))

    async def _cut(self, piece: ParentPiece, label: bytes) -> int:
        """Return a new tablet with the range of a piece."""
        parent = self._find(piece.parent)
        if (chain := self._replication.storage.chains.get(parent)) is not None:
            await self._replication.apply_through({chain: chain.end})
        _, upper = await self._split(parent, piece.start, label)
        return upper if piece.stop is None else (await self._split(upper, piece.stop, label))[0]

    async def _split(self, tablet: int, at: TopologyBound, label: bytes) -> list[int]:
        splitter, labels = self._context.store.splitter, (label, label)
        if isinstance(at, int):
            return await self._rewritten(partial(splitter.split, tablet, at, labels, keep_whole=True))
        await flush(self._context, [tablet])
        return [
            *await self._context.between_groups(partial(splitter.split_at_key, tablet, at, labels, keep_whole=True))
        ]

    async def _rewritten(self, start: Callable[[], TabletRewrite]) -> list[int]:
        rewriting = await self._context.between_groups(start)
        while rewriting.outcome is None:
            await asyncio.sleep(STORE_POLL_INTERVAL_S)
        if isinstance(rewriting.outcome, ShardKVError):
            raise rewriting.outcome
        return [tablet.number for tablet in rewriting.new_tablets]

    async def _drop_scraps(self, step: Salvage) -> None:
        tablets = self._context.store.tablets
        async with self._context.changing_tablets:
            for number in tablets.labelled(step.scrap):
                await self._context.between_groups(partial(tablets.drop, number))

    def _find(self, label: bytes) -> int:
        numbers = self._context.store.tablets.labelled(label)
        if not numbers:
            raise ShardUnavailable(f"Tablet {label.decode()} was dropped.")
        return numbers[-1]
