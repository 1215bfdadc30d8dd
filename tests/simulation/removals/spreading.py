"""The rules by which range keyspaces spread, each as the arguments of a `Removal`."""

from shardkv.base import sizing
from shardkv.control.balance.balancer import Balancer
from shardkv.control.state import large_shards
from shardkv_node.shard_changes.shard_reporter import ShardReporter

TAGS = "keyspace_spreads_through_faults_and_keeps_its_tags_whole"
ASCENDING, DESCENDING = "ascending_keys_continue_on_another_node", "descending_keys_continue_on_another_node"

SPREADING_REMOVALS = {
    "early-split": (
        TAGS,
        "stays on one node",
        (sizing.range_split_size, "min(split_bytes, max(RANGE_SPLIT_BYTES_MIN, wanted))", "split_bytes"),
    ),
    "whole-tags": (TAGS, "A tag was cut", (large_shards.split_place, "tag_range(report.middle)", "None")),
    "live-sizes": (
        "overwritten_keyspace_is_never_split",
        "Dead rows have caused a split",
        (ShardReporter._measure_size, "rows.size()", "size.data_bytes, 0"),
    ),
    "tail-split": (
        ASCENDING,
        "No shard was split at its end",
        (large_shards.split_place, "not is_other_half", "False"),
    ),
    "tail-move": (ASCENDING, "No tail has moved", (Balancer._tail_moves, "if not due or ", "if True or ")),
    "tail-below": (DESCENDING, "No tail has moved", (large_shards.tail_half, "min(job.done)", "max(job.done)")),
}
