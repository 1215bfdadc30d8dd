"""Samples of the rows in a tablet's tables, to estimate how much of their space a merge would free.

The counts of a table cannot tell: a small delete may hide a large value, and one table may mix short and long TTLs.
A sample is the row at some byte of the files, so the share of dead samples estimates the share of dead bytes.
A large value is not read if its table has a head for it (tables/large_rows.py).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import NamedTuple

from shardkv_node.engine.memtable.cells import cell_version
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, concat
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.large_rows import LargeRow
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tablets.tablet import Tablet


class RowSample(NamedTuple):
    """What is known about one stored row."""

    is_dead: bool
    """Whether a merge of the tablet's tables would remove it."""
    is_hidden: bool = False
    """Whether it would only after a flush, because a memtable has a newer row."""
    expiry_ms: int = NO_EXPIRY
    """When it expires, if it is live."""
    read_bytes: int = 0


class _SampledRow(NamedTuple):
    """A row without its value."""

    key: bytes
    kind: int
    version: int
    expiry_ms: int
    read_bytes: int


class BlockTooLarge(Exception):
    """The block of a sample was not read."""


def sample_at(tablet: Tablet, position: float, *, is_shared: Callable[[str], bool], bytes_max: float) -> RowSample:
    """Return the row at this share of the tablet's files, from 0 to below 1. Reads one block, and looks up one key.

    `is_shared`: whether something else uses the file with this name. Requires: there are tables.
    Raises `StorageError`, and `BlockTooLarge` if the block probably has more than `bytes_max` once it is unpacked.
    """
    tables = list(tablet.tables())
    number, position = choose([table.meta.size for table in tables], position)
    table = tables[number]
    row = _row_at(table.table if isinstance(table, ClippedTable) else table, position, bytes_max)
    key, name = row.key, table.meta.file_name
    pieces = [each.meta for each in tables if each.meta.file_name == name]
    if not any(piece.low <= key < piece.high for piece in pieces):
        return RowSample(is_dead=not is_shared(name), read_bytes=row.read_bytes)
    if row.kind == DELETE or NO_EXPIRY != row.expiry_ms <= tablet.clock():
        return RowSample(is_dead=True, read_bytes=row.read_bytes)
    newest = tablet.view.tables.find_head(key)  # a sample is not worth caching
    if isinstance(newest, LargeRow) and newest.version != row.version:
        return RowSample(is_dead=True, read_bytes=row.read_bytes)
    if isinstance(newest, bytes) and cell_version(newest) != row.version:
        return RowSample(is_dead=True, read_bytes=row.read_bytes + len(newest))
    is_hidden = any(memtable.get(key) is not None for memtable in tablet.memtables())
    return RowSample(is_dead=False, is_hidden=is_hidden, expiry_ms=row.expiry_ms, read_bytes=2 * row.read_bytes)


def _row_at(table: SSTable, position: float, bytes_max: float) -> _SampledRow:
    """Return the row at this share of the table."""
    partitions = list(table.points())
    number, position = choose([size for _, size in partitions], position)
    blocks = list(table.block_points(number))
    block, position = choose([size for _, size in blocks], position)
    expansion = table.meta.raw_bytes / table.meta.size
    if blocks[block][1] * expansion > bytes_max:
        raise BlockTooLarge
    before, last_key = blocks[:block] or partitions[:number], blocks[block][0]
    if (head := table.large_row(last_key)) is not None:
        return _SampledRow(last_key, head.kind, head.version, head.expiry_ms, read_bytes=0)
    rows = concat(list(table.chunks(before[-1][0] + b"\0" if before else b"", last_key + b"\0")))
    sizes = [len(key) + len(value) for key, value in zip(rows.keys, rows.values, strict=True)]
    row, _ = choose(sizes, position)
    return _SampledRow(rows.keys[row], rows.kind(row), rows.version(row), rows.expiry(row), sum(sizes))


def choose(sizes: Iterable[int], position: float) -> tuple[int, float]:
    """Return which of these consecutive pieces has this share of their total size, and the share within that piece."""
    edges = [0, *accumulate(sizes)]
    at = position * edges[-1]
    place = min(bisect_right(edges, at), len(edges) - 1) - 1
    return place, (at - edges[place]) / max(1, edges[place + 1] - edges[place])
