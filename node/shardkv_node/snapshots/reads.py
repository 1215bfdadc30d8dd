"""`PinnedShards`: answers reads, pages and counts from the pins of one snapshot. The router has checked them."""

from __future__ import annotations

from collections.abc import Iterator

from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.topology.documents import ShardDocument
from shardkv.wire.frames import Call, Message, Read, shard_of
from shardkv.wire.messages import Count, CountReply, Op, ScanRequest
from shardkv.wire.snapshot import CutPlan
from shardkv_node.engine.readable_store import StoreSnapshot, too_large
from shardkv_node.reads.long_calls import COUNT_STEPS, STEP_BYTES, STEP_ROWS
from shardkv_node.reads.row_reads import PageBuilder, values_with_metadata


class PinnedShards:
    """`tablets`: those of `store`, by shard."""

    def __init__(self, store: StoreSnapshot, tablets: dict[int, int], plan: CutPlan, limits: Limits) -> None:
        self.store = store
        self._tablets = tablets
        self._limits = limits
        self._documents = {
            one.id: ShardDocument(one.id, plan.keyspace, one.start, one.stop, one.epoch, one.node)
            for one in plan.shards
            if one.id in tablets
        }

    def answer(self, request: Read | Call) -> Iterator[Message | None]:
        """Yield None after each short step, and then the answer."""
        if isinstance(request, Read):
            return self._get(request)
        if request.op == Op.SCAN:
            return self._scan(ScanRequest.decode(request.payload))
        return self._count(shard_of(request.route or 0), Count.decode(request.payload))

    def _tablets_of(self, shards: list[int]) -> list[int]:
        if not shards or not self._tablets.keys() >= set(shards):
            raise InvalidArgument("A read names no shard, or one that this node has not pinned for the snapshot.")
        return [self._tablets[shard] for shard in shards]

    def _get(self, read: Read) -> Iterator[Message]:
        tablets, bytes_max = self._tablets_of([*map(shard_of, read.routes or ())]), self._limits.values_bytes_max
        answer = values_with_metadata(self.store, read, tablets, bytes_max)
        if len(answer.values) < len(read.keys):
            raise too_large(len(answer.values), bytes_max)
        yield answer

    def _scan(self, scan: ScanRequest) -> Iterator[Message | None]:
        shards = [shard for shard, _ in scan.shards or ()]
        tablets = self._tablets_of(shards)
        builder = PageBuilder(self.store, scan, [self._documents[shard] for shard in shards])
        while not (self.store.ready_to_scan(tablets) and builder.add(builder.read_step(tablets))):
            yield None
        yield builder.page(shards)

    def _count(self, shard: int, count: Count) -> Iterator[Message | None]:
        tablets = self._tablets_of([shard])
        shards: list[ShardDocument | None] = [self._documents[shard]]
        reply = CountReply(0, count.start)
        for _ in range(COUNT_STEPS):
            if reply.frontier is None:
                break
            while not self.store.ready_to_scan(tablets):
                yield None
            page = self.store.scan_page(
                tablets,
                reply.frontier,
                count.stop,
                limit=STEP_ROWS,
                bytes_max=STEP_BYTES,
                keys_only=True,
                shards=shards,
            )
            reply = CountReply(reply.count + len(page.keys), page.frontier)
            yield None
        yield reply
