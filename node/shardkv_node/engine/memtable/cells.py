"""The rows of a memtable and of the row cache, and the result of a lookup.

A row is one packed `bytes` cell, which the garbage collector does not need to traverse:

    cell = kind:u8 version:u64 big-endian [expiry_ms:u64 big-endian, only in PUT_EXPIRING] value
"""

import struct
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, repeat
from operator import itemgetter

from shardkv_node.engine.rows.columns import (
    DELETE,
    NO_EXPIRY,
    PUT,
    PUT_EXPIRING,
    Columns,
    expand_kinds,
    expand_u64,
    pack_u64,
)
from shardkv_node.engine.rows.source import Span

CELL_HEADER_BYTES = 9
EXPIRING_HEADER_BYTES = 17
LARGE_VALUE_BYTES = 64 * 1024
"""`Store.get_rows` returns a larger value as a memoryview. For a smaller one, a copy is faster."""

_PUT_STAMP = PUT << 64
_pack_version = struct.Struct(">Q").pack
_unpack_header = struct.Struct(">BQ").unpack_from
_kind_of = itemgetter(0)
_version_of = itemgetter(slice(8, 0, -1))  # little-endian, as in `Columns`
_value_of = itemgetter(slice(CELL_HEADER_BYTES, None))


def cell_version(cell: bytes) -> int:
    return int.from_bytes(cell[1:9], "big")


def cell_expiry(cell: bytes) -> int:
    """Return the expiry of the cell in ms since 1970, or NO_EXPIRY."""
    return int.from_bytes(cell[9:17], "big") if cell[0] == PUT_EXPIRING else NO_EXPIRY


def cell_value(cell: bytes, clock: Callable[[], int]) -> bytes | None:
    """Return the value, or None if the key is deleted or expired. `clock` is called only if there is an expiry."""
    kind = cell[0]
    if kind == PUT:
        return cell[CELL_HEADER_BYTES:]
    if kind == PUT_EXPIRING and int.from_bytes(cell[9:17], "big") > clock():
        return cell[EXPIRING_HEADER_BYTES:]
    return None


def cell_row(cell: bytes, clock: Callable[[], int]) -> tuple[bytes, int, int] | None:
    """Return (value, version, expiry) of a cell, under the same conditions as `cell_value`."""
    kind, version = _unpack_header(cell)
    if kind == PUT:
        return cell[CELL_HEADER_BYTES:], version, NO_EXPIRY
    if kind == PUT_EXPIRING and (expiry := int.from_bytes(cell[9:17], "big")) > clock():
        return cell[EXPIRING_HEADER_BYTES:], version, expiry
    return None


def cell_value_bytes(cell: bytes) -> int:
    return len(cell) - (EXPIRING_HEADER_BYTES if cell[0] == PUT_EXPIRING else CELL_HEADER_BYTES)


def put_cell(version: int, value: bytes) -> bytes:
    """Return the cell of a put that never expires."""
    return (_PUT_STAMP | version).to_bytes(CELL_HEADER_BYTES, "big") + value


def pack_cells(
    kinds: int | bytes, versions: int | bytes, expiries: int | bytes, values: Sequence[bytes]
) -> list[bytes]:
    """Return the cells of rows, one per value. The inverse of `unpack_cells`."""
    n = len(values)
    if isinstance(kinds, int) and isinstance(expiries, int):
        end = expiries.to_bytes(8, "big") if kinds == PUT_EXPIRING else b""
        if isinstance(versions, int):
            header = (kinds << 64 | versions).to_bytes(CELL_HEADER_BYTES, "big") + end
            return [header + value for value in values]
        kind, packed = repeat(bytes((kinds,))), map(_pack_version, expand_u64(versions, n))
        columns = (kind, packed, repeat(end), values) if end else (kind, packed, values)
        return list(map(b"".join, zip(*columns, strict=False)))
    rows = zip(expand_kinds(kinds, n), expand_u64(versions, n), expand_u64(expiries, n), values, strict=True)
    return [
        (kind << 64 | version).to_bytes(CELL_HEADER_BYTES, "big")
        + (expiry.to_bytes(8, "big") if kind == PUT_EXPIRING else b"")
        + value
        for kind, version, expiry, value in rows
    ]


def unpack_cells(keys: list[bytes], cells: list[bytes]) -> Columns:
    """Return the rows of these cells as columns, in the order of `keys`."""
    kinds, n = bytes(map(_kind_of, cells)), len(cells)
    versions = b"".join(map(_version_of, cells))
    if PUT_EXPIRING not in kinds:
        values = [b""] * n if kinds.count(DELETE) == n else list(map(_value_of, cells))
        return Columns(keys, kinds[0] if kinds.count(kinds[0]) == n else kinds, versions, NO_EXPIRY, values)
    expiring = [kind == PUT_EXPIRING for kind in kinds]
    values = [
        cell[EXPIRING_HEADER_BYTES if has_expiry else CELL_HEADER_BYTES :]
        for cell, has_expiry in zip(cells, expiring, strict=True)
    ]
    expiries = [
        int.from_bytes(cell[9:17], "big") if has_expiry else NO_EXPIRY
        for cell, has_expiry in zip(cells, expiring, strict=True)
    ]
    return Columns(keys, kinds[0] if kinds.count(kinds[0]) == n else kinds, versions, pack_u64(expiries), values)


def span_of(keys: list[bytes], cells: list[bytes], end: bytes | None, *, reverse: bool, bytes_max: int) -> Span:
    """Return the rows of these cells, up to the one that exceeds `bytes_max`. `end`: the end of all of them."""
    if not keys:
        return [], end
    if sum(map(len, cells)) > bytes_max:
        sizes = accumulate(map(len, reversed(cells) if reverse else cells))
        count = 1 + bisect_right(list(sizes), bytes_max)
        if count < len(keys):
            first, last = (len(keys) - count, len(keys)) if reverse else (0, count)
            end = keys[first if reverse else last]
            keys, cells = keys[first:last], cells[first:last]
    return [(unpack_cells(keys, cells), 0, len(keys))], end
