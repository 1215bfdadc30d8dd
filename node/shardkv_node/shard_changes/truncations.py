"""`Truncations`: a DELETE_RANGE with `may_drop`, as of FLUSHDB, drops the rest of its range by files (D13 to D15).

That is the shard change of `drop-range`, but the primary begins it, and it belongs to no job. Whatever is in its way,
the request just returns its frontier, and the delete continues key by key.

Invariant: such a drop is committed only if its request is still waiting once the shard is fenced. So it drops no write
that follows the reply, however late its transactions reach the metadata store.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.shard_changes import begin_drop, next_shard_id
from shardkv.errors import ShardKVError, ShardUnavailable
from shardkv.topology.documents import Change, ShardDocument
from shardkv.topology.view import Topology
from shardkv.transport.loop import Tasks
from shardkv.wire.checks import DROP_BOUND_BYTES_MAX
from shardkv.wire.frames import route_of, shard_of
from shardkv.wire.messages import DeleteRangeReply, MetaTxn
from shardkv.wire.spans import Span, overlap
from shardkv_node.engine.writes.history_rows import RANGES, RecordedRanges
from shardkv_node.runtime.node_context import NodeContext

log = logging.getLogger(__name__)

BEGIN_S = 1.0
"""How long a request waits for the metadata store to begin its drop."""
WAIT_S = 10.0
"""How long it waits in all, and at most half of the time that it has left."""
REST_S = 3.0
"""After a drop has failed, its shard deletes key by key for this long."""

_Send = Callable[[DeleteRangeReply], object]


@dataclass(slots=True)
class _Truncation:
    route: int
    keys: Span
    change: str
    is_withdrawn: bool = False
    child: int = 0


class Truncations:
    """The truncations of one node. Each shard has at most one."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._tasks = Tasks()
        self._waiting: dict[int, _Truncation] = {}
        self._rests: set[int] = set()
        self._beginning = asyncio.Lock()
        """Each begin compares the counter of shard ids, so concurrent ones would only be rejected."""
        context.confirm_change = self._confirm

    def can_drop(self, route: int, keys: Span) -> bool:
        """See `Dropper`."""
        shard = shard_of(route)
        is_free = shard not in self._waiting and shard not in self._rests
        return is_free and self._ready_shard(self._context.views.newest, _Truncation(route, keys, "")) is not None

    def drop(self, route: int, keys: Span, deadline: float | None, reply: DeleteRangeReply, send: _Send) -> None:
        """See `Dropper`."""
        if not self.can_drop(route, keys):
            send(reply)
            return
        truncation = self._waiting[shard_of(route)] = _Truncation(route, keys, os.urandom(8).hex())
        self._tasks.start(self._run(truncation, deadline, reply, send))

    def withdraw(self, shard: int, keys: Span) -> None:
        """See `Dropper`."""
        if (truncation := self._waiting.get(shard)) is not None and overlap(truncation.keys, keys):
            truncation.is_withdrawn = True

    async def close(self) -> None:
        self._tasks.cancel()
        await self._tasks.wait()

    async def _run(self, truncation: _Truncation, deadline: float | None, reply: DeleteRangeReply, send: _Send) -> None:
        loop, shard, is_dropped = asyncio.get_running_loop(), shard_of(truncation.route), False
        wait_s = WAIT_S if deadline is None else min(WAIT_S, (deadline - loop.time()) / 2)
        try:
            with suppress(TimeoutError, ShardKVError):
                async with asyncio.timeout(wait_s):
                    await self._begin(truncation)
                    is_dropped = await self._has_committed(truncation)
        finally:
            del self._waiting[shard]
            send(DeleteRangeReply(reply.deleted, None) if is_dropped else reply)
        log.info("clear_ended shard=%d dropped=%s", shard, is_dropped)
        if not is_dropped:
            self._rests.add(shard)
            loop.call_later(REST_S, self._rests.discard, shard)

    async def _begin(self, truncation: _Truncation) -> None:
        async with self._beginning:
            try:
                async with asyncio.timeout(BEGIN_S):
                    await self._context.resolver.begin(lambda topology: self._begin_txn(topology, truncation))
            except TimeoutError, ShardKVError:
                for other in self._waiting.values():  # or each would wait for the metadata store in turn
                    other.is_withdrawn |= not other.child
                raise

    def _begin_txn(self, topology: Topology, truncation: _Truncation) -> MetaTxn | None:
        if (shard := self._ready_shard(topology, truncation)) is None:
            return None
        builder, truncation.child = MetaTxnBuilder(topology), next_shard_id(topology)
        begin_drop(builder, shard, truncation.keys, truncation.child, change=truncation.change, job=0)
        return builder.txn()

    async def _has_committed(self, truncation: _Truncation) -> bool:
        """Wait for the end of the change. In doubt it has failed, and the next step finds that no key is left."""
        views = self._context.views
        while (
            (shard := views.newest.shards.get(shard_of(truncation.route)))
            and shard.change
            and shard.change.id == truncation.change
        ):
            await views.wait_newer()
        child = views.newest.shards.get(truncation.child)
        return child is not None and child.last_change == truncation.change

    def _ready_shard(self, topology: Topology, truncation: _Truncation) -> ShardDocument | None:
        """Return the shard, if its drop can begin. A replica that missed it would have to copy the shard (D7)."""
        shard = topology.shards.get(shard_of(truncation.route))
        if shard is None or route_of(shard.id, shard.epoch) != truncation.route or shard.isr != shard.holders:
            return None
        is_busy = shard.change or shard.successor or shard.doubt or shard.dropped or shard.restoring
        is_busy = is_busy or shard.keyspace in topology.repartitions
        is_too_long = max(len(bound or b"") for bound in truncation.keys) > DROP_BOUND_BYTES_MAX
        return None if is_busy or is_too_long or self._obstacle(truncation) else shard

    def _obstacle(self, truncation: _Truncation) -> str:
        """Return why the keys must not be dropped; empty if they may."""
        context = self._context
        if truncation.is_withdrawn:
            return "Another delete has removed the keys."
        if context.committer.read_only:
            return "The cluster is read-only."
        hidden = context.store.tablets.find(context.tablet_of_shard(shard_of(truncation.route))).records
        recorded = RecordedRanges.decode(None if hidden is None else hidden.get(RANGES))
        if any(overlap(truncation.keys, each[:2]) for each in recorded.entries):
            return "Its keys are watched."
        return ""

    def _confirm(self, change: Change) -> None:
        """Requires that the shard accepts no more writes, so that no watch can start either."""
        if change.drop is not None and not change.job:
            truncation = next((each for each in self._waiting.values() if each.change == change.id), None)
            if problem := "The delete no longer waits for it." if truncation is None else self._obstacle(truncation):
                raise ShardUnavailable(problem)
