"""The body of a data block, format 2: a row can be found and cut out without decoding the others.

    body  = msgpack [rows, kinds, versions, expiries]
    rows  = [key, value, key, value ...], keys ascending, always with a 4-byte length: so the first row starts at byte 6
    kinds, versions, expiries = columns, as in `Columns`
    width = bytes of each row, if all are puts without an expiry and of equal size; else 0. In the partition block

parsed_rows.py reads a body. It needs no `width`, which is written because it is part of the format.

In format 1 a body is encoded `Columns`: [keys, kinds, versions, expiries, values]. The first byte tells the formats
apart.
"""

import struct
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from operator import add

import msgspec

from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT, Columns, collapse, concat
from shardkv_node.engine.tables.parsed_rows import decode_bodies

START = b"\x94\xdd"
"""First bytes of a body. No block of format 1 starts like this."""
START_1 = b"\x95"
"""First byte of a data body of format 1."""
BLOCK_ROWS = 8
"""Minimum number of rows of a data block, because opening a block costs a scan as much as decoding several rows."""
LARGE_BLOCKS = 2
"""A block has fewer rows if it would otherwise exceed `block_bytes` times this: a get decompresses the whole block."""
_pack_count = struct.Struct(">I").pack
_encode = msgspec.msgpack.Encoder().encode
_decode_1 = msgspec.msgpack.Decoder(Columns).decode


class EncodedRows:
    """Rows that are encoded at once and then cut into bodies. Requires: at least one row."""

    __slots__ = ("_columns", "_data", "_ends", "_key_sizes", "_value_sizes", "_width", "keys")

    def __init__(self, columns: Columns) -> None:
        keys, values = columns.keys, columns.values
        rows = [b""] * (2 * len(keys))
        rows[::2], rows[1::2] = keys, values
        self.keys = keys
        self._columns = columns
        self._data = _encode(rows)[_array_header_bytes(len(rows)) :]
        self._key_sizes = list(map(len, keys))
        self._value_sizes = list(map(len, values))
        self._width = self._width_of(0, len(keys))
        """Width of the rows if all are of equal size, else 0."""
        self._ends: Sequence[int]
        """The end offset of each row in the encoded rows."""
        if self._width:
            self._ends = range(self._width, len(self._data) + 1, self._width)
        else:
            sizes = map(add, _packed_sizes(self._key_sizes), _packed_sizes(self._value_sizes), strict=False)
            self._ends = list(accumulate(sizes))

    def raw_bytes(self, rows: int) -> int:
        """Return the size of the keys and values of the first `rows` rows."""
        return sum(self._key_sizes[:rows]) + sum(self._value_sizes[:rows])

    def full_blocks(self, block_bytes: int, large_bytes: int = sys.maxsize) -> list[int]:
        """Return where to cut the rows into blocks of at least this size and BLOCK_ROWS rows: the end of each. The rest
        does not fill one. A value of `large_bytes` or more gets a block to itself."""
        ends = self._ends
        if self._width:
            rows = -(-block_bytes // self._width)
            if rows < BLOCK_ROWS:
                rows = max(rows, min(LARGE_BLOCKS * block_bytes // self._width, BLOCK_ROWS))
            return list(range(rows, len(ends) + 1, rows))
        cuts, low, taken = [], 0, 0
        has_large = max(self._value_sizes) >= large_bytes
        while ends[-1] - taken >= block_bytes:
            high = bisect_left(ends, taken + block_bytes, low) + 1
            if high - low < BLOCK_ROWS:
                fitting = bisect_right(ends, taken + LARGE_BLOCKS * block_bytes, low)
                if fitting == len(ends) < low + BLOCK_ROWS:
                    break  # the next rows may fit too
                high = max(high, min(fitting, low + BLOCK_ROWS))
            if has_large and high - low > 1 and self._value_sizes[high - 1] >= large_bytes:
                high -= 1  # it fills a block, so it can only be the last row
            cuts.append(high)
            low, taken = high, ends[high - 1]
        return cuts

    def body(self, low: int, high: int) -> tuple[bytes, int]:
        """Return (body, width) of a block with the rows [low, high)."""
        columns, ends, width = self._columns, self._ends, 0
        kinds, versions, expiries = columns.kinds, columns.versions, columns.expiries
        if type(kinds) is bytes:
            kinds = collapse(kinds[low:high], 1)
        if type(versions) is bytes:
            versions = collapse(versions[8 * low : 8 * high], 8)
        if type(expiries) is bytes:
            expiries = collapse(expiries[8 * low : 8 * high], 8)
        if kinds == PUT and expiries == NO_EXPIRY:
            width = self._width or self._width_of(low, high)
        rows = self._data[ends[low - 1] if low else 0 : ends[high - 1]]
        return START + _pack_count(2 * (high - low)) + rows + _encode((kinds, versions, expiries))[1:], width

    def _width_of(self, low: int, high: int) -> int:
        """Return the encoded size of these rows if all are of equal size, else 0."""
        keys, values = self._key_sizes[low:high], self._value_sizes[low:high]
        if keys.count(keys[0]) < len(keys) or values.count(values[0]) < len(values):
            return 0
        return sum(_packed_sizes([keys[0], values[0]]))


def decode_rows(bodies: list[bytes], start: bytes = b"", rows_max: int = sys.maxsize) -> Columns:
    """Decode the bodies of consecutive data blocks of a table, which may have either format.

    The caller needs only the first `rows_max` rows from the key `start` on. The others may be left out.
    Raises `ValueError` if they are not data bodies, or if their columns differ in length.
    """
    if bodies[0][:1] != START_1:
        return decode_bodies(bodies, start, rows_max)
    columns = concat(list(map(_decode_1, bodies)))
    problem = columns.check() if columns.keys else "no rows"
    if problem is not None:
        raise ValueError(problem)
    return columns


def _packed_sizes(sizes: list[int]) -> list[int]:
    """Return the sizes of byte strings of these lengths in msgpack."""
    return [size + (2 if size < 256 else 3 if size < 1 << 16 else 5) for size in sizes]


def _array_header_bytes(count: int) -> int:
    return 1 if count < 16 else 3 if count < 1 << 16 else 5
