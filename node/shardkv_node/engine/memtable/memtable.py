"""The memtable: the latest row of each key of a tablet, in memory until it is flushed to tables.

A row is one packed cell (cells.py). How the cells are kept is private to this module.

Invariants:
  - keys are never removed (a delete is a cell too), so the latest keys are the last ones of a dict;
  - each key is in exactly one part: `_cells`, which takes new keys, or one of the full parts;
  - no step handles more than about `PART_ROWS` rows. A larger dict would block its owner for tens of milliseconds when
    it grows. Keys are sorted, and dropped memtables are freed, in steps too.

Sorting the keys costs more than the writes themselves, so it starts with the first scan: `feed_order` sorts the
existing keys step by step. From then on each write sorts its share, so that later scans find little left to do.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice, repeat
from operator import setitem

from shardkv_node.engine.files.cleanup import BackgroundTasks
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES, pack_cells, put_cell, span_of
from shardkv_node.engine.memtable.key_runs import RUN_KEYS, KeyRuns
from shardkv_node.engine.rows.columns import (
    DELETE,
    NO_EXPIRY,
    PUT_EXPIRING,
)
from shardkv_node.engine.rows.source import RangeSource, ScanRange, Span
lazy from shardkv_node.engine.memtable.view import MemtableView

PART_ROWS = 160_000
"""Maximum number of rows of a part. When a dict with 16-byte keys grows, CPython takes 5 ms at 87,000 rows, 10 ms at
175,000, then 40 ms."""
DISMANTLED_ROWS = 1024
"""Rows freed in one step, which takes about a quarter of a millisecond."""
SMALL_READ_ROWS = 256
"""Reads look up the cells of up to this many rows, even if fewer probably fit."""

KEY_OVERHEAD_BYTES = 33 + 33 + 60
"""Memory of a key besides its bytes and its cell: two `bytes` objects and a dict slot."""

_run = deque[None](maxlen=0).extend
"""Consumes an iterator for its side effects."""


class Memtable(RangeSource):
    """The memtable of one tablet. Owned by one thread at a time."""

    __slots__ = (
        "_backlog",
        "_cells",
        "_full_parts",
        "_keys_taken",
        "_order",
        "_unsorted_parts",
        "dicts",
        "dropped",
        "get",
        "has_overwrites",
        "newest_view",
        "ordered",
        "pins",
        "resident_bytes",
    )

    def __init__(self, *, ordered: bool = False) -> None:
        self._cells: dict[bytes, bytes] = {}
        """The part that takes new keys."""
        self._full_parts: list[dict[bytes, bytes]] = []
        self.dicts: tuple[dict[bytes, bytes], ...] = (self._cells,)
        """All parts. The first one takes new keys."""
        self.get: Callable[[bytes], bytes | None] = self._cells.get
        """Returns the cell of a key, or None. It is a C function while there is one part; do not keep it."""
        self.resident_bytes = 0
        """Upper estimate of the memory used. Overwritten values count until the flush, like in the log."""
        self.has_overwrites = False
        """Whether `apply` or `apply_across` may have replaced a row."""
        self.ordered = ordered
        """Whether writes keep the keys sorted, because scans are expected."""
        self.pins = 0
        """Number of readers that keep it after the store drops it. For `MemtableReleaser`, like `dropped`."""
        self.dropped = False
        self.newest_view: MemtableView | None = None
        """The latest view. It records the previous cell when a key is first written after its creation."""
        self._order = KeyRuns()
        self._keys_taken = 0
        """Number of keys of `_cells`, from the first on, that are sorted or in the backlog."""
        self._backlog: list[bytes] = []
        self._unsorted_parts: list[dict[bytes, bytes]] = []
        """Parts that were full before the first scan."""

    def __len__(self) -> int:
        return len(self._cells) + sum(map(len, self._full_parts))

    def sample(self, count: int) -> list[tuple[bytes, int]]:
        """Return about `count` keys from all over the time of writing, each with the size of its row."""
        # Skipping takes time too. Many parts are themselves spread over time, so their first rows are enough.
        step = max(1, len(self) // count) if len(self.dicts) <= 2 else 1
        stop = None if len(self.dicts) <= 2 else max(1, count // len(self.dicts))
        return [(key, len(key) + len(part[key])) for part in self.dicts for key in islice(part, 0, stop, step)]

    def newest_keys(self, count: int) -> list[bytes]:
        """Return up to `count` of the keys that were added last, the newest first."""
        return [*islice(chain(*map(reversed, (self._cells, *self._full_parts[-1:]))), count)]

    def apply(
        self,
        keys: Sequence[bytes],
        kinds: int | bytes,
        versions: int | bytes,
        values: Sequence[bytes],
        expiries: int | bytes = NO_EXPIRY,
    ) -> int:
        """Apply rows in order, in columns as in `Columns`. Returns the memory they use, in bytes.

        Requires: no key has a newer row here.
        """
        if self.newest_view is not None:
            self._save(self.newest_view.undo, keys)
        cells = self._cells
        before = len(cells)
        if len(keys) == 1 and not self._full_parts and isinstance(kinds, int) and isinstance(versions, int):
            cell = (kinds << 64 | versions).to_bytes(CELL_HEADER_BYTES, "big")
            if kinds == PUT_EXPIRING:
                cell += expiries.to_bytes(8, "big") if isinstance(expiries, int) else expiries[::-1]
            cells[keys[0]] = cell = cell + values[0]
            taken = len(cell)
        else:
            packed = pack_cells(kinds, versions, expiries, values)
            taken = sum(map(len, packed))
            if self._full_parts:
                self._update_parts(keys, packed)
            else:
                cells.update(zip(keys, packed, strict=True))
        new = len(cells) - before
        if new < len(keys):
            self.has_overwrites = True
        if new:
            taken += new * KEY_OVERHEAD_BYTES + sum(map(len, keys))
            if self.ordered or len(cells) >= PART_ROWS:
                self._look_after(new)
        self.resident_bytes += taken
        return taken

    @staticmethod
    def apply_across(
        memtables: Mapping[int, Memtable],
        numbers: Sequence[int],
        keys: Sequence[bytes],
        kinds: int | bytes,
        versions: int | bytes,
        values: Sequence[bytes],
        expiries: int | bytes,
    ) -> int:
        """Apply each row to the memtable with its number, in order. Returns the memory they use, in bytes.

        Returns 0 and changes nothing if a memtable has several parts or a view: use `apply` then.
        """
        parts: dict[int, dict[bytes, bytes]] = {}
        for number, memtable in memtables.items():
            if memtable._full_parts or memtable.newest_view is not None:
                return 0
            parts[number] = memtable._cells
        cells = pack_cells(kinds, versions, expiries, values)
        before = list(map(len, parts.values()))
        _run(map(setitem, map(parts.__getitem__, numbers), keys, cells, strict=False))
        key_bytes, taken = sum(map(len, keys)), sum(map(len, cells))
        row_bytes = (taken + key_bytes) // len(keys) + KEY_OVERHEAD_BYTES
        if sum(map(len, parts.values())) - sum(before) < len(keys):
            for memtable in memtables.values():
                memtable.has_overwrites = True
        for memtable, rows_before in zip(memtables.values(), before, strict=True):
            new = len(memtable._cells) - rows_before
            if new:
                taken += new * KEY_OVERHEAD_BYTES + key_bytes * new // len(keys)
                memtable.resident_bytes += new * row_bytes
                if memtable.ordered or rows_before + new >= PART_ROWS:
                    memtable._look_after(new)
        return taken

    def put_uncounted(self, key: bytes, value: bytes, version: int) -> None:
        """Apply one put. Requires: there is no view, and `count_puts` comes before any other kind of write."""
        cells = self._cells
        for part in self._full_parts:
            if key in part:
                cells = part
        cells[key] = put_cell(version, value)

    def count_puts(self, new: int, taken: int) -> None:
        """Account for calls of `put_uncounted` that added `new` keys and use `taken` bytes."""
        self.resident_bytes += taken
        if new:
            self._look_after(new)

    def _look_after(self, new: int) -> None:
        """Maintain the memtable after `new` rows were added to `_cells`: sort a share of the keys, and start a new part
        if this one is full."""
        if self.ordered and len(self._cells) - self._keys_taken >= RUN_KEYS:
            for _ in range(1 + new // RUN_KEYS):
                self.feed_order()
        if len(self._cells) >= PART_ROWS:
            self._start_part()

    def keys(self) -> Iterable[bytes]:
        """Return all keys, in no particular order."""
        return chain(self._cells, *self._full_parts)

    def parts(self) -> list[Mapping[bytes, bytes]]:
        """Return the cells by key, in disjoint parts of about `PART_ROWS` or fewer. They show later writes."""
        return [*self._full_parts, self._cells]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the cell of each key or None, all from the same moment, to any thread.

        One C call reads all of them, so no other thread can write in between.
        """
        while True:
            cells = self._cells
            if not self._full_parts or not keys:
                found: list[bytes | None] = list(map(cells.get, keys))
            else:
                gets = [part.get for part in (cells, *self._full_parts)]
                every = list(chain.from_iterable(map(map, gets, repeat(keys))))
                found = every[: len(keys)]
                for low in range(len(keys), len(every), len(keys)):
                    found = [cell or other for cell, other in zip(found, every[low : low + len(keys)], strict=True)]
            if cells is self._cells:  # else another thread has started a new part
                return found

    def get_put(self, key: bytes) -> bytes | None:
        """Look up a key like `get`, but return None for a delete too."""
        cell = self.get(key)
        return cell if cell is not None and cell[0] != DELETE else None

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        """See `RangeSource`.

        First sorts all keys that are not sorted yet. To avoid a long step, call `feed_order` until it returns True.
        """
        keys, end = self.read_keys(start, stop, reverse=reverse, rows=rows, bytes_max=bytes_max)
        return span_of(keys, self.cells_of(keys), end, reverse=reverse, bytes_max=bytes_max)

    def read_keys(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int
    ) -> tuple[list[bytes], bytes | None]:
        """Return the keys that `read` chooses from, and the end of the range that they cover."""
        if self._keys_taken < len(self._cells) or self._backlog or self._unsorted_parts:
            while not self.feed_order():
                pass
        if rows > SMALL_READ_ROWS:
            fitting = bytes_max * len(self) // max(1, self.resident_bytes)  # too few if rows were overwritten
            rows = min(rows, max(fitting, SMALL_READ_ROWS))
        return self._order.read(start, stop, reverse=reverse, rows=rows)

    def sorted_keys(self) -> list[list[bytes]]:
        """Return all keys, in disjoint sorted runs that are valid until the next write. Sorts as `read` does."""
        while not self.feed_order():
            pass
        return self._order.runs()

    def cells_of(self, keys: list[bytes]) -> list[bytes]:
        """Return the cells of these keys. Requires: the memtable has all of them."""
        if not self._full_parts:
            return list(map(self._cells.__getitem__, keys))
        found = list(map(self._cells.get, keys))
        for part in self._full_parts:
            found = [cell or other for cell, other in zip(found, map(part.get, keys), strict=True)]
        return found  # type: ignore[return-value]  # never None: all keys are here

    def feed_order(self) -> bool:
        """Sort up to `RUN_KEYS` more keys. Returns whether all keys are sorted."""
        if self._keys_taken == len(self._cells) and not self._backlog and not self._unsorted_parts:
            return True
        self.ordered = True
        if not self._backlog:
            if self._unsorted_parts:
                self._backlog = list(self._unsorted_parts.pop())
            else:
                self._backlog = list(islice(reversed(self._cells), len(self._cells) - self._keys_taken))
                self._keys_taken = len(self._cells)
        if self._backlog:
            self._order.add(self._backlog[-RUN_KEYS:])
            del self._backlog[-RUN_KEYS:]
        return not self._backlog and not self._unsorted_parts and self._keys_taken == len(self._cells)

    def dismantle(self) -> bool:
        """Free a limited part of the memory of an unused memtable. Returns False if nothing is left."""
        if self._backlog or self._unsorted_parts:
            self._backlog, self._unsorted_parts = [], []
            return True
        if self._order.drop_run():
            return True
        if not self._cells and self._full_parts:
            self._cells = self._full_parts.pop()
        pop = self._cells.popitem
        for _ in range(min(DISMANTLED_ROWS, len(self._cells))):
            pop()
        return bool(self._cells or self._full_parts)

    def _save(self, undo: dict[bytes, bytes | None], keys: Sequence[bytes]) -> None:
        """Record the current cells of keys that `undo` does not have yet."""
        unsaved = set(keys).difference(undo)
        undo.update(zip(unsaved, map(self.get, unsaved), strict=True))

    def _start_part(self) -> None:
        """Start a new dict for further keys."""
        if not self._keys_taken:
            self._unsorted_parts.append(self._cells)
        else:
            self._backlog += islice(reversed(self._cells), len(self._cells) - self._keys_taken)
        self._full_parts.append(self._cells)
        self._cells = {}
        self.dicts = (self._cells, *self._full_parts)
        self.get = partial(_find_cell, self.dicts)
        self._keys_taken = 0

    def _update_parts(self, keys: Sequence[bytes], packed: list[bytes]) -> None:
        """Store each cell in the part that has its key; new keys go into `_cells`.

        One C call stores all of them, so that gets in other threads never see half of a batch.
        """
        place = {key: part for part in self._full_parts for key in part.keys() & keys}
        _run(map(setitem, [place.get(key, self._cells) for key in keys], keys, packed, strict=False))


def _find_cell(parts: Sequence[dict[bytes, bytes]], key: bytes) -> bytes | None:
    for part in parts:
        cell = part.get(key)
        if cell is not None:
            return cell
    return None


class MemtableReleaser:
    """Frees the memory of unused memtables, step by step in the background: half a million rows at once would block the
    interpreter for 60 ms.

    Invariant: a memtable is freed only after it was dropped and its last pin was removed.
    """

    __slots__ = ("_background",)

    def __init__(self, background: BackgroundTasks) -> None:
        self._background = background

    def drop(self, memtable: Memtable) -> None:
        """Free the memtable as soon as it has no pins."""
        memtable.dropped = True
        if not memtable.pins:
            self._background.submit(memtable.dismantle)

    def unpin(self, memtable: Memtable) -> None:
        """Remove one pin."""
        memtable.pins -= 1
        if memtable.dropped and not memtable.pins:
            self._background.submit(memtable.dismantle)
