"""`Sweeper`: drops obsolete tablets once the primaries of their heirs confirm that they serve them.

Invariant: a tablet is dropped only while the view for which the answers were given is the one that the node acts on.
The rule is in shardkv/control/shards/deletion.py.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import msgspec

from shardkv.control.shards import deletion
from shardkv.control.shards.node_report import NodeReport
from shardkv.control.shards.node_steps import Drop
from shardkv.errors import DiskFull, ShardKVError
from shardkv.topology.documents import SHARDS
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, ReportRequest, decode_any
from shardkv_node.runtime.node_context import NodeContext

log = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 2.0
VIEW_WAIT_MS = 1_000
"""Time for which a primary may wait for the view that it is asked about."""
PAUSE_MAX_S = 2.0


class Sweeper:
    """The drops of one node that wait for other nodes. Keep `run` running. `drop`: carries one out."""

    def __init__(self, context: NodeContext, drop: Callable[[Drop], Awaitable[None]]) -> None:
        self._context = context
        self._drop = drop
        self._topology = Topology()
        self.waiting: dict[bytes, Drop] = {}
        """By label."""
        self._has_work = asyncio.Event()
        self._backoff = Backoff()

    def follow(self, topology: Topology, drops: Iterable[Drop]) -> None:
        """Replace the waiting drops with those of a new view. Requires: `changing_tablets` is held."""
        before, self.waiting, self._topology = self.waiting, {each.label: each for each in drops}, topology
        if self.waiting.keys() - before.keys():
            self._backoff.reset()
            self._has_work.set()

    async def run(self) -> None:
        """Run until cancelled. Raises StorageError."""
        while True:
            if not self.waiting:
                self._has_work.clear()
                await self._has_work.wait()
            with suppress(DiskFull):
                await self._sweep()
            if self.waiting:
                await self._backoff.pause(PAUSE_MAX_S)

    async def _sweep(self) -> None:
        topology, by_primary = self._topology, defaultdict[str, list[int]](list)
        for shard in sorted({shard for each in self.waiting.values() for shard in each.awaits}):
            by_primary[topology.shards[shard].node].append(shard)
        answers = await asyncio.gather(*(self._ask(topology, node, shards) for node, shards in by_primary.items()))
        async with self._context.changing_tablets:
            shards = self._topology.shards
            confirmed = {shard for answer in answers for shard in answer if shards.get(shard) == topology.shards[shard]}
            for step in [each for each in self.waiting.values() if confirmed.issuperset(each.awaits)]:
                await self._drop(step)
                del self.waiting[step.label]

    async def _ask(self, topology: Topology, node: str, shards: list[int]) -> set[int]:
        """Return those of these shards that a node confirms."""
        if node not in topology.nodes:
            return set()
        revision = max(topology.revision_of(f"{SHARDS}{shard}") for shard in shards)
        peer = Identity("node", node)
        address = topology.nodes[node].address
        request = ReportRequest(revision, VIEW_WAIT_MS, shards)
        try:
            reply = await call_once(peer, address, Op.STATUS, request, me=self._context.me, timeout_s=ANSWER_TIMEOUT_S)
            return deletion.confirmed_by(msgspec.convert(decode_any(reply)["report"], NodeReport), topology)
        except ShardKVError as error:
            log.debug("copies_unconfirmed node=%s reason=%r", node, error.message)
            return set()
