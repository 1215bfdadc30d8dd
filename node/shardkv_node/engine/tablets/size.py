"""Size and middle key of a tablet, computed from its memtables and the indexes of its tables, without reading rows.

A table's index has the last key and size of each partition, and each partition has those of its data blocks. A
partition that is entirely on one side of a key is counted from the index in memory. Only for a partition that contains
the key, at most one per table, is the partition block read, which the cache may have.

Accuracy: a data block that contains the key counts for one side. So sizes are off by at most one data block
(`Options.block_bytes` before compression, or one large row) for each table that is cut. Rows and raw bytes of such a
table are estimated in proportion to its stored bytes. Dead rows count too; live_rows.py leaves them out.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

import msgspec

from shardkv.topology.tokens import tag_range
from shardkv.wire.spans import separator
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES
from shardkv_node.engine.memtable.memtable import KEY_OVERHEAD_BYTES
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tablets.dead_rows import choose
from shardkv_node.engine.tablets.tablet import Tablet

SAMPLED_ROWS = 128
"""Rows of a memtable that stand for all of it in the search for the middle."""
END_SHARE = 1 / 8
"""Share of the bytes that counts as an end of a tablet."""
NEWEST_ROWS = 2048
"""The most rows that are checked for being there."""
TAG_DETOUR_SHARE = 1 / 16
"""The middle moves by up to this share of the bytes to get out of a `{tag}`. A split there would show the tag."""
CUT_OFF_SHARE = 1 / 8
"""Share of the bytes in the files of a tablet that must be cut off for a merge to be worth its cost."""


class TabletSize(msgspec.Struct, frozen=True):
    """Estimated sizes. They are exact for unclipped tables and memtables."""

    rows: int
    """Number of rows in tables and memtables, including deletes."""
    raw_bytes: int
    """Size of keys and values in tables, before compression."""
    stored_bytes: int
    """Stored size of this tablet's rows. Files that are shared after a split are larger."""
    memtable_bytes: int
    """Memory of the rows that are not in tables yet."""
    memtable_rows: int = 0

    @property
    def data_bytes(self) -> int:
        """Size of keys and values before compression, including those that were overwritten in memory."""
        overhead = self.memtable_rows * (KEY_OVERHEAD_BYTES + CELL_HEADER_BYTES)
        return self.raw_bytes + max(0, self.memtable_bytes - overhead)

    @property
    def disk_bytes(self) -> int:
        """Size on disk once everything is flushed. It assumes that the rows in memtables do not compress."""
        return self.stored_bytes + self.data_bytes - self.raw_bytes


def size_of(tablet: Tablet) -> TabletSize:
    """Return the size of the tablet: tables and memtables."""
    rows = memtable_rows = sum(map(len, tablet.memtables()))
    raw_bytes = stored_bytes = 0.0
    others = list(tablet.level0)
    for run in tablet.sorted_levels:
        rows += run.rows
        raw_bytes += run.raw_bytes
        stored_bytes += run.size_bytes
        others += run.clipped
    for table in others:
        share = _share(table)
        rows += round(table.meta.count * share)
        raw_bytes += table.meta.raw_bytes * share
        stored_bytes += table.meta.size * share
    memtable_bytes = sum(memtable.resident_bytes for memtable in tablet.memtables())
    return TabletSize(rows, round(raw_bytes), round(stored_bytes), memtable_bytes, memtable_rows)


def raw_bytes_of(table: SSTable | ClippedTable) -> float:
    """Return the size of the keys and values inside a table's clip, before compression."""
    return table.meta.raw_bytes * _share(table)


def block_at(table: SSTable | ClippedTable, position: float) -> tuple[bytes, bytes, float, float]:
    """Return the block at this share of a table's clip: bounds of its first and last key, its probable size before
    compression, and the position within it."""
    parts = _parts(table)
    number, position = choose([round(part.size) for part in parts], position)
    last_keys, sizes, scale = parts[number].block_columns()
    block, position = choose(sizes, position)
    after = last_keys[block - 1] if block else parts[number].after
    return after + b"\0", last_keys[block], sizes[block] * scale * table.meta.raw_bytes / table.meta.size, position


