"""Where the replicas of new shards go, and whether a cluster can have replicas at all."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, islice

from msgspec.structs import asdict, replace

from shardkv.base.units import counted
from shardkv.control.planning.layout import Layout, ShardLoad
from shardkv.control.planning.node_profiles import NodeProfile, profile_of
from shardkv.control.shards.replicas import majority, placed
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.topology.documents import REPLICA_COUNTS, KeyspaceDocument, PendingPlacement, ShardDocument
from shardkv.topology.remedies import Step, node_addition, refusal
from shardkv.topology.tokens import place_keyspace
from shardkv.topology.view import Topology

ROUNDS = 8
"""Rounds of a cycle of owners, and so the steps in which it tells the shares of nodes apart."""
SAMPLED_SHARDS = 32
"""Shards per node from which its peers are learned, so that placing a shard costs the same in any cluster."""


def check_replicas(topology: Topology, copies: int, nodes: int) -> None:
    """Raise InvalidArgument unless a keyspace can have this many copies on this many active nodes."""
    if copies not in REPLICA_COUNTS:
        raise InvalidArgument(f"A keyspace can have 1, 3 or 5 replicas, not {copies}.")
    if copies > nodes:
        raise refusal(
            InvalidArgument,
            f"{copies} replicas need {copies} nodes, but the cluster has {counted(nodes, 'active node')}.",
            node_addition(topology),
            ", or choose fewer replicas.",
        )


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
    topology: Topology,
    keyspace: KeyspaceDocument,
    placing: PendingPlacement,
    limit: int,
    profiles: Mapping[str, NodeProfile] | None = None,
) -> Iterator[ShardDocument]:
    """Yield the next `limit` shards of a new keyspace, with their followers. Shards are created in order.

    Each node gets its share of the keyspace. The first follower rotates, so that the shards of a failed primary spread
    over its peers. `profiles`: with the disks of the nodes, if they are known.
    """
    ids = range(placing.first_id, placing.first_id + placing.shards)
    existing = bisect_left(ids, x=True, key=lambda number: number not in topology.shards)
    layout = _layout_for(topology, keyspace, placing, profiles)
    owners = owner_cycle(layout)
    shards = place_keyspace(
        keyspace.name, keyspace.partition, **asdict(replace(placing, nodes=owners)), skip=existing, limit=limit
    )
    if keyspace.restoring is not None:  # a change of kind
        shards = [replace(shard, restoring=True, starts_empty=True, awaits_data=False) for shard in shards]
    if keyspace.replicas == 1:
        yield from shards
        return
    for node, numbers in topology.shards.copies.get(keyspace.name, {}).items():
        layout.held[node] += len(numbers)
    for offset, node in enumerate(_rotated(owners, existing)):
        layout.held[node] += len(ids[existing + offset :: len(owners)])  # the primaries that it will get
    for number, shard in enumerate(shards, existing):
        load = ShardLoad(shard.id, shard.node, 0)
        for _ in range(keyspace.replicas - 1):
            follower = layout.best_node(load, beside=load.holders)
            assert follower is not None  # enough nodes have room, or room is disregarded
            layout.held[follower] += 1
            load = load.placed([*load.holders, follower])
        layout.copysets.add(load.copyset, shard.id, 0)
        turn = (number + placing.first_id - 1) // len(placing.nodes)  # each keyspace continues the rotation
        followers = _rotated(sorted(load.followers), turn)
        yield placed(shard, [topology.nodes[name] for name in (shard.node, *followers)])


def _layout_for(
    topology: Topology,
    keyspace: KeyspaceDocument,
    placing: PendingPlacement,
    profiles: Mapping[str, NodeProfile] | None,
) -> Layout:
    """An empty layout with each node's share of a new keyspace, and with the peers that the nodes have."""
    profiles = profiles or {name: profile_of(node, None) for name, node in topology.nodes.items()}
    shards, newest = placing.shards, islice(reversed(topology.shards.copies), SAMPLED_SHARDS)
    others = (topology.keyspace_documents.get(name) for name in newest if name != keyspace.name)
    if keyspace.replicas > 1 and any(each is not None and each.replicas > 1 for each in others):
        # An incomplete last round stays on the existing copysets. The next keyspace starts with the other nodes.
        shards += -shards % len(placing.nodes)
    layout = empty_layout(placing.nodes, profiles, shards=shards, replicas=keyspace.replicas)
    sampled = set[int]()
    for node in placing.nodes if keyspace.replicas > 1 else ():
        by_keyspace = (by_node.get(node, ()) for by_node in reversed(topology.shards.copies.values()))
        sampled.update(islice(chain.from_iterable(by_keyspace), SAMPLED_SHARDS))
    for number in sorted(sampled):
        layout.copysets.add(tuple(sorted(topology.shards[number].holders)), number, 0)
    return layout


def empty_layout(nodes: Sequence[str], profiles: Mapping[str, NodeProfile], *, shards: int, replicas: int) -> Layout:
    """Return a layout with the share of these nodes in some empty shards. If too few have room, that is disregarded."""
    layout = Layout()
    layout.survey(nodes, profiles)
    if sum(layout.disks.takes(name, 0) for name in nodes) < replicas:
        layout.survey(nodes, {name: replace(profile, available_bytes=None) for name, profile in profiles.items()})
    weight = shards * layout.unit
    layout.share_out(Counter({replicas: weight}), replicas * weight)
    return layout


def owner_cycle(layout: Layout) -> list[str]:
    """Return the nodes in the order in which they get new shards. One with a smaller share sits out some rounds."""
    shares = {name: share for name, share in layout.shares.items() if layout.disks.takes(name, 0)}
    largest = max(shares.values())
    turns = {name: round(ROUNDS * share / largest) for name, share in shares.items()}
    return [name for turn in range(ROUNDS) for name, count in turns.items() if turn * count % ROUNDS < count]


def _rotated(names: Sequence[str], by: int) -> list[str]:
    by %= len(names)
    return [*names[by:], *names[:by]]
