"""Disjoint tables in key order, which act as one row source. Each level below level 0 is such a run.

A lookup reads one table. A scan opens only the tables that it passes, one after the other, so a level with a hundred
tables costs a merge no more than a single table.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from shardkv_node.engine.rows.source import RangeSource, ScanRange, Span
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.reader import SSTable


class SortedRun(RangeSource):
    """A row source over disjoint tables. Requires: they are in key order and do not overlap."""

    __slots__ = (
        "clipped",
        "highs",
        "large_bytes_max",
        "lows",
        "raw_bytes",
        "row_bytes",
        "rows",
        "size_bytes",
        "tables",
        "whole_tables",
    )

    def __init__(self, tables: Sequence[SSTable | ClippedTable]) -> None:
        self.tables = list(tables)
        self.lows = [table.meta.low for table in self.tables]
        self.highs = [table.meta.high for table in self.tables]
        self.whole_tables = [table.table if isinstance(table, ClippedTable) else table for table in self.tables]
        """The tables without their clips. Only their rows from `lows` to below `highs` count."""
        self.clipped = [table for table in self.tables if isinstance(table, ClippedTable)]
        whole = [table.meta for table in self.tables if not isinstance(table, ClippedTable)]
        self.rows = sum(meta.count for meta in whole)
        self.raw_bytes = sum(meta.raw_bytes for meta in whole)
        self.size_bytes = sum(meta.size for meta in whole)
        """Totals of the tables that are not in `clipped`."""
        files = [table.meta for table in self.whole_tables]
        self.row_bytes = sum(meta.raw_bytes for meta in files) / max(1, sum(meta.count for meta in files))
        """Mean size of a row."""
        self.large_bytes_max = 0

    def __len__(self) -> int:
        return len(self.tables)

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        """See `RangeSource`. Reads one table."""
        lows, highs = self.lows, self.highs
        if reverse:
            place = (len(lows) if stop is None else bisect_left(lows, stop)) - 1
            if place < 0 or highs[place] <= start:
                return [], None
            parts, end = self.tables[place].read(start, stop, reverse=True, rows=rows, bytes_max=bytes_max, scan=scan)
            if end is None and place and highs[place - 1] > start:
                end = highs[place - 1]
        else:
            place = bisect_right(highs, start)
            if place == len(lows) or (stop is not None and lows[place] >= stop):
                return [], None
            parts, end = self.tables[place].read(start, stop, reverse=False, rows=rows, bytes_max=bytes_max, scan=scan)
            if end is None and place + 1 < len(lows) and (stop is None or lows[place + 1] < stop):
                end = lows[place + 1]
        if (blocks := self.whole_tables[place].scan_blocks).has_large:
            self.large_bytes_max = blocks.open_bytes_max
        return parts, end