def has_much_cut_off(tablet: Tablet) -> bool:
    """Return whether to merge the tablet for what its clips leave out. Until then, a cut file keeps its size."""
    file_bytes = sum({table.meta.file_name: table.meta.size for table in tablet.tables()}.values())
    return file_bytes - size_of(tablet).stored_bytes > file_bytes * CUT_OFF_SHARE


def newest_keys(tablet: Tablet, count: int) -> list[bytes]:
    """Return up to `count` of the keys in memory that were added last, the newest first."""
    return [key for memtable in reversed(tablet.memtables()) for key in memtable.newest_keys(count)][:count]


def grows_at_one_end(tablet: Tablet, middle: bytes) -> bool:
    """Return whether the newest keys are all near one end of the tablet, as ascending or descending keys are."""
    keys = newest_keys(tablet, min(NEWEST_ROWS, 1 + int(size_of(tablet).rows * END_SHARE / 4)))
    if keys and max(keys) < middle:
        return max(keys) < (middle_of(tablet, END_SHARE) or middle)
    return bool(keys) and min(keys) >= middle and min(keys) >= (middle_of(tablet, 1 - END_SHARE) or middle)


def grows_evenly(tablet: Tablet, middle: bytes) -> bool:
    """Return whether each side of the middle has more than a quarter of the newest keys."""
    keys = newest_keys(tablet, SAMPLED_ROWS)
    return len(keys) / 4 < sum(map(middle.__gt__, keys)) < len(keys) * 3 / 4


def tail_bound(keys: Sequence[bytes], middle: bytes) -> bytes | None:
    """Return a shortest bound that cuts off the outermost of the newest keys, with its tag unless all have that.

    None if there is only one key.
    """
    groups = {tag[0] if (tag := tag_range(key)) else key for key in keys}
    ordered = sorted(groups if len(groups) > 1 else set(keys))
    if len(ordered) < 2:
        return None
    return separator(*ordered[:2]) if ordered[-1] < middle else separator(*ordered[-2:])


def has_expiry(tablet: Tablet, key: bytes) -> bool:
    """Return whether a key has a row in memory that expires."""
    return any((cell := memtable.get(key)) and cell[0] == PUT_EXPIRING for memtable in tablet.memtables())


def middle_of(tablet: Tablet, share: float = 1 / 2) -> bytes | None:
    """Return a shortest bound with about half of the bytes below it, or another share. None if no key divides them."""
    parts = _parts_around_middle(tablet.tables(), _unflushed_parts(tablet), share)
    total = sum(part.size for part in parts)
    half = total * share
    low, high = _bracket(parts, half)
    taken = sum(part.size for part in parts if part.last_key < low)
    # Only partitions around the middle are counted by block.
    points = sorted(point for part in parts if part.is_near(low, high) for point in part.blocks())
    best: tuple[float, bytes] | None = None
    keys = sorted({*(key for key, _ in points), *(key for part in parts for key in (part.after, part.last_key))})
    stops = {part.stop for part in parts}
    misses = [abs(taken + size - half) for size in accumulate(size for _, size in points)]
    for at in sorted(range(len(points)), key=misses.__getitem__):
        if best is not None and misses[at] >= best[0]:
            break
        if (key := points[at][0]) < keys[-1]:
            bound = separator(key, keys[bisect_right(keys, key)])
            error = misses[at] + (total * TAG_DETOUR_SHARE if tag_range(bound) else 0)
            if bound not in stops and (best is None or error < best[0]):  # the shard may end at a stop
                best = (error, bound)
    return None if best is None else best[1]


