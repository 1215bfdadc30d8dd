"""Counts the keys of a small range shard roughly, and finds the bounds for its first splits.

It takes a sample of the memtables and tables. A scan would make every later write sort its keys.
Invariant: a bound cuts no group of key_groups.py, and is a prefix of a stored key. So it is never in the end of a log,
where no key can be stored (T52).
"""

from collections.abc import Iterator
from functools import cache
from itertools import accumulate
from typing import NamedTuple

from shardkv.base import sizing
from shardkv.control.shards.node_report import PartBounds
from shardkv.wire.spans import separator
from shardkv_node.engine.rows.columns import DELETE
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.shard_changes.key_groups import group_of, table_of

SAMPLED_KEYS = 384
"""Of each memtable and table."""
READ_BLOCKS_MAX = 32
"""The rows of a table with up to this many blocks are read. Of a larger one, the last keys of the blocks are enough."""
READ_ROW_BYTES_MAX = 4096
"""Larger rows nearly have a block each."""
CANDIDATES_MAX = 16
"""Keys that are looked up for each bound, since those of the sample may have been deleted."""

_Point = tuple[bytes, float]
"""A key, and the number of keys that it stands for."""


class Census(NamedTuple):
    """These fields of a `ShardReport`."""

    keys: int = 0
    part_bounds: PartBounds | None = None


def take_census(tablet: Tablet, last_version: int) -> Census:
    """Return the census of a range shard. `last_version`: the newest one of the store. Raises StorageError."""
    points = [*_unflushed_points(tablet), *(point for table in tablet.tables() for point in _table_points(table))]
    total = sum(count for _, count in points)
    if total < 2 * sizing.PART_KEYS:
        return Census(round(total))
    exists = cache(lambda key: tablet.get(key) is not None)
    counts: dict[bytes, float] = {}
    members: dict[bytes, bytes] = {}
    for key, count in points:
        group = table_of(key, exists) or group_of(key, last_version)
        counts[group] = counts.get(group, 0) + count
        members.setdefault(group, key)
    groups = sorted(counts)
    below = enumerate(accumulate(map(counts.__getitem__, groups)), 1)
    cuts = {at: count for at, count in below if min(count, total - count) >= sizing.PART_KEYS}

    def bound_near(share: float) -> bytes | None:
        nearest = sorted(cuts, key=lambda at: abs(cuts[at] - share * total))[:CANDIDATES_MAX]
        return next((separator(groups[at - 1], groups[at]) for at in nearest if exists(members[groups[at]])), None)

    third, half = bound_near(1 / 3), bound_near(1 / 2)
    return Census(round(total), None if half is None else (third or half, half))


def _unflushed_points(tablet: Tablet) -> Iterator[_Point]:
    for memtable in reversed(tablet.memtables()):
        rows = memtable.sample(SAMPLED_KEYS)
        yield from ((key, len(memtable) / len(rows)) for key, _ in rows if memtable.get_put(key) is not None)


def _table_points(table: SSTable | ClippedTable) -> list[_Point]:
    whole, meta = table.table if isinstance(table, ClippedTable) else table, table.meta
    start, stop = (meta.start, meta.high) if meta.clipped else (b"", None)
    stops, first = table.partition_stops()
    blocks = [block for number in range(first, first + len(stops)) for block in whole.block_points(number)]
    keys = [key for key, _ in blocks if start <= key and (stop is None or key < stop)]
    if len(keys) > READ_BLOCKS_MAX or meta.raw_bytes > READ_ROW_BYTES_MAX * meta.count:
        share = sum(size for _, size in table.points()) / whole.partitions_bytes
        count = meta.count * share * len(keys) / max(1, len(blocks))
    else:
        chunks = table.chunks(b"", None)
        keys = [key for rows in chunks for at, key in enumerate(rows.keys) if rows.kind(at) != DELETE]
        count = len(keys)
    sample = keys[:: 1 + len(keys) // SAMPLED_KEYS]
    return [(key, count / len(sample)) for key in sample]
