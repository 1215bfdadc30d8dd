"""The first step of a count in a hash keyspace: one request to each node, and what its answer leaves to count. Pure.

That ends a count of up to about 30,000 keys on each node. A router continues a longer one in each shard that is left.
Routers and direct clients both use it.
"""

from collections.abc import Sequence

from shardkv.errors import RemoteProtocolError
from shardkv.topology.coverage import check_progress
from shardkv.topology.documents import ShardDocument
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Count, CountReply


def node_count(count: Count, shards: Sequence[ShardDocument]) -> tuple[Count, int]:
    """Return the request for the node of these shards, and the route of its frame."""
    route, *others = (route_of(shard.id, shard.epoch) for shard in shards)
    return Count(count.start, count.stop, others=others), route


def with_left(reply: CountReply, count: Count, shards: Sequence[ShardDocument]) -> CountReply:
    """Return a node's answer with the shards that are `left`, as a router has them. Raises RemoteProtocolError."""
    starts = dict(reply.left) if reply.frontier is None else {shard.id: reply.frontier for shard in shards}
    if not starts.keys() <= {shard.id for shard in shards}:
        raise RemoteProtocolError("A node's count names a shard that it was not asked for.")
    for number, start in starts.items():
        check_progress(count.start, start, number)
    return CountReply(reply.count, None, [], [*starts.items()])


def added_up(replies: Sequence[CountReply]) -> CountReply:
    """Join results of `with_left`."""
    return CountReply(sum(each.count for each in replies), None, [], [one for each in replies for one in each.left])
