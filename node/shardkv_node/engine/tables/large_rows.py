"""Rows with a large value. Each has a data block to itself, and its partition block has a copy of its *head*.

    heads = head*                  in the order of their blocks; the key of each is the last key of its block
    head  = block u16 | kind u16 | value_bytes u32 | version u64 | expiry u64 | start 40 bytes       little-endian

`block` counts from the start of the partition, and `start` is the start of the value. So a read opens such a block only
for the value itself.

Invariant: a head only repeats what its block holds. A reader that ignores it finds the same rows.
"""

import struct
from typing import Self

import msgspec

from shardkv_node.engine.memtable.cells import cell_row, pack_cells
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.tables.rows_body import LARGE_BLOCKS, START

VALUE_BYTES_MIN = 16 * 1024
"""A smaller value costs little more to read than the index that would avoid it."""
START_BYTES = 40
"""Enough to see that a value is no number, and whether eviction must spare it. Part of the format, and of
the protocol: see `CUT_VALUE_BYTES`."""
HEAD_MEMORY_BYTES = 300

_HEAD = struct.Struct(f"<HHIQQ{START_BYTES}s")
_ONE_ROW = START + (2).to_bytes(4)
_encode = msgspec.msgpack.Encoder().encode
_decode_one_row = msgspec.msgpack.Decoder(tuple[tuple[memoryview, memoryview], int, int, int]).decode


class LargeRow(msgspec.Struct, frozen=True, gc=False):
    """The head of a row: all but its key and the rest of its value."""

    kind: int
    value_bytes: int
    version: int
    expiry_ms: int
    start: bytes

    @classmethod
    def of_cell(cls, cell: bytes) -> Self:
        """Requires: the cell is a put."""
        row = cell_row(cell, int)
        assert row is not None
        return cls(cell[0], len(row[0]), row[1], row[2], row[0][:START_BYTES])

    @classmethod
    def of_body(cls, body: bytes, value_bytes_min: int) -> Self | None:
        """Return the head of a data block's only row, if its value has at least this size. Raises `ValueError`."""
        if len(body) < value_bytes_min or not body.startswith(_ONE_ROW):
            return None
        (_, value), kind, version, expiry_ms = _decode_one_row(body)
        if len(value) < value_bytes_min:
            return None
        return cls(kind, len(value), version, expiry_ms, bytes(value[:START_BYTES]))

    def cell(self) -> bytes:
        """Return the cell of the row, with only the start of its value."""
        return pack_cells(self.kind, self.version, self.expiry_ms, [self.start])[0]

    def body(self, key: bytes) -> bytes:
        """Return the body of its block, with only the start of its value."""
        return _ONE_ROW + _encode((key, self.start, self.kind, self.version, self.expiry_ms))[1:]


def large_value_bytes(block_bytes: int) -> int:
    """Return the size from which a value is large, in a table with blocks of this size."""
    return max(VALUE_BYTES_MIN, LARGE_BLOCKS * block_bytes)


def encode_heads(rows: dict[int, LargeRow]) -> bytes:
    """`rows`: by the numbers of their blocks."""
    return b"".join([_HEAD.pack(block, *msgspec.structs.astuple(row)) for block, row in rows.items()])


def decode_heads(data: bytes, blocks: int) -> dict[int, LargeRow]:
    """Undo `encode_heads`, for a partition with this many blocks. Raises `ValueError`."""
    if len(data) % _HEAD.size:
        raise ValueError("its heads have a wrong size")
    rows = {block: LargeRow(*fields) for block, *fields in _HEAD.iter_unpack(data)}
    for block, row in rows.items():
        if block >= blocks or row.kind not in (PUT, PUT_EXPIRING):
            raise ValueError("one of its heads is invalid")
    return rows
