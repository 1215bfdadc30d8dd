"""The places of a scan in its sources: one cursor for each run of tables, and for each run of a memtable's keys.

A kernel. A cursor opens a block only when the merge reaches it, and leaves the body undecoded. The cursors of runs
outlive an attempt: see kept_cursors.py. Reading, checking and caching blocks is left to scan_blocks.py, whose errors
pass through.

An edge is where a scan continues: at the keys from it on, or in reverse at the keys below it.
"""

from collections.abc import Callable
from typing import Any

from shardkv.base.kernels import use_compiled
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.tables import fences, parsed_rows, raw
from shardkv_node.engine.tables.open_files import FilePiece
from shardkv_node.engine.tables.read_ahead import ScanHints
from shardkv_node.engine.tables.read_counts import ROWS_DECODED
from shardkv_node.engine.tables.sorted_run import SortedRun

_CURSOR_BYTES = 400
_BODY_BYTES = 150
"""Beyond its length."""
_PARSED_ROW_BYTES = 56
_DECODED_ENTRY_BYTES = 88
"""Memory of a decoded entry of an index, as `index_charge` counts it."""


def _is_below(one: bytes, two: bytes) -> bool:
    return raw.compare(raw.text_of(one), raw.text_of(two)) < 0


class ScanCursor:
    """A place in the rows of [start, stop) of one source. Methods that move it return False at its end."""

    key: raw.Text
    """The key of the current row. While the cursor is not open, an edge that no row is before."""
    held: Any
    """What `key` points into."""
    is_open: bool
    kind: int
    version: int
    expiry: int
    value: raw.Text
    """`read` sets these four, which are valid until the cursor moves."""
    unread_bytes: int
    """While it is open at a large row: the size of its value, of which `value` has only the start. Otherwise 0."""

    def enter(self, start: bytes, stop: bytes | None, reverse: bool, age: int, shard: Any) -> None:
        """Become part of a merge. `age`: lower is older. `shard`: its document, or None without stray keys."""
        self.start, self.stop, self.reverse, self.age = start, stop, reverse, age
        self.shard, self.is_hashed = shard, shard is not None and type(shard.start) is int
        if self.is_hashed:
            end = shard.stop
            self.first_token, self.last_token = shard.start, 0xFFFFFFFFFFFFFFFF if end is None else end - 1

    def seek(self, edge: bytes | None) -> bool:
        """Move to an edge. None: the end of all keys, in reverse."""
        raise NotImplementedError

    def advance(self) -> bool:
        raise NotImplementedError

    def read(self) -> bool:
        """Read the row at `key`. Returns False if a snapshot lacks it."""
        raise NotImplementedError

    def is_in_range(self) -> bool:
        if self.reverse:
            return raw.compare(self.key, raw.text_of(self.start)) >= (0 if self.is_open else 1)
        return self.stop is None or raw.compare(self.key, raw.text_of(self.stop)) < 0

    def edge(self) -> bytes:
        """Return the edge before its row."""
        key: bytes = raw.bytes_of(self.key) if self.is_open else self.held
        return key + b"\0" if self.is_open and self.reverse else key


class MemoryCursor(ScanCursor):
    """In one sorted run of the keys of a memtable. It is always open."""

    def __init__(self, keys: list[bytes], get: Callable[[bytes], bytes | None]) -> None:
        self.keys, self.get, self.unread_bytes = keys, get, 0

    def seek(self, edge: bytes | None) -> bool:
        self.row = (len(self.keys) if edge is None else fences.bisect(self.keys, raw.text_of(edge), 0)) - self.reverse
        return self.settle()

    def advance(self) -> bool:
        self.row += -1 if self.reverse else 1
        return self.settle()

    def settle(self) -> bool:
        if not 0 <= self.row < len(self.keys):
            return False
        self.held, self.is_open = self.keys[self.row], True
        self.key = raw.text_of(self.held)
        return self.is_in_range()

    def read(self) -> bool:
        self.cell = self.get(self.held)
        if self.cell is None:
            return False
        cell, self.kind = raw.text_of(self.cell), self.cell[0]
        start = EXPIRING_HEADER_BYTES if self.kind == PUT_EXPIRING else CELL_HEADER_BYTES
        if raw.size_of(cell) < start:
            raise ValueError("a cell ends too early")
        self.version = raw.big_endian(cell, 1, 8)
        self.expiry = raw.big_endian(cell, CELL_HEADER_BYTES, 8) if self.kind == PUT_EXPIRING else 0
        self.value = raw.part(cell, start, raw.size_of(cell) - start)
        return True


