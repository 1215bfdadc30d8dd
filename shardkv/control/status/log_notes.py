"""Names what keeps the replication log of a node long."""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.base.units import size_text
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import listed
from shardkv.limits import MIB
from shardkv.topology.documents import ShardDocument

NOTED_BYTES_MIN = 48 * MIB
"""More than the two segments that a node keeps while all replicas are in sync."""


def log_notes(cluster: ClusterState) -> Iterator[str]:
    """Yield a sentence for each node that keeps a long log for replicas that are behind."""
    for name in sorted(filter(cluster.is_up, cluster.topology.nodes)):
        log_bytes = cluster.replication_of(name).log_bytes
        if log_bytes < NOTED_BYTES_MIN:
            continue
        shards_by_holder: dict[str, list[int]] = defaultdict(list)
        for shard in cluster.topology.shards.held_by(name):
            for replica in shard.replicas:
                if not replica.in_sync:
                    shards_by_holder[_holder(cluster, shard, replica.node)].append(shard.id)
        holders = [f"{holder} ({listed(sorted(shards))})" for holder, shards in sorted(shards_by_holder.items())]
        if holders:
            yield f"Node {name} keeps {size_text(log_bytes)} of replication log for {', and for '.join(holders)}."


def _holder(cluster: ClusterState, shard: ShardDocument, learner: str) -> str:
    change = shard.change
    if change is not None and change.target == learner:
        return f"the {'paused ' if change.paused else ''}move to {learner} in job {change.job}"
    return f"the catch-up of {learner}" if cluster.is_up(learner) else f"the return of {learner}"
