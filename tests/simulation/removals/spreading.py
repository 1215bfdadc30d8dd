"""The rules by which range keyspaces spread, each as the arguments of a `Removal`."""

from shardkv.base import sizing
from shardkv.control.balance import load_split
from shardkv.control.balance.balancer import Balancer
from shardkv.control.state import large_shards
from shardkv.topology.tokens import cuts_tag
from shardkv_node.shard_changes import key_groups
from shardkv_node.shard_changes.shard_reporter import ShardReporter

TAGS = "keyspace_spreads_through_faults_and_keeps_its_tags_whole"
ASCENDING, DESCENDING = "ascending_keys_continue_on_another_node", "descending_keys_continue_on_another_node"
PARTS = "each_node_gets_a_part_and_a_table_and_a_log_stay_whole"
BUSY = "busy_shard_is_shared_through_faults_and_its_queue_stays_whole"

SPREADING_REMOVALS = {
    "whole-table": (PARTS, "orders:' were cut", (key_groups.table_of, "name is not None", "False")),
    "whole-log": (PARTS, "log:' were cut", (key_groups.group_of, "_is_entry(key, last_version)", "False")),
    "busy-tag": (
        BUSY,
        "A tag was cut",
        (key_groups.group_of, "tag_range(key)", "None"),
        (cuts_tag, "tag is not None", "False"),
    ),
    "stored-bound": (
        "missing_keys_in_the_end_of_a_log_are_often_read",
        "The log is blocked",
        (load_split.find_load_split, "call.stored", "call.tokens"),
    ),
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
