"""The router's account of a slow request: the shards and nodes that it waited for."""

from collections.abc import Iterable, Iterator

from shardkv.topology.view import Topology
from shardkv.transport.serving.slow_log import Explanation
from shardkv.wire.frames import Call, Request
from shardkv_router.client_request import RowSlice
from shardkv_router.combining import CombinedRequest


def explain(request: Request, awaited: Iterable[RowSlice], topology: Topology) -> Explanation:
    """Explain a request that is being answered. `awaited`: the rows of all requests that were open a moment ago."""
    if isinstance(request, Call):
        return Explanation(otherwise="node")
    keyspace, keys = "", list[bytes]()
    for waiting, places in _of_clients(awaited):
        if waiting.rows is request:
            keyspace = waiting.keyspace
            keys += request.keys if places is None else map(request.keys.__getitem__, places)
    view = topology.keyspaces.get(keyspace)
    if view is None:
        return Explanation(keyspace)
    shards = [view.shards[position] for position in set(view.positions(keys))]
    nodes = sorted({shard.node for shard in shards})
    return Explanation(keyspace, sorted(shard.id for shard in shards), nodes, otherwise="node")


def _of_clients(row_slices: Iterable[RowSlice]) -> Iterator[RowSlice]:
    for request, places in row_slices:
        if isinstance(request, CombinedRequest):
            yield from request.by_member(places)
        else:
            yield request, places
