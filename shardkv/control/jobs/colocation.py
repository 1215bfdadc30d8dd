"""Brings two shards to the same nodes and the same primary, as their merge requires."""

from shardkv.control.planning.spread import Spread
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.cluster_state import ClusterState
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import PlannedMove, ShardDocument


def plan_colocation(cluster: ClusterState, left: ShardDocument, right: ShardDocument) -> list[PlannedMove] | None:
    """Return the moves, of the smaller shard if possible. None: the nodes of neither shard can take the other.

    Raises InvalidArgument if the shards have different numbers of replicas.
    """
    if copies_of(left) != copies_of(right):
        raise InvalidArgument(
            f"Shards {left.id} and {right.id} have different numbers of replicas.",
            hint="Merge them once `keyspace set` has finished.",
        )
    smaller, larger = sorted((left, right), key=lambda each: (cluster.bytes_of(each.id), each.id))
    plans = [_follow(cluster, smaller, larger), _follow(cluster, larger, smaller)]
    possible = [moves for moves in plans if all(cluster.accepts_shards(move.target) for move in moves)]
    return min(possible, key=lambda moves: any(_must_wait(cluster, move) for move in moves), default=None)


def _must_wait(cluster: ClusterState, move: PlannedMove) -> bool:
    shard = cluster.topology.shards[move.shard]
    return cluster.is_unreachable(move.target) or cluster.is_unfit_to_lead(shard, move.target)


def _follow(cluster: ClusterState, shard: ShardDocument, other: ShardDocument) -> list[PlannedMove]:
    """Move each copy within its zone and host where possible, so that these stay different in between."""
    load, goal, spread = cluster.load_of(shard), cluster.load_of(other), Spread(cluster.profiles, ())
    moves = []
    while pairs := [
        (a, b) for a in load.holders for b in goal.holders if a not in goal.holders and b not in load.holders
    ]:
        source, target = max(pairs, key=spread.crowding)
        moves.append(PlannedMove(shard.id, source, target, load.bytes))
        load = load.moved(source, target)
    return moves if load.node == goal.node else [*moves, PlannedMove(shard.id, load.node, goal.node, 0)]
