"""`minimum_size`: the size below which no compaction takes a saved shard, and `expiry_span`, when it shrinks. Pure.

The tables of a run have no common keys. Each of those keys keeps one row: its own, or a newer one, which may be a
delete. Newer rows are in the levels above, and in the dump, which also has the changes that `follow` has stored. At
best, the rows that remain are the smallest of all these. The rows of one table count as equally large.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import zstandard

from shardkv.backup.location.format import SavedShard, SavedTable
from shardkv.backup.restoring.clipped_dump import SLICE_BYTES_MAX
from shardkv.backup.restoring.replay import DELETE
from shardkv.backup.restoring.upload import frames_of

NEVER_MS = 2**62
KEYS_TRACKED = 10_000


class _EqualRows(NamedTuple):
    size_of_each: float
    number: int


class _Columns(msgspec.Struct, array_like=True):
    """The first fields of the engine's `Columns`. An int applies to all rows."""

    keys: list[bytes]
    kinds: int | bytes
    versions: int | bytes
    expiries: int | bytes


class _Slice(msgspec.Struct, array_like=True):
    index: int
    records: bool
    rows: _Columns


def minimum_size(saved: SavedShard, dump: Iterable[bytes], now_ms: int) -> int:
    """`dump`: its chunks. Raises StorageError."""
    tables = saved.layout_tables()
    runs = defaultdict[tuple[int, str], list[SavedTable]](list)
    for level, table in tables:
        if not table.is_clipped:
            runs[level, "" if level else table.file_name].append(table)
    try:
        in_dump = [rows for frame in frames_of(dump) for rows in _rows_of_slice(frame, now_ms)] if runs else []
    except msgspec.MsgspecError, zstandard.ZstdError, struct.error, ValueError, RecursionError:
        return 0  # the node will say what is wrong with it

    def size_of(run: list[SavedTable], level: int) -> int:
        in_tables = [rows for at, table in tables if at <= level for rows in _rows_of_table(table, now_ms)]
        return _size_of_smallest(in_tables + in_dump, sum(table.count for table in run))

    return max((size_of(run, level) for (level, _), run in runs.items()), default=0)


def _size_of_smallest(candidates: list[_EqualRows], keys: int) -> int:
    size = 0.0
    for rows in sorted(candidates):
        taken = min(keys, rows.number)
        size += taken * rows.size_of_each
        keys -= taken
    return round(size)


def _rows_of_table(table: SavedTable, now_ms: int) -> Iterator[_EqualRows]:
    """Deletes and expired rows leave nothing. Expired ones may be nearly all of the table's bytes."""
    has_expired = table.expiring and table.first_expiry <= now_ms
    gone = table.count if has_expired else table.tombstones
    yield _EqualRows(0, gone)
    yield _EqualRows(table.size / max(1, table.count), table.count - gone)


def has_live_key(saved: SavedShard, dump: Iterable[bytes], prefix: bytes, now_ms: int) -> bool | None:
    """Return whether a shard has a key with a prefix. None: that depends on its tables. Raises StorageError."""
    newest: dict[bytes, tuple[int, bool]] = {}
    try:
        for each in map(_decode_slice, frames_of(dump)):
            rows, count = each.rows, len(each.rows.keys)
            kinds = [rows.kinds] * count if isinstance(rows.kinds, int) else rows.kinds
            columns = rows.keys, kinds, _numbers(rows.versions, count), _numbers(rows.expiries, count)
            for key, kind, version, expiry_ms in () if each.records else zip(*columns, strict=True):
                if key in newest or (len(newest) < KEYS_TRACKED and key.startswith(prefix)):
                    row = version, kind != DELETE and not 0 < expiry_ms <= now_ms
                    newest[key] = row if version >= newest.get(key, row)[0] else newest[key]
    except msgspec.MsgspecError, zstandard.ZstdError, struct.error, ValueError, RecursionError:
        return None  # the node will say what is wrong with it
    if any(is_live for _, is_live in newest.values()):
        return True
    return None if saved.tables or len(newest) == KEYS_TRACKED else False


def _numbers(column: int | bytes, count: int) -> Sequence[int]:
    return [column] * count if isinstance(column, int) else struct.unpack(f"<{count}Q", column)


def expiry_span(saved: SavedShard, dump: Iterable[bytes]) -> tuple[int, int]:
    """Return bounds of the expiries in a shard that a node has accepted. (0, 0): it has none. Raises StorageError."""
    times = []
    for _, table in saved.layout_tables():
        if table.expiring:  # early releases have not recorded the times
            times += [table.first_expiry or 1, table.last_expiry or NEVER_MS]
    for each in map(_decode_slice, frames_of(dump)):
        expiries = each.rows.expiries
        found = [expiries] if isinstance(expiries, int) else struct.unpack(f"<{len(expiries) // 8}Q", expiries)
        if not each.records and any(found):  # the records of write ids expire too
            times += [min(filter(None, found)), max(found)]
    return (min(times), max(times)) if times else (0, 0)


def _decode_slice(frame: bytes) -> _Slice:
    if not 0 <= zstandard.frame_content_size(frame) <= SLICE_BYTES_MAX:
        raise ValueError("the size of a slice is invalid")
    return msgspec.msgpack.decode(zstandard.decompress(frame), type=_Slice)


def _rows_of_slice(frame: bytes, now_ms: int) -> Iterator[_EqualRows]:
    rows = _decode_slice(frame).rows
    count = len(rows.keys)
    kinds = [rows.kinds] * count if isinstance(rows.kinds, int) else rows.kinds
    expiries = _numbers(rows.expiries, count)
    gone = sum(kind == DELETE or 0 < expiry_ms <= now_ms for kind, expiry_ms in zip(kinds, expiries, strict=True))
    yield _EqualRows(0, gone)
    yield _EqualRows(len(frame) / max(1, count), count - gone)