class TablesCursor(ScanCursor):
    """In a `SortedRun`. While it is open, `held` is `body`."""

    rows: parsed_rows.ParsedRows
    """The rows of `body`."""
    partition_ends: list[bytes]
    number: int
    block: int

    def __init__(self, run: SortedRun, tables: list[Any]) -> None:
        self.run, self.tables, self.lows, self.highs = run, tables, run.lows, run.highs
        self.indexed: Any = None
        self.blocks: Any = None
        """The last table that it has opened, and its `ScanBlocks`."""
        self.index: Any = None
        """The index of partition `number` there: a `Partition` or a `PackedIndex`."""
        self.block_ends: list[bytes] | None = None
        """None with a packed index."""
        self.large: dict[int, Any] | None = None
        """The heads in that partition, if it has any."""
        self.unread_bytes = 0
        self.offset: int | None = None
        """The offset of `block`."""
        self.found_edge: bytes | None = None
        """For which it has found `block`. The next attempt usually starts there again."""
        self.next_block = -1
        """Set by `leave_block`, since a packed index cannot tell by the edge alone."""
        self.body: bytes | None = None
        self.body_blocks: Any = None
        self.body_offset: int | None = None
        self.passed: dict[tuple[Any, int | None], bytes] | None = None
        """By the last two: the earlier bodies of a short page, which its next attempt needs again."""

    def seek(self, edge: Any) -> bool:
        self.next_block = -1
        if self.reverse:
            self.table = (len(self.lows) if edge is None else fences.bisect(self.lows, raw.text_of(edge), 0)) - 1
            if self.table < 0:
                return False
            if edge is None or _is_below(self.highs[self.table], edge):
                edge = self.highs[self.table]
        else:
            self.table = fences.bisect(self.highs, raw.text_of(edge), 1)
            if self.table == len(self.highs):
                return False
            if _is_below(edge, self.lows[self.table]):
                edge = self.lows[self.table]
        self.held, self.key, self.is_open = edge, raw.text_of(edge), False
        return self.is_in_range()

    def skip_to(self, edge: bytes) -> bool:
        """Move to an edge up to which its file has no row, but not past the clip: other tables have the keys there."""
        clip = self.lows[self.table] if self.reverse else self.highs[self.table]
        return self.seek(clip if (_is_below(edge, clip) if self.reverse else _is_below(clip, edge)) else edge)

    def open(self, hints: ScanHints, is_short: bool) -> bool:
        """Open the block at its edge, or else move the edge on."""
        self.find_block(is_short)
        if self.block_ends is not None and self.blocks.has_large:
            edge = self.blocks.skip_large(self.index, self.block, self.held, reverse=self.reverse)
            if edge != self.held:
                return self.leave_block() if edge is None else self.skip_to(edge)
        if self.body is None or self.body_blocks is not self.blocks or self.body_offset != self.offset:
            self.load(hints, is_short)
        self.row = self.rows.count_below(self.key) - self.reverse
        return self.settle()

    def find_block(self, is_short: bool) -> None:
        table = self.tables[self.table]
        if self.held is not self.found_edge or table is not self.indexed or self.next_block >= 0:
            self.offset = self.found_edge = None
            key, size = self.key, raw.size_of(self.key)
            if self.reverse and size and not raw.byte_at(key, size - 1):
                key = raw.part(key, 0, size - 1)  # the highest key below the edge
            self.find_partition(table, key, is_short)
            if self.block_ends is None:
                self.block = self.next_block if self.next_block >= 0 else self.packed_block(key)
                self.offset = self.index.offset + fences.size_before(self.index.sizes, self.block)
            else:
                self.block = min(fences.bisect(self.block_ends, key, 0), len(self.block_ends) - 1)
                self.offset = self.index.offsets[self.block]
            if self.next_block < 0:
                self.found_edge = self.held

    def find_partition(self, table: Any, key: raw.Text, is_short: bool) -> None:
        if table is not self.indexed:
            self.indexed, self.blocks, self.partition_ends = table, table.scan_blocks, table.partition_ends()
            self.index = None
        number = min(fences.bisect(self.partition_ends, key, 0), len(self.partition_ends) - 1)
        if self.index is None or number != self.number or (self.block_ends is None and self.blocks.has_large):
            self.index, self.number, self.next_block = None, number, -1
            slot = table.index.slots[number]
            index = slot.index
            if index is not None:
                self.block_ends = index.last_keys
            elif self.blocks.has_large or slot.has_large:  # a packed index has neither whole keys nor heads
                index = table.index.partition(number)
                self.block_ends = index.last_keys
            elif (index := slot.packed) is not None:
                self.block_ends = None
            else:
                index = table.index.for_scan(number, is_short=is_short)
                self.block_ends = getattr(index, "last_keys", None)
            self.index, self.large = index, index.large if slot.has_large else None

    def packed_block(self, key: raw.Text) -> int:
        """Return the first block that may have the key; in reverse, the last one."""
        packed = self.index
        if packed.sections is not None:
            return fences.packed_block(packed.fences, packed.fence_of(raw.bytes_of(key)), self.reverse)
        common = packed.common
        order = raw.compare(raw.part(key, 0, min(raw.size_of(key), len(common))), raw.text_of(common))
        if order:
            return 0 if order < 0 else len(packed.sizes) - 1
        fence = fences.fence_after(key, len(common), packed.fence_bytes)
        return fences.packed_block(packed.fences, fence, self.reverse)

    def absent_piece(self, is_short: bool) -> FilePiece | None:
        """Return `ScanBlocks.absent_piece` for the block at the cursor's edge."""
        self.find_block(is_short)
        if self.body is not None or self.blocks.has_large or (self.large is not None and self.block in self.large):
            return None
        piece: FilePiece | None = self.blocks.absent_piece(self.offset, self.index.sizes[self.block])
        return piece

    def load(self, hints: ScanHints, is_short: bool) -> None:
        large = None if self.large is None else self.large.get(self.block)
        body = None if self.passed is None else self.passed.get((self.blocks, self.offset))
        if body is None and large is not None:
            body = large.body(self.index.last_keys[self.block])
        if body is None and (cache := self.blocks.cache) is not None:
            key = self.blocks.body_base + self.offset
            if (cached := cache.blocks.get(key)) is not None:
                body = cached[0]
                cache.hits += 1
                try:  # noqa: SIM105  # `suppress` would run Python
                    cache.blocks.move_to_end(key)
                except KeyError:  # another thread evicted it
                    pass
        if body is None:
            body = self.blocks.body(self.index, self.block, self.offset, hints)
        if is_short and self.body is not None and not self.body_blocks.has_large:
            if self.passed is None:
                self.passed = {}
            self.passed[self.body_blocks, self.body_offset] = self.body
        try:
            self.rows = parsed_rows.parse_body(body)
        except ValueError as error:
            raise self.blocks.malformed(self.offset, error) from error
        self.body, self.body_blocks, self.body_offset = body, self.blocks, self.offset
        self.unread_bytes = 0 if large is None else large.value_bytes
        raw.add_count(self.blocks.counts, ROWS_DECODED, self.rows.count)

    def charge(self) -> int:
        """Return the memory that it holds."""
        size = _CURSOR_BYTES
        if self.body is not None:
            size += _BODY_BYTES + len(self.body) + _PARSED_ROW_BYTES * self.rows.count
        if self.passed is not None:
            for body in self.passed.values():
                size += _BODY_BYTES + len(body)
        if self.index is not None:
            slot = self.indexed.index.slots[self.number]
            if self.block_ends is None:
                size += 0 if slot.packed is self.index else self.index.charge
            elif slot.index is not self.index:
                size += self.index.raw_bytes + _DECODED_ENTRY_BYTES * len(self.block_ends)
        return size

    def advance(self) -> bool:
        self.row += -1 if self.reverse else 1
        return self.settle()

    def settle(self) -> bool:
        if not 0 <= self.row < self.rows.count:
            return self.leave_block()
        self.held, self.key, self.is_open = self.body, self.rows.keys[self.row], True
        clip = self.lows[self.table] if self.reverse else self.highs[self.table]
        if (raw.compare(self.key, raw.text_of(clip)) < 0) == self.reverse:
            return self.seek(clip)
        return self.is_in_range()

    def leave_block(self) -> bool:
        if self.block_ends is None:
            if self.block > 0 if self.reverse else self.block + 1 < len(self.index.sizes):
                return self.leave_packed()
            if not self.reverse:
                return self.skip_to(self.partition_ends[self.number] + b"\0")
        elif not self.reverse:
            return self.skip_to(self.block_ends[self.block] + b"\0")
        elif self.block:
            return self.skip_to(self.block_ends[self.block - 1] + b"\0")
        if self.number:
            return self.skip_to(self.partition_ends[self.number - 1] + b"\0")
        return self.seek(self.lows[self.table])

    def leave_packed(self) -> bool:
        """Go to the partition's next block. A packed index has no whole keys, so the last row gives the edge."""
        edge = raw.bytes_of(self.key)
        if self.reverse:
            edge = self.index.edge_below(self.block, edge)
        elif self.is_open:
            edge += b"\0"
        has_more = self.skip_to(edge)
        if self.held is edge:  # else it has left the table, or its clip
            self.next_block = self.block + (-1 if self.reverse else 1)
        return has_more

    def read(self) -> bool:
        self.kind, self.value = self.rows.kinds[self.row], self.rows.values[self.row]
        self.version, self.expiry = self.rows.versions[self.row], self.rows.expiries[self.row]
        return True


use_compiled(__name__)
