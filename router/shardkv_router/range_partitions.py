"""Answers DIVIDE, for the present shards or those of a snapshot.

Invariant: the parts of an answer and its `rest` have each key of the request once, whatever happens to the shards.
"""

from collections.abc import Callable
from contextlib import suppress

from shardkv.limits import Limits
from shardkv.topology.bounds import clip
from shardkv.topology.documents import ShardDocument
from shardkv.topology.tokens import has_one_tag
from shardkv.wire.checks import check_range
from shardkv.wire.messages import Op
from shardkv.wire.partitions import Divide, RangeDivision, RangePart, SplitKeys
from shardkv_router.node_calls import NodeCalls, ShardReplaced
from shardkv_router.scanner import gather_all

SHARDS_MAX = 8
"""In one answer. So neither its size nor its time grows with the cluster."""


def check_divide(request: Divide, limits: Limits) -> Divide:
    """Check a client's request. Raises RequestError."""
    check_range(request.start, request.stop, limits)
    return request


async def divide(
    calls: NodeCalls,
    keyspace: str,
    request: Divide,
    deadline: float | None,
    nodes_of: Callable[[ShardDocument], tuple[str, ...]] = lambda shard: (shard.node,),
) -> RangeDivision:
    async def parts_of(shard: ShardDocument) -> list[RangePart]:
        start, stop = clip(shard, request.start, request.stop)
        split = await calls.call(Op.DIVIDE, Divide(start, stop, request.size), shard.id, deadline, SplitKeys)
        tokens = None
        if isinstance(shard.start, int) and not isinstance(shard.stop, bytes) and not has_one_tag(start, stop):
            tokens = max(shard.start, request.first_token), shard.stop  # it may be merged since the last answer
        ranges = zip([start, *split.keys], [*split.keys, stop], split.sizes, strict=True)
        return [RangePart(low, high, tokens, size, shard.id, nodes_of(shard)) for low, high, size in ranges]

    while True:
        view, cluster = calls.topology.keyspace(keyspace), calls.topology.cluster
        shards = view.shards_in(request.start, request.stop, (request.first_token, None))
        rest = None
        if len(shards) > SHARDS_MAX:
            bound = shards[SHARDS_MAX].start
            start, token = (bound, 0) if isinstance(bound, bytes) else (request.start, bound)
            rest = Divide(start, request.stop, request.size, token)
        with suppress(ShardReplaced):
            answers = await gather_all([*map(parts_of, shards[:SHARDS_MAX])])
            origin = f"{cluster.cluster_id}/{view.first_id}" if cluster else ""
            return RangeDivision([part for parts in answers for part in parts], rest, origin)
