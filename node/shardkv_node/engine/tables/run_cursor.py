"""A run of tables as a source of `merge_page`, read block by block: the twin of `TablesCursor` in tablets/_scans.pyx.

`SSTable.read` needs the whole index of a partition, and reads several blocks. That suits one shard. A page of many
shards needs about one block of each run, and a large node has only the sketches of their indexes in memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import NamedTuple

from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.rows.source import NotInMemory, Part, RangeSource, ScanRange, Span
from shardkv_node.engine.tables.block_cache import columns_charge
from shardkv_node.engine.tables.partition import Partition
from shardkv_node.engine.tables.read_ahead import Course
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.sketch import Sketch
from shardkv_node.engine.tables.sorted_run import SortedRun

_CURSOR_BYTES = 600


class _Stretch(NamedTuple):
    """The rows of one block, which include all rows of the run in [low, high)."""

    low: bytes
    high: bytes
    columns: Columns


class RunCursor(RangeSource):
    """Call `start_page` before the reads of each attempt."""

    __slots__ = ("_blocks", "_course", "_earlier", "_end", "_rows", "_stretch", "charge", "large_bytes_max", "run")

    def __init__(self, run: SortedRun) -> None:
        self.run = run
        self.large_bytes_max = 0
        self._blocks: dict[tuple[SSTable, int], tuple[Columns, int]] = {}
        """By table and offset: the blocks of this page, and the memory of each."""
        self.charge = _CURSOR_BYTES

    def start_page(self, course: Course, rows: int) -> None:
        """`rows`: how many a read returns at least, at first. Blocks that this attempt does not use are dropped."""
        self._course, self._rows = course, rows
        self._earlier, self._blocks = self._blocks, {}
        self._stretch: _Stretch | None = None
        self._end: bytes | None = None

    def end_page(self, *, is_repeated: bool) -> None:
        """Drop the blocks that the next attempt will not need, and set `charge`."""
        if is_repeated:
            self._blocks |= self._earlier
        else:
            last = self._stretch and self._stretch.columns
            self._blocks = {key: block for key, block in self._blocks.items() if block[0] is last}
        self._earlier, self._stretch = {}, None
        self.charge = _CURSOR_BYTES + sum([size for _, size in self._blocks.values()])

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        """See `RangeSource`. It ignores `rows`, which allows for a shard that has all of them."""
        run, parts = self.run, list[Part]()
        asked = start, stop
        start, stop = max(start, run.lows[0]), run.highs[-1] if stop is None else min(stop, run.highs[-1])
        if start >= stop:
            return [], None
        edge = stop if reverse else start
        if edge == self._end:  # it has ended the last round, so the page is likely to need more of it
            self._rows *= 2
        missing, room_bytes = min(self._rows, rows), bytes_max
        while True:
            stretch = self._stretch
            if stretch is None or not (
                stretch.low < edge <= stretch.high if reverse else stretch.low <= edge < stretch.high
            ):
                place = bisect_left(run.lows, edge) - 1 if reverse else bisect_right(run.highs, edge)
                edge = min(edge, run.highs[place]) if reverse else max(edge, run.lows[place])
                if edge <= start if reverse else edge >= stop:
                    return _in_key_order(parts, reverse=reverse), None
                if run.whole_tables[place].scan_blocks.has_large:
                    if parts:
                        return _in_key_order(parts, reverse=reverse), edge
                    span = run.read(*asked, reverse=reverse, rows=rows, bytes_max=bytes_max, scan=scan)
                    self.large_bytes_max = run.large_bytes_max
                    return span
                stretch = self._stretch = self._open(place, edge, missing)
            low, high, columns = stretch
            keys = columns.keys
            first = bisect_left(keys, max(low, start) if reverse else edge)
            last = bisect_left(keys, edge if reverse else min(high, stop))
            if first < last:
                parts.append((columns, first, last))
                missing -= last - first
                room_bytes -= int((last - first) * run.row_bytes)
            edge = low if reverse else high
            if edge <= start if reverse else edge >= stop:
                return _in_key_order(parts, reverse=reverse), None
            if missing <= 0 or room_bytes <= 0 or (reverse and self._rows == 1):
                self._end = edge
                return _in_key_order(parts, reverse=reverse), edge

    def _open(self, place: int, edge: bytes, rows: int) -> _Stretch:
        """Return the stretch of this table that starts at `edge`; in reverse, that ends there."""
        run, reverse = self.run, self._course.reverse
        table = run.whole_tables[place]
        ends, key = table.partition_ends(), edge.removesuffix(b"\0") if reverse else edge
        number = min(bisect_left(ends, key), len(ends) - 1)
        key = min(key, ends[number])
        index = table.index.for_scan(number, is_short=not self._course.window_bytes)
        blocks = index.numbers_of(key) if isinstance(index, Sketch) else [bisect_left(index.last_keys, key)]
        if not reverse:
            for block in blocks:
                columns = self._block(table, index, block, rows)
                if columns.keys[-1] >= edge:
                    return _Stretch(edge, min(columns.keys[-1] + b"\0", run.highs[place]), columns)
            return _Stretch(edge, run.highs[place], columns)  # it is beyond the last key
        block = blocks[-1]
        while True:
            columns = self._block(table, index, block, rows)
            if not block:
                low = ends[number - 1] + b"\0" if number else b""
            elif isinstance(index, Sketch):
                low = index.edge_below(block, min(edge, columns.keys[0]))
            else:
                low = index.last_keys[block - 1] + b"\0"
            if low < edge or not block:
                return _Stretch(max(low, run.lows[place]), edge, columns)
            block -= 1

    def _block(self, table: SSTable, index: Partition | Sketch, block: int, rows: int) -> Columns:
        offset = index.offset + sum(index.sizes[:block]) if isinstance(index, Sketch) else index.offsets[block]
        key, blocks = (table, offset), table.scan_blocks
        found = self._blocks.get(key) or self._earlier.get(key)
        if found is None:
            try:
                body = blocks.body(index, block, offset, self._course)
            except NotInMemory as miss:
                if miss.pieces:  # with the next block, which would otherwise cost another attempt
                    ahead_bytes = 2 * rows * index.sizes[block]
                    miss.pieces = [blocks.piece(index, block, offset, self._course, 4 * rows, ahead_bytes)]
                raise
            columns = blocks.decode([body], offset)
            found = columns, columns_charge(len(columns.keys), len(body))
        self._blocks[key] = found
        return found[0]


def _in_key_order(parts: list[Part], *, reverse: bool) -> list[Part]:
    return parts[::-1] if reverse else parts
