"""Why no move can even out the nodes, and what helps. Previews and the status both say it."""

from collections.abc import Mapping, Sequence

from shardkv.base.sizing import SHARED_BYTES_MIN
from shardkv.base.units import size_text
from shardkv.control.planning.layout import Layout, ShardLoad
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.large_shards import split_place
from shardkv.control.state.shard_sizes import SizeLimits, splits_early
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import Step
from shardkv.topology.tokens import tag_range

SMALL_SHARD_PARTS = 32
"""Shards below this part of the mean node are no obstacle. That spares the status of a large cluster a layout."""


def why_uneven(
    cluster: ClusterState, loads: Sequence[ShardLoad], nodes: Sequence[str], profiles: Mapping[str, NodeProfile]
) -> str:
    """Return why the shards of the fullest node are too large to share; empty if not, or with little data."""
    total = sum(load.bytes for load in loads)
    if len(nodes) < 2 or total < cluster.settings.balance_min_bytes:
        return ""
    if max((load.bytes for load in loads), default=0) * len(nodes) * SMALL_SHARD_PARTS < total:
        return ""
    layout = Layout(loads)
    layout.survey(nodes, profiles)
    full, empty = max(nodes, key=layout.fill), min(nodes, key=layout.fill)
    slack = cluster.settings.balance_slack
    # The move of a heavier shard would do little more than swap the roles of the two nodes.
    useful_weight = (layout.fill(full) - layout.fill(empty) - slack / 2) * layout.shares[empty]
    held = [load for load in loads if full in load.holders]
    stuck = [load for load in held if empty not in load.holders and layout.weight(load) >= useful_weight]
    on_both = [load for load in held if empty in load.holders]
    stuck_fill = sum(map(layout.weight, stuck + on_both)) / layout.shares[full]
    is_short = layout.fill(empty) < 1 - slack and stuck_fill > 1
    if not stuck or not (is_short or stuck_fill - layout.fill(empty) > 2 * slack):
        return ""
    largest = max(stuck, key=lambda load: (load.bytes, -load.shard))
    shard = cluster.topology.shards[largest.shard]
    remedy = _remedy(cluster, shard, SizeLimits(cluster, len(nodes)))
    return remedy and (
        f"The nodes are uneven: {full} has {size_text(layout.stored[full])}, and {empty} "
        f"{size_text(layout.stored[empty])}. Only whole shards move, and shard {shard.id} of keyspace {shard.keyspace} "
        f"has {size_text(largest.bytes)}. {remedy}"
    )


def _remedy(cluster: ClusterState, shard: ShardDocument, limits: SizeLimits) -> str:
    """Return why a shard is not split, and what to do; empty if it is about to be."""
    report, settings = cluster.report_of(shard), cluster.settings
    if report is None or shard.change is not None:
        return ""
    is_range, general_bytes = isinstance(shard.start, bytes), limits.general.split_bytes
    by_hand = f"run `shardkv shard split {shard.id}`, and then {Step('rebalance')}"
    if isinstance(report.middle, bytes) and split_place(cluster, shard, general_bytes) is None:
        tag = tag_range(report.middle)
        keys = f"The keys that start with {tag[0].decode(errors='backslashreplace')!r}" if tag else "Its keys"
        return (
            f"{keys} stay together up to {size_text(general_bytes)}, as those of any queue, log or {{tag}} do. "
            f"Divide the data over several of these. To cut this one, {by_hand}."
        )
    if not is_range:
        return (
            "The keys of one {tag}, queue or log never leave their hash shard: if one has most of this data, divide it "
            f"over several. Otherwise {by_hand}."
        )
    if report.bytes < SHARED_BYTES_MIN:
        least = size_text(SHARED_BYTES_MIN)
        return f"Shards below {least} are not split for their size. Wait for more data, or {by_hand}."
    if report.middle is None:
        return "It has too few keys to be split. Divide its large values over more keys."
    if not settings.auto_split:
        return f"The setting auto_split is off. Run `shardkv cluster settings auto_split=true`, or {by_hand}."
    if not splits_early(settings):
        return (
            f"The setting split_bytes fixes the size of shards at {size_text(settings.split_bytes)}. To let it follow "
            f"the data, run `shardkv cluster settings split_node_parts=64`. Or {by_hand}."
        )
    if report.bytes < (least_bytes := limits.shared_bytes(shard.keyspace)):
        return f"It is not split automatically below {size_text(least_bytes)}. Wait for more data, or {by_hand}."
    return "" if report.bytes >= limits.of(shard.keyspace).split_bytes else f"To split it, {Step('rebalance')}."
