"""Where the replicas of new shards go, and whether a cluster can have replicas at all."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import asdict

from shardkv.control.replicas import majority, placed
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.topology.documents import REPLICA_COUNTS, KeyspaceDocument, PendingPlacement, ShardDocument
from shardkv.topology.remedies import Advice, Step, advice, refusal
from shardkv.topology.tokens import place_keyspace
from shardkv.topology.view import Topology
from shardkv.units import counted
from shardkv.wire.features import REPLICATION


def upgrade_problem(topology: Topology) -> str:
    """Return why shards cannot have replicas or move yet; empty if they can.

    An older program drops the fields that it does not know, and an older node would serve a replicated shard alone.
    """
    outdated = outdated_processes(topology, REPLICATION)
    return f"These processes run a version without replication: {', '.join(outdated)}." if outdated else ""


def upgrade_hint(topology: Topology, feature: int = REPLICATION) -> Advice:
    """Return what to do about an `upgrade_problem`, or about processes without another feature."""
    names = outdated_processes(topology, feature)
    gone = Step("remove_node" if names[0] in topology.members else "forget", names[:1])
    return advice(Step("upgrade", names), f". If {names[0]} is gone permanently, ", gone, ".")


def outdated_processes(topology: Topology, feature: int) -> list[str]:
    """Return the names of the registered processes without a feature."""
    tables = (topology.members, topology.routers, topology.metas)
    return sorted(name for table in tables for name, each in table.items() if not each.features & feature)


def check_replicas(topology: Topology, copies: int, nodes: int) -> None:
    """Raise InvalidArgument unless a keyspace can have this many copies on this many active nodes."""
    if copies not in REPLICA_COUNTS:
        raise InvalidArgument(f"A keyspace can have 1, 3 or 5 replicas, not {copies}.")
    if copies > nodes:
        raise refusal(
            InvalidArgument,
            f"{copies} replicas need {copies} nodes, but the cluster has {counted(nodes, 'active node')}.",
            Step("add_node"),
            ", or choose fewer replicas.",
        )
    if copies > 1 and (problem := upgrade_problem(topology)):
        raise refusal(InvalidArgument, problem, upgrade_hint(topology))


def running_first(active: list[str], running: Collection[str], copies: int) -> list[str]:
    """Return the nodes for a new keyspace: those that run, and others only as far as its copies need them.

    Raises ShardUnavailable if too few run to serve it.
    """
    nodes, stopped = [name for name in active if name in running], [name for name in active if name not in running]
    if len(nodes) < majority(copies):
        problem = f"The keyspace needs {counted(majority(copies), 'running node')}, but the cluster has {len(nodes)}."
        raise refusal(ShardUnavailable, problem, Step("start", sorted(stopped)), ".")
    return [*nodes, *stopped][: max(copies, len(nodes))]


def missing_shards(
    topology: Topology, keyspace: KeyspaceDocument, placing: PendingPlacement, limit: int
) -> Iterator[ShardDocument]:
    """Yield the next `limit` shards of a new keyspace, with their followers. Shards are created in order.

    A follower goes to the host with the fewest copies of the shard, and there to the node with the fewest of the
    keyspace. Followers rotate, so that the shards of a failed primary spread over the other nodes.
    """
    nodes, ids = placing.nodes, range(placing.first_id, placing.first_id + placing.shards)
    existing = bisect_left(ids, x=True, key=lambda number: number not in topology.shards)
    shards = place_keyspace(keyspace.name, keyspace.partition, **asdict(placing), skip=existing, limit=limit)
    if keyspace.replicas == 1:
        yield from shards
        return
    held = Counter({node: len(numbers) for node, numbers in topology.shards.copies.get(keyspace.name, {}).items()})
    for offset, node in enumerate(_rotated(nodes, existing)):
        held[node] += len(ids[existing + offset :: len(nodes)])  # the primaries that it will get
    hosts = {name: topology.nodes[name].host for name in nodes}
    for number, shard in enumerate(shards, existing):
        turn = number // len(nodes) + (placing.first_id - 1) // len(nodes)  # each keyspace continues the rotation
        others = _rotated(_rotated(nodes, number)[1:], turn)
        followers = _followers(shard.node, others, keyspace.replicas - 1, hosts, held)
        held.update(followers)
        yield placed(shard, [topology.nodes[name] for name in (shard.node, *sorted(followers, key=others.index))])


def _followers(primary: str, others: list[str], count: int, hosts: dict[str, str], held: Counter[str]) -> list[str]:
    free, taken = sorted(others, key=held.__getitem__), [hosts[primary]]
    followers = []
    for _ in range(count):
        sharing = [*map(taken.count, map(hosts.__getitem__, free))]
        followers.append(free.pop(sharing.index(min(sharing))))
        taken.append(hosts[followers[-1]])
    return followers


def _rotated(names: Sequence[str], by: int) -> list[str]:
    by %= len(names)
    return [*names[by:], *names[:by]]
