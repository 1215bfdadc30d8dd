"""The gets of a tablet: from its memtables, else from the row cache, else from its tables. A kernel.

Invariant: another thread can run during any call, so each attribute is read once. A get is repeated until its view is
still current after the lookup.
"""

from array import array
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from shardkv.base.kernels import use_compiled
from shardkv.errors import ShardKVError
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES, LARGE_VALUE_BYTES
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.tables import point_reads, raw
from shardkv_node.engine.tables.read_counts import ROW_HITS, ROW_MISSES
from shardkv_node.engine.tables.row_cache import ROW_OVERHEAD_BYTES

if TYPE_CHECKING:
    from shardkv_node.engine.tablets.read_view import ReadView
    from shardkv_node.engine.tablets.tablet import Tablet


def get(tablet: Tablet, key: bytes) -> bytes | None:
    """Return the value, or None if the key does not exist. Any thread may call it."""
    value: bytes | None = _look_up(tablet, key, may_share=False, needs_value=True)
    return value


def exists(tablet: Tablet, key: bytes) -> bool:
    """Return whether the key exists, without reading a large value. Any thread may call it."""
    return _look_up(tablet, key, may_share=False, needs_value=False) is not None


def get_rows(tablets: Mapping[int, Tablet], numbers: Sequence[int], keys: Sequence[bytes], size: int) -> list[Any]:
    """See `Store.get_rows`."""
    if len(numbers) != len(keys):
        raise ValueError("each key needs a tablet")
    found: list[Any] = []
    for row in range(len(keys)):
        value = _look_up(tablets[numbers[row]], keys[row], may_share=True, needs_value=True)
        if value is not None:
            size -= len(value)
        if size < 0 and found:
            break
        found.append(value)
    return found


def _look_up(tablet: Tablet, key: bytes, may_share: bool, needs_value: bool) -> Any:
    while True:
        view = tablet.view
        active, frozen, cached, counts = view.in_memory
        cell = newest = active.get(key)
        if cell is None and frozen:
            cell = view.frozen_cell(key)
        if cell is None:
            try:
                cell = _cached_or_found(tablet, view, cached, counts, key, needs_value)
            except ShardKVError:
                if view is tablet.view:
                    raise
            if cell is None:
                if view is tablet.view:
                    return None
                continue
        if not needs_value and type(cell) is not bytes:
            cell = cell.cell()  # type: ignore[union-attr]
        elif not needs_value and len(cell) > LARGE_VALUE_BYTES:
            cell = cell[:EXPIRING_HEADER_BYTES]
        value = _value_of(cell, tablet, None, may_share)
        # A row that has expired by now may have been replaced in time, since it was read.
        if (value is not None or active.get(key) == newest) and view is tablet.view:
            return value


def values_of(
    tablet: Tablet, view: ReadView, keys: Sequence[bytes], cells: Sequence[bytes | None], clock: Callable[[], int]
) -> list[bytes | None]:
    """Return the values of these keys. `cells`: what the memtables of the view have for each."""
    values, cached, counts = [], view.cached, view.counts
    for row in range(len(keys)):
        cell = cells[row]
        if cell is None:
            cell = _cached_or_found(tablet, view, cached, counts, keys[row], needs_value=True)
        values.append(None if cell is None else _value_of(cell, tablet, clock, may_share=False))
    return values


def stored(tablet: Tablet, view: ReadView, key: bytes) -> bytes | None:
    """Return the cell of a key in the tables of a view, or None. Requires: none of its frozen memtables has the key."""
    cell: bytes | None = _cached_or_found(tablet, view, view.cached, view.counts, key, needs_value=True)
    return cell


def stored_head(tablet: Tablet, view: ReadView, key: bytes) -> Any:
    """Look up a key like `stored`, but return a `LargeRow` instead of reading its block."""
    return _cached_or_found(tablet, view, view.cached, view.counts, key, needs_value=False)


def _cached_or_found(
    tablet: Tablet, view: Any, cached: dict[bytes, bytes], counts: array[int], key: bytes, needs_value: bool
) -> Any:
    cell = cached.get(key)
    if cell is not None:
        raw.add_count(counts, ROW_HITS, 1)
        return cell
    if type(key) is not bytes:
        key = bytes(memoryview(key))
    cell = point_reads.find(view.tables, key, counts, needs_value)
    if type(cell) is bytes:
        raw.add_count(counts, ROW_MISSES, 1)
        rows = tablet.rows
        if rows is not None and _is_worth_caching(rows.shared, key, len(key) + len(cell)):
            rows.hold(key, cell, view)
    return cell


def _is_worth_caching(caches: Any, key: bytes, size: int) -> bool:
    """Spares the call of `RowCache.hold` if that would only note the key in `AdmissionFilter`."""
    used_bytes, bytes_max = caches.used_bytes, caches.bytes_max
    if used_bytes + size + ROW_OVERHEAD_BYTES <= bytes_max:
        return True
    marks, h = caches.marks, hash(key)
    slot, mark = h % len(marks), 1 + h // len(marks) % 255
    if marks[slot] == mark:
        return True
    marks[slot] = mark
    return False


def _value_of(cell: bytes, tablet: Tablet, clock: Callable[[], int] | None, may_share: bool) -> Any:
    """Return the value of a cell, like `cell_value`. `clock`: None for that of the tablet."""
    text, start = raw.text_of(cell), CELL_HEADER_BYTES
    kind = cell[0]
    if kind == PUT_EXPIRING and len(cell) >= EXPIRING_HEADER_BYTES:
        if raw.big_endian(text, start, 8) <= (tablet.clock() if clock is None else clock()):
            return None
        start = EXPIRING_HEADER_BYTES
    elif kind != PUT:
        return None
    elif may_share and len(cell) > LARGE_VALUE_BYTES:
        return memoryview(cell)[start:]
    return cell[start:]


use_compiled(__name__)
