"""A view of a table that shows only the rows with keys in [start, stop).

After a split, both tablets share the files of their parent this way. A compaction of part of the keys leaves the rest
of its input tables in place as such views. Rows outside the clip use disk space until a compaction has rewritten those
inside.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

from msgspec.structs import replace

from shardkv_node.engine.rows.source import RangeSource, ScanRange, Span
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.reader import SSTable


class ClippedTable(RangeSource):
    """A row source with the read methods of `SSTable`. `meta` has the clip. Several views may share the table."""

    __slots__ = ("_start", "_stop", "blocks", "index", "meta", "share", "table")

    def __init__(self, table: SSTable, meta: TableMeta) -> None:
        self.table = table
        self.share: float | None = None
        """The part of the table's stored bytes inside the clip, once it was measured. That reads index blocks."""
        self.index = table.index
        self.meta = meta
        self._start = meta.start
        self._stop = meta.high
        self.blocks = replace(table.blocks, clip=(self._start, self._stop))

    def partition_stops(self) -> tuple[list[bytes], int]:
        """Return `SSTable.partition_stops` for the partitions that may have rows inside the clip."""
        stops, _ = self.table.partition_stops()
        first, last = bisect_right(stops, self._start), bisect_left(stops, self._stop)
        return [*stops[first:last], self._stop], first

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        """See `RangeSource`."""
        start = max(start, self._start)
        stop = self._stop if stop is None else min(stop, self._stop)
        if start >= stop:
            return [], None
        return self.table.read(start, stop, reverse=reverse, rows=rows, bytes_max=bytes_max, scan=scan)

    def partition_ends(self) -> list[bytes]:
        """Return `SSTable.partition_ends`, including partitions outside the clip."""
        return self.table.partition_ends()

    def points(self) -> Iterator[tuple[bytes, int]]:
        """Return `SSTable.points` for the partitions that may have rows inside the clip."""
        for last_key, size in self.table.points():
            if last_key >= self._start:
                yield last_key, size
            if last_key >= self._stop:
                return


def view(table: SSTable, meta: TableMeta) -> SSTable | ClippedTable:
    """Return the table, as a clipped view if `meta` has a clip."""
    return ClippedTable(table, meta) if meta.clipped else table
