"""The node's account of a slow request: its shards, and what it had to wait for."""

from collections.abc import Callable

from shardkv.errors import InvalidArgument
from shardkv.metrics import Span
from shardkv.topology.view import Topology
from shardkv.transport.serving.slow_log import Explanation
from shardkv.wire.frames import Call, Request, Write, shard_of
from shardkv.wire.operations import routes_of
from shardkv_node.engine.store import Store


def explain(
    request: Request,
    node: str,
    store: Store,
    topology: Topology,
    lock_waits: Callable[[list[int]], list[Span]] = lambda shards: [],
) -> Explanation:
    """Explain a request that is being answered. `lock_waits`: returns the recent waits for locks of shards."""
    shards = sorted(_shards_of(request))
    known = [shard for shard in map(topology.shards.get, shards) if shard is not None]
    keyspace = known[0].keyspace if known else ""
    replicated = not isinstance(request, Call) and any(shard.replicated for shard in known)
    locks = {"lock": lock_waits(shards)}
    if not isinstance(request, Write):
        return Explanation(keyspace, shards, [node], locks, otherwise="replicas" if replicated else "work")
    waits = {
        **locks,
        "sync": store.log.sync_times.recent_slow() if store.options.durability == "always" else [],
        "stall": store.admission.backpressure.recent_waits(),
    }
    return Explanation(keyspace, shards, [node], waits, otherwise="replicas" if replicated else "commit")


def _shards_of(request: Request) -> set[int]:
    try:
        return {shard_of(route) for route in set(routes_of(request))}
    except InvalidArgument:
        return set()
