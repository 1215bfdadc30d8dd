"""A snapshot of a memtable that is still being written to.

Each view has an undo map. While the view is the newest one, the map records the previous cell of every key that is
written, or None if there was none. The views of a memtable form a chain, oldest first. A read checks the map of its
view, then those of all newer views, then the memtable. So a write updates at most one map.

Invariant: the first map that contains a key, starting from the view's own, has its cell at the time of the view.
"""

from shardkv_node.engine.memtable.cells import span_of
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.source import RangeSource, ScanRange, Span


class MemtableView(RangeSource):
    """The rows at one point in time. Only the owner of the memtable uses it. Close it after use."""

    __slots__ = ("_memtable", "_newer", "_older", "undo")

    hides_keys = True

    def __init__(self, memtable: Memtable) -> None:
        self._memtable = memtable
        self._newer: MemtableView | None = None
        self._older: MemtableView | None = memtable.newest_view
        self.undo: dict[bytes, bytes | None] = {}
        if self._older is not None:
            self._older._newer = self
        memtable.newest_view = self

    def get(self, key: bytes) -> bytes | None:
        """Return the cell the key had, or None if the memtable did not have it."""
        view: MemtableView | None = self
        while view is not None:
            if key in view.undo:
                return view.undo[key]
            view = view._newer
        return self._memtable.get(key)

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        """See `RangeSource`."""
        keys, end = self._memtable.read_keys(start, stop, reverse=reverse, rows=rows, bytes_max=bytes_max)
        cells = self.cells_before(keys, self._memtable.cells_of(keys))
        found = [(key, cell) for key, cell in zip(keys, cells, strict=True) if cell is not None]
        keys, old_cells = [key for key, _ in found], [cell for _, cell in found]
        return span_of(keys, old_cells, end, reverse=reverse, bytes_max=bytes_max)

    def sorted_keys(self) -> list[list[bytes]]:
        """Return the memtable's `sorted_keys`. For keys that are newer than the view, `get` returns None."""
        return self._memtable.sorted_keys()

    def cells_before(self, keys: list[bytes], cells: list[bytes]) -> list[bytes | None]:
        """Return the previous cells of these keys, given their current ones. None: the key did not exist."""
        before: list[bytes | None] = list(cells)
        for undo in self._undos():
            before = list(map(undo.get, keys, before, strict=False))
        return before

    def close(self) -> None:
        """Remove the view from the chain. The next older view takes over its undo map, which it may need."""
        older, newer = self._older, self._newer
        if older is not None:
            older.undo = {**self.undo, **older.undo}
            older._newer = newer
        if newer is not None:
            newer._older = older
        else:
            self._memtable.newest_view = older
        self.undo = {}

    def _undos(self) -> list[dict[bytes, bytes | None]]:
        """Return the non-empty undo maps from newest to oldest. Applied in this order, the oldest one wins."""
        found: list[dict[bytes, bytes | None]] = []
        view: MemtableView | None = self
        while view is not None:
            if view.undo:
                found.append(view.undo)
            view = view._newer
        return found[::-1]
