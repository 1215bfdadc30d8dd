"""A dump of the rows that a tablet has only in memory at one point in time, in slices.

    slice = [index, records, rows]          msgpack; rows = Columns (keys, kinds, versions, expiries, values)

Memtables are dumped oldest first, so the last row of a key is its newest. A slice has some 500 rows, or fewer if they
are large. Creating it takes about a millisecond, during which no other request is served. Rows are sorted only inside a
slice: sorting all of them would make the memtables sort their keys from then on, even if they are never scanned.

Invariant: the dump has the rows of that point in time, whatever is written later. The memtables track later writes
until the dump is closed, so it should not stay open for long.
"""

from collections.abc import Iterator, Mapping
from itertools import accumulate

import msgspec

from shardkv.errors import InvalidArgument
from shardkv_node.engine.memtable.cells import unpack_cells
from shardkv_node.engine.memtable.memtable import Memtable, MemtableReleaser
from shardkv_node.engine.memtable.view import MemtableView
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.tablets.tablet import Tablet

SLICE_ROWS = 512
SLICE_BYTES = 256 * 1024


class DumpSlice(msgspec.Struct, array_like=True, frozen=True):
    """One slice of a dump. Sent between nodes: add fields only at the end, with a default."""

    index: int
    """Number of the slice, from 0."""
    records: bool
    """Whether these are dedupe records."""
    rows: Columns


_decode = msgspec.msgpack.Decoder(DumpSlice).decode


def decode_slice(data: bytes) -> DumpSlice:
    """Decode a slice. Raises `InvalidArgument` if the data is not one."""
    try:
        found = _decode(data)
    except msgspec.MsgspecError as error:
        raise InvalidArgument(f"Invalid slice of a dump: {error}.") from error
    keys = found.rows.keys
    problem = found.rows.check() or (
        None if all(map(bytes.__lt__, keys, keys[1:], strict=False)) else "its keys do not ascend"
    )
    if problem is not None:
        raise InvalidArgument(f"A slice of a dump contradicts itself: {problem}.")
    return found


class MemtableDump:
    """A dump in progress. Create it with `Outgoing.pin_tablet`. Only the owner of the store may use it."""

    def __init__(self, tablets: list[Tablet], dismantler: MemtableReleaser) -> None:
        """`tablets`: the tablet, and the one with its dedupe records, if any."""
        self._dismantler = dismantler
        self._pinned: list[Memtable] = []
        self._views: list[MemtableView] = []
        self._slices = self._iterate_slices([(bool(tablet.records_of), self._pin(tablet)) for tablet in tablets])
        self._last: DumpSlice | None = None
        self._next_index = 0
        self._closed = False

    def slice(self, index: int) -> DumpSlice | None:
        """Return slice `index`, which must be the next one or the previous one again. None: there are no more.

        Raises `InvalidArgument` for any other index.
        """
        if self._last is not None and index == self._last.index:
            return self._last
        if index != self._next_index:
            raise InvalidArgument(f"Slice {index} of a dump was requested, but the next one is {self._next_index}.")
        if self._closed:
            return None
        found = next(self._slices, None)
        if found is None:
            self.close()
            return None
        self._last = DumpSlice(index, *found)
        self._next_index += 1
        return self._last

    def close(self) -> None:
        """Release the memtables. Idempotent."""
        self._closed = True
        self._slices = iter(())
        self._last = None
        for view in self._views:
            view.close()
        for memtable in self._pinned:
            self._dismantler.unpin(memtable)
        self._views, self._pinned = [], []

    def _pin(self, tablet: Tablet) -> list[tuple[Mapping[bytes, bytes], MemtableView | None]]:
        """Pin the tablet's memtables. Returns their parts, oldest first; those of the active memtable with a view of
        its state."""
        parts: list[tuple[Mapping[bytes, bytes], MemtableView | None]] = []
        for memtable in tablet.memtables():
            if not memtable:
                continue
            memtable.pins += 1
            self._pinned.append(memtable)
            view = MemtableView(memtable) if memtable is tablet.active else None
            if view is not None:
                self._views.append(view)
            parts += [(part, view) for part in memtable.parts()]
        return parts

    def _iterate_slices(
        self, tablets: list[tuple[bool, list[tuple[Mapping[bytes, bytes], MemtableView | None]]]]
    ) -> Iterator[tuple[bool, Columns]]:
        for records, parts in tablets:
            for part, view in parts:
                keys = list(part)  # the part may grow
                low = 0
                while low < len(keys):
                    slice_keys = keys[low : low + SLICE_ROWS]
                    cells = list(map(part.__getitem__, slice_keys))
                    count = _count_fitting(slice_keys, cells)
                    low += count
                    rows = _rows(slice_keys[:count], cells[:count], view)
                    if rows is not None:
                        yield records, rows


def _count_fitting(keys: list[bytes], cells: list[bytes]) -> int:
    """Return how many of the first rows form a slice; at least one."""
    for count, size in enumerate(accumulate(len(key) + len(cell) for key, cell in zip(keys, cells, strict=True))):
        if size > SLICE_BYTES:
            return max(1, count)
    return len(keys)


def _rows(keys: list[bytes], cells: list[bytes], view: MemtableView | None) -> Columns | None:
    """Return these rows in their state at the time of the dump, in key order. None: none of them existed."""
    before = cells if view is None else view.cells_before(keys, cells)
    rows = sorted((key, cell) for key, cell in zip(keys, before, strict=True) if cell is not None)
    return unpack_cells([key for key, _ in rows], [cell for _, cell in rows]) if rows else None
