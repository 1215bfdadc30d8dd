"""The remedy for replicas that share a zone or a host. A rebalance only separates them where a node has room."""

from collections import Counter
from collections.abc import Sequence

from shardkv.control.planning.disks import LOW, Disks
from shardkv.control.planning.spread import Spread
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import Advice, Step, advice
lazy from shardkv.control.state.cluster_state import ClusterState


def how_to_separate(cluster: ClusterState, crowded: Sequence[ShardDocument]) -> Advice:
    """Return the next step for shards whose copies could be spread better."""
    spread = Spread(cluster.profiles, cluster.available_nodes())
    stored = Counter[str]()
    for shard in cluster.topology.shards.values():
        stored.update(dict.fromkeys(shard.holders, cluster.disk_bytes_of(shard)))
    disks = Disks(cluster.profiles, spread.nodes, stored, arriving={})
    full: set[str] = set()
    for shard in crowded:
        targets = _better_nodes(spread, shard.holders)
        if any(disks.takes(name, cluster.disk_bytes_of(shard), LOW) for name in targets):
            return advice(Step("rebalance"), " to separate them.")
        full.update(targets)
    if not full:
        return advice(Step("rebalance"), " to separate them.")
    free_disk = Step("free_disk", sorted(full), then=Step("rebalance"))
    return advice("The nodes that could separate them have too little room. ", free_disk, ".")


def _better_nodes(spread: Spread, holders: list[str]) -> set[str]:
    """The nodes on which one of the copies would share its zone or host with fewer others."""
    better: set[str] = set()
    for source in holders:
        beside = [name for name in holders if name != source]
        sharing = spread.sharing(source, beside)
        better.update(name for name in spread.nodes if name not in holders and spread.sharing(name, beside) < sharing)
    return better
