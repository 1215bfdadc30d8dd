"""Creates and drops keyspaces, in transactions that are small enough for every metadata store.

Invariant: a keyspace is only listed while all of its shards exist. Every transaction compares the keyspace's document,
so one that arrives late, after shards were split, merged or dropped, changes nothing.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Literal

import msgspec

from shardkv.base.names import check_name
from shardkv.base.sizing import FIRST_SHARDS
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.placement import check_replicas, missing_shards, running_first
from shardkv.control.shards.deletion import retire
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.shard_changes import carriers, next_shard_id
from shardkv.errors import InvalidArgument
from shardkv.limits import SHARDS_MAX
from shardkv.topology.documents import (
    CLUSTER_KEY,
    KEYSPACES,
    SHARD_ID_COUNTER,
    SHARDS,
    WANTED,
    CounterDocument,
    KeyspaceDocument,
    Partition,
    PendingPlacement,
    ShardDocument,
    SizeLimit,
)
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

DEFAULT_KEYSPACE = "default"
PUTS_MAX = 60
"""Shards per transaction, unless it is full earlier."""


def create_keyspace(
    topology: Topology,
    name: str,
    partition: Partition = "hash",
    *,
    shards: int | None = None,
    split_at: Sequence[bytes] = (),
    replicas: int | None = None,
    running: Collection[str] | None = None,
    profiles: Mapping[str, NodeProfile] | None = None,
    limit: SizeLimit | None = None,
    restored_from: str = "",
) -> MetaTxn:
    """Return the first transaction of a new keyspace; `place_piece` returns the others.

    `running`: the nodes that can take shards now; by default all active ones. Raises ShardUnavailable if they are too
    few, and InvalidArgument if the keyspace exists, its name or shape is invalid, or there are too few active nodes.
    """
    if name in topology.keyspace_documents:
        dropping = topology.keyspace_documents[name].dropped
        raise InvalidArgument(f"Keyspace {name!r} {'is still being dropped' if dropping else 'already exists'}.")
    check_name(name, "keyspace")
    split_keys = set(split_at) - {b""}
    shards = FIRST_SHARDS[partition] if shards is None else shards
    if shards < 1 or (split_keys and partition == "hash"):
        raise InvalidArgument("A keyspace needs at least one shard, and only a range keyspace can be split at keys.")
    if (len(split_keys) + 1 if split_keys else shards) > SHARDS_MAX:
        raise InvalidArgument(f"A new keyspace can have at most {SHARDS_MAX:,} shards.")
    if not active_nodes(topology):
        raise InvalidArgument("There is no node to place a keyspace on.", hint="Start a node first.")
    if replicas is None:
        replicas = topology.cluster.replicas if topology.cluster is not None else 1
    check_replicas(topology, replicas, len(active_nodes(topology)))
    nodes = active_nodes(topology) if running is None else running_first(active_nodes(topology), running, replicas)
    return _first_piece(topology, name, partition, shards, split_at, replicas, nodes, profiles, limit, restored_from)


def active_nodes(topology: Topology) -> list[str]:
    """Return the registered nodes that may own shards, those with the fewest shards first."""
    active = [name for name in topology.nodes if desired_state(topology, name) == "active"]
    return sorted(active, key=lambda name: (topology.shards.per_node[name], len(name), name))


def desired_state(topology: Topology, node: str) -> str:
    """Return the desired state of a node: active, draining or removed."""
    wanted = topology.wanted.get(node)
    return wanted.state if wanted is not None else "active"


def may_be_launched(address: str) -> bool:
    """Whether a launcher may have started the node at this address. Its nodes listen only on Unix sockets."""
    return address.startswith("unix:")


def starter_of(topology: Topology, node: str) -> Literal["launcher", "operator"]:
    """Return who starts and stops a node. If that is not recorded, its address decides."""
    wanted, known = topology.wanted.get(node), topology.nodes.get(node)
    if wanted is not None:
        return wanted.started_by
    return "operator" if known is not None and not may_be_launched(known.address) else "launcher"


def _first_piece(
    topology: Topology,
    name: str,
    partition: Partition,
    shards: int,
    split_at: Sequence[bytes],
    replicas: int,
    nodes: list[str],
    profiles: Mapping[str, NodeProfile] | None,
    limit: SizeLimit | None = None,
    restored_from: str = "",
) -> MetaTxn:
    """Reserve shard ids, and place the first shards."""
    split_keys = sorted(set(split_at) - {b""})
    count = len(split_keys) + 1 if split_keys else shards
    placing = PendingPlacement(count, split_keys, next_shard_id(topology), nodes)
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(CLUSTER_KEY)  # it has the default number of replicas
    builder.put(SHARD_ID_COUNTER, CounterDocument(placing.first_id + count))
    keyspace = KeyspaceDocument(
        name,
        partition,
        shards=count,
        placing=placing,
        replicas=replicas,
        first_id=placing.first_id,
        limit=limit,
        restored_from=restored_from,
        size_changes=int(limit is not None),
    )
    builder.put(f"{KEYSPACES}{name}", keyspace)
    return _place_some(builder, keyspace, placing, profiles)


def _place_some(
    builder: MetaTxnBuilder,
    keyspace: KeyspaceDocument,
    placing: PendingPlacement,
    profiles: Mapping[str, NodeProfile] | None,
) -> MetaTxn:
    """Place the next shards, provided that their nodes are not removed in the meantime. The last ones make the
    keyspace usable."""
    missing = missing_shards(builder.topology, keyspace, placing, PUTS_MAX + 1, profiles)
    builder.require_unchanged(f"{KEYSPACES}{keyspace.name}")
    for count, shard in enumerate(missing):
        if count == PUTS_MAX or builder.is_full:
            return builder.txn()
        builder.require_unchanged(*(f"{WANTED}{node}" for node in shard.holders))
        builder.put_shard(shard)
    builder.put(f"{KEYSPACES}{keyspace.name}", msgspec.structs.replace(keyspace, placing=None))
    return builder.txn()


def drop_keyspace(topology: Topology, name: str) -> MetaTxn:
    """Return the first transaction of a drop, which ends all requests; `drop_piece` returns the others.

    With few shards it also marks all of them as dropped. Raises InvalidArgument if the keyspace does not exist.
    """
    keyspace = topology.keyspace_documents.get(name)
    if keyspace is None or keyspace.dropped:
        raise InvalidArgument(f"There is no keyspace {name!r}.", detail={"missing": True})
    if keyspace.restoring is not None and keyspace.restoring.phase != "loading":
        raise InvalidArgument(f"A restore is swapping the shards of keyspace {name!r}.", hint="Retry in a moment.")
    builder = MetaTxnBuilder(topology)
    builder.put(f"{KEYSPACES}{name}", msgspec.structs.replace(keyspace, dropped=True, placing=None))
    _mark_dropped(builder, topology.shards.by_keyspace.get(name, {}).values())
    return builder.txn()


def place_default(topology: Topology, profiles: Mapping[str, NodeProfile] | None = None) -> MetaTxn | None:
    """Create the default keyspace once the initial number of nodes has registered. None: nothing to do, or not yet."""
    cluster = topology.cluster
    if cluster is None or DEFAULT_KEYSPACE in topology.keyspace_documents or len(topology.nodes) < cluster.nodes_wanted:
        return None
    if SHARD_ID_COUNTER in topology.counters:  # it was placed once, and dropped since
        return None
    if len(active_nodes(topology)) < cluster.replicas:
        return None
    split_keys = cluster.split_at if cluster.partition == "range" else []
    return _first_piece(
        topology,
        DEFAULT_KEYSPACE,
        cluster.partition,
        cluster.shards,
        split_keys,
        cluster.replicas,
        active_nodes(topology),
        profiles,
    )


def place_piece(topology: Topology, profiles: Mapping[str, NodeProfile] | None = None) -> MetaTxn | None:
    """Place the next shards of an incomplete keyspace; the last piece makes it usable."""
    for keyspace in topology.unfinished_keyspaces.values():
        placing = keyspace.placing
        if placing is None or keyspace.dropped:
            continue
        nodes = [name for name in placing.nodes if desired_state(topology, name) == "active"]
        if len(nodes) < keyspace.replicas:
            nodes = active_nodes(topology)
        if len(nodes) >= keyspace.replicas:
            placing = msgspec.structs.replace(placing, nodes=nodes)
            return _place_some(MetaTxnBuilder(topology), keyspace, placing, profiles)
    return None


def drop_piece(
    topology: Topology, *, is_held: Callable[[int], bool], unreported: Callable[[int], set[str]]
) -> MetaTxn | None:
    """Return the next transaction of a drop.

    `is_held(shard)`: whether a node reports a tablet of a shard. `unreported(revision)`: nodes that may have any
    tablet, since they have not reported yet that they carried out this revision. The document of a shard is deleted
    once no node can have a tablet of it or of its parents.
    """
    for keyspace in topology.unfinished_keyspaces.values():
        if keyspace.dropped:
            builder = MetaTxnBuilder(topology)
            shards = topology.shards.by_keyspace.get(keyspace.name, {}).values()
            _mark_dropped(builder, shards)
            if not builder:
                unheld = (shard for shard in shards if not any(map(is_held, (shard.id, *shard.parents))))
                gone = {f"{SHARDS}{shard.id}": shard for shard in islice(unheld, PUTS_MAX - 2)}
                if gone and unreported(max(map(topology.revision_of, gone))):
                    continue
                for key in gone:
                    builder.delete(key)
                retire(builder, (number for shard in gone.values() for number in (shard.id, *shard.parents)))
                if len(gone) == len(shards):
                    builder.delete(f"{KEYSPACES}{keyspace.name}")
            if builder:
                return builder.txn()
    return None


def awaited_report(topology: Topology) -> tuple[int, list[int]]:
    """Return what `drop_piece` is waiting for: a revision that every node must carry out, and the dropped shards."""
    dropped = [
        number
        for name, keyspace in topology.unfinished_keyspaces.items()
        if keyspace.placing is None
        for number, shard in topology.shards.by_keyspace.get(name, {}).items()
        if shard.dropped
    ]
    return max((topology.revision_of(f"{SHARDS}{number}") for number in dropped), default=0), dropped


def _mark_dropped(builder: MetaTxnBuilder, shards: Iterable[ShardDocument]) -> None:
    """Mark shards as dropped and end their changes; both shards of a merge are marked together."""
    marked: set[int] = set()
    for shard in (shard for shard in shards if not shard.dropped):
        if len(builder) >= PUTS_MAX - 1 or builder.is_full:
            return
        carrier_shards = carriers(builder.topology, shard.id, shard.change.id) if shard.change else [shard]
        for each in carrier_shards:
            if each.id not in marked:
                marked.add(each.id)
                builder.put_shard(msgspec.structs.replace(each, dropped=True, change=None, epoch=each.epoch + 1))
