"""Names the hash keyspaces that have too few shards to use all nodes. Pure.

A small keyspace does not need all nodes, and would merge its new shards again. So it gets only a note.
"""

from collections.abc import Iterator

from shardkv.base.sizing import FIRST_SHARDS
from shardkv.base.units import counted
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.keyspaces import active_nodes
from shardkv.control.status.zone_status import shown_names
from shardkv.topology.remedies import Advice, Step

SHARDS_PER_NODE = 2
"""With fewer, some nodes are the primary of twice as many shards as others, or of none."""


def shard_count_advice(cluster: ClusterState) -> Iterator[Advice]:
    nodes = len(active_nodes(cluster.topology))
    for name in _short_of_shards(cluster, nodes):
        shards = [shard.id for shard in cluster.topology.keyspaces[name].shards]
        largest = max(shards, key=cluster.bytes_of)
        if len(shards) < nodes and cluster.bytes_of(largest) > cluster.settings.merge_bytes:
            yield Advice(
                f"Keyspace {name} has {counted(len(shards), 'shard')}, so not all {nodes} nodes can serve it. Split "
                f"its largest shards, starting with `shardkv shard split {largest}`, and then {Step('rebalance')}."
            )


def shard_count_notes(cluster: ClusterState) -> Iterator[str]:
    nodes = len(active_nodes(cluster.topology))
    if names := _short_of_shards(cluster, nodes):
        wanted = SHARDS_PER_NODE * nodes
        yield (
            f"To load {nodes} nodes evenly, a keyspace needs {wanted} shards. These have fewer: {shown_names(names)}. "
            f"Create busy keyspaces with `--shards {wanted}`, or split their shards with `shardkv shard split ID`."
        )


def _short_of_shards(cluster: ClusterState, nodes: int) -> list[str]:
    """The load of a range keyspace depends on its keys, not on the number of its shards."""
    wanted = SHARDS_PER_NODE * nodes
    if wanted <= FIRST_SHARDS["hash"]:  # where the default is enough, a lower number was a choice
        return []
    views = cluster.topology.keyspaces
    return sorted(name for name, view in views.items() if view.partition == "hash" and len(view.shards) < wanted)