@dataclass(slots=True)
class _Part:
    """The part of a partition inside the clip: keys in (`after`, `last_key`]."""

    table: SSTable | None
    """None: the part is a sampled row of a memtable."""
    number: int | None
    """None: the part is a whole table without a clip."""
    after: bytes
    last_key: bytes
    size: float
    whole_size: int
    """Size without the clip."""
    start: bytes
    stop: bytes | None

    def is_near(self, low: bytes, high: bytes) -> bool:
        """Return whether it may have keys from `low` to `high`, both inclusive."""
        return self.last_key >= low and self.after <= high

    def blocks(self) -> list[tuple[bytes, float]]:
        """Return (last key, stored bytes) of the blocks that may have rows inside the clip. Sizes include a share of
        the index."""
        if self.table is None:
            return [(self.last_key, self.size)]
        if self.number is None:
            return [point for part in _parts(self.table) for point in part.blocks()]
        last_keys, sizes, scale = self.block_columns()
        return [*zip(last_keys, map(scale.__mul__, sizes), strict=True)]

    def block_columns(self) -> tuple[list[bytes], Sequence[int], float]:
        """Return the last keys and the sizes of a partition's `blocks`, and the factor that adds the index to these."""
        assert self.table is not None and self.number is not None
        partition = self.table.partition(self.number)
        low = bisect_left(partition.last_keys, self.start)
        high = None if self.stop is None else bisect_left(partition.last_keys, self.stop) + 1
        last_keys = partition.last_keys[low:high]
        if self.stop is not None:
            last_keys[-1] = min(last_keys[-1], self.stop)
        return last_keys, partition.sizes[low:high], self.whole_size / sum(partition.sizes)


def _unflushed_parts(tablet: Tablet) -> list[_Part]:
    """Return a sample of the memtables, scaled to the size that they will have in tables."""
    size = size_of(tablet)
    compression = size.stored_bytes / size.raw_bytes if size.raw_bytes else 1.0
    bytes_per_resident = compression * (size.data_bytes - size.raw_bytes) / max(1, size.memtable_bytes)
    parts = []
    for memtable in tablet.memtables():
        rows = memtable.sample(SAMPLED_ROWS)
        scale = bytes_per_resident * memtable.resident_bytes / max(1, sum(row_bytes for _, row_bytes in rows))
        parts += [_Part(None, None, key, key, row_bytes * scale, row_bytes, b"", None) for key, row_bytes in rows]
    return parts


def _parts_around_middle(tables: Iterable[SSTable | ClippedTable], unflushed: list[_Part], share: float) -> list[_Part]:
    """Return the partitions of the tables that may contain the middle, the other tables whole, and `unflushed`."""
    parts = list(unflushed)
    for table in tables:
        if isinstance(table, ClippedTable):
            parts += _parts(table)
        else:
            meta, size = table.meta, table.partitions_bytes
            parts.append(_Part(table, None, _key_before(meta.first_key), meta.last_key, size, size, b"", None))
    low, high = _bracket(parts, sum(part.size for part in parts) * share)
    divided = []
    for part in parts:
        if part.table is not None and part.number is None and part.is_near(low, high):
            divided += _parts(part.table)
        else:
            divided.append(part)
    return divided


def _key_before(key: bytes) -> bytes:
    """Return a key close below this one; the empty key for itself."""
    return key[:-1] + bytes([key[-1] - 1]) if key and key[-1] else key[:-1]


def _parts(table: SSTable | ClippedTable) -> list[_Part]:
    whole, meta = (table.table, table.meta) if isinstance(table, ClippedTable) else (table, table.meta)
    start, stop = (meta.start, meta.high) if meta.clipped else (b"", None)
    parts, after = [], _key_before(meta.first_key)
    for number, (last_key, size) in enumerate(whole.points()):
        if last_key >= start and (stop is None or after < stop):
            part = _Part(whole, number, after, last_key, size, size, start, stop)
            if after < start or (stop is not None and last_key >= stop):
                last_keys, sizes, scale = part.block_columns()
                part.size, part.last_key = sum(sizes) * scale, last_keys[-1]
            parts.append(part)
        after = last_key
    return parts


def _share(table: SSTable | ClippedTable) -> float:
    """Return the share of the table's stored bytes that is inside the clip."""
    if not isinstance(table, ClippedTable):
        return 1.0
    if table.share is None:
        table.share = sum(part.size for part in _parts(table)) / sum(size for _, size in table.table.points())
    return table.share


def _bracket(parts: Sequence[_Part], half: float) -> tuple[bytes, bytes]:
    """Return two keys that enclose the middle: at most half of the bytes are below the first, at least half below the
    second."""
    low, taken = b"", 0.0
    for after, size in sorted((part.after, part.size) for part in parts):
        if taken + size > half:
            low = after
            break
        taken += size
    taken = 0.0
    for last_key, size in sorted((part.last_key, part.size) for part in parts):
        taken += size
        if taken >= half:
            return min(low, last_key), last_key
    return low, low
