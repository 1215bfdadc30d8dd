"""The first step of a count in a hash keyspace: one request to each node, and what its answer leaves to count. Pure.

That ends a short count. A long one continues in each shard by itself, which needs no merge. Routers and direct clients
both use it.
"""

from collections.abc import Sequence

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
    covered = shards if reply.has_others else shards[:1]
    left = [(shard.id, count.start) for shard in shards[len(covered) :]]
    if reply.frontier is not None:
        check_progress(count.start, reply.frontier, shards[0].id)
        left += [(shard.id, reply.frontier) for shard in covered]
    return CountReply(reply.count, None, [], left)


def added_up(replies: Sequence[CountReply]) -> CountReply:
    """Join results of `with_left`."""
    return CountReply(sum(each.count for each in replies), None, [], [one for each in replies for one in each.left])
