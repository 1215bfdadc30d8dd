"""Advice for a cluster that is older than growing shards, once it is large enough to gain from them."""

from collections.abc import Iterator

from shardkv.base.sizing import SPLIT_NODE_PARTS
from shardkv.base.units import size_text
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.shard_sizes import grown_split_bytes
from shardkv.topology.remedies import Advice, Step, advice


def growth_advice(cluster: ClusterState) -> Iterator[Advice]:
    settings = cluster.settings
    if settings.split_node_parts is not None or not settings.auto_split:
        return
    if grown_split_bytes(cluster, SPLIT_NODE_PARTS) > settings.split_bytes:
        yield advice(
            f"Shards are split at {size_text(settings.split_bytes)} however large their node is, since this cluster is "
            "older than the setting split_node_parts. Many shards make writes slower. To let them grow, ",
            (Step("grow_shards"), ". With split_node_parts=0, their size stays fixed."),
        )
