"""Lets range keyspaces of some kilobytes spread as those of many megabytes do."""

from shardkv.base import sizing
from shardkv_node.shard_changes import shard_reporter
from tests.simulation.workloads import balance
from tests.simulation.world.tiny_limits import replace_constant

SPLIT_BYTES = 12_000
SETTINGS = balance.SETTINGS | {"split_node_parts": sizing.SPLIT_NODE_PARTS}


def spread_few_keys():
    sizing.SPREAD_KEYS, sizing.PART_KEYS = 40, 4


def split_for_load():
    """Return the settings under which a few dozen calls per second split a shard."""
    balance.count_load()
    return {"split_busy_ms": 2000}


def split_early(split_bytes=SPLIT_BYTES):
    replace_constant("RANGE_SPLIT_BYTES_MIN", sizing.RANGE_SPLIT_BYTES_MIN, split_bytes)
    replace_constant("SHARED_BYTES_MIN", sizing.SHARED_BYTES_MIN, split_bytes // 2)
    shard_reporter.MIDDLE_KEY_SHARD_BYTES_MIN = split_bytes // 2
