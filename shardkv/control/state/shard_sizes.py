"""The sizes at which shards are split and merged now. `shardkv.sizing` has the reasons."""

from collections import Counter
from typing import NamedTuple

from shardkv.control.state.cluster_state import ClusterState
from shardkv.sizing import grown_merge_size, split_size


class ShardSizes(NamedTuple):
    """Limits on the size of shards, before compression."""

    split_bytes: int
    """Of one shard."""
    merge_bytes: int
    """Of two neighbors together."""


def shard_sizes(cluster: ClusterState) -> ShardSizes:
    """Return the limits under the settings of the cluster."""
    settings = cluster.settings
    split_bytes = grown_split_bytes(cluster, settings.split_node_parts or 0)
    merge_bytes = min(settings.merge_bytes, split_bytes // 4)
    if split_bytes > settings.split_bytes and not settings.merge_bytes_fixed:
        merge_bytes = grown_merge_size(split_bytes)
    return ShardSizes(split_bytes, merge_bytes)


def grown_split_bytes(cluster: ClusterState, node_parts: int) -> int:
    """Return the size at which shards would be split with this value of `split_node_parts`."""
    split_bytes = cluster.settings.split_bytes
    if not node_parts:
        return split_bytes
    # The last known sizes, so that a node that is down does not make the shards of the others look too large.
    sizes = cluster.last_measured or {
        shard: report for last in cluster.last_reports.values() for shard, report in last.shards.items()
    }
    if sum(report.bytes for report in sizes.values()) <= split_bytes * node_parts:  # spares small clusters the rest
        return split_bytes
    node_bytes = Counter[str]()
    for shard in cluster.topology.shards.values():
        if shard.id in sizes and not shard.dropped:
            for name in shard.holders:
                node_bytes[name] += sizes[shard.id].bytes
    # The largest node instead of the mean, which would fall as soon as a new node has its first shard.
    return split_size(split_bytes, max(node_bytes.values(), default=0), node_parts)


def are_sizes_awaited(cluster: ClusterState) -> bool:
    """Whether a new controller still expects the first report of a node, and so may underestimate the limits."""
    node_parts = cluster.settings.split_node_parts
    if not node_parts or len(cluster.topology.shards) <= node_parts:  # then one more split does no harm
        return False
    return any(last.report is None and not cluster.is_unreachable(name) for name, last in cluster.last_reports.items())
