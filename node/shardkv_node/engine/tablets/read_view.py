"""What a get reads: the memtables and tables of a tablet at one moment. Any thread may read it, without a lock.

A tablet replaces its view by one assignment when a memtable is frozen or flushed and when its tables change. The view
itself never changes, except that rows are added to its active memtable. What a newer view no longer has can be freed at
any time: memtables are emptied, files deleted. So a result counts only if the view is still the current one afterwards
(see `Tablet.get`).
"""

from collections.abc import Callable
from typing import NoReturn

from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.read_counts import UNREPORTED


class ReadView:
    """One view. Newer rows of a key are in earlier parts: `active`, `frozen` from first to last, then `tables`."""

    __slots__ = ("active", "cached", "counts", "frozen", "in_memory", "tables")

    def __init__(
        self,
        active: Memtable,
        frozen: tuple[Memtable, ...],
        tables: TableLookup | ClosedTables,
        cached: dict[bytes, bytes],
    ) -> None:
        self.active = active
        self.frozen = frozen
        """Newest first."""
        self.tables = tables
        self.cached = cached
        """Cells that lookups have found in `tables`."""
        self.counts = tables.counts
        self.in_memory = active, frozen, cached, self.counts
        """For a get, which would spend much of a hit on reading these attributes one by one."""

    def frozen_cell(self, key: bytes) -> bytes | None:
        """Return the newest cell of a key in the frozen memtables, or None."""
        for memtable in self.frozen:
            cell = memtable.get(key)
            if cell is not None:
                return cell
        return None


class ClosedTables:
    """The tables of a closed tablet. Every lookup raises an error."""

    def __init__(self, error: Callable[[], Exception]) -> None:
        self._error = error
        self.counts = UNREPORTED

    @property
    def ends(self) -> NoReturn:
        raise self._error()

    def find(self, key: bytes) -> bytes | None:
        raise self._error()

    def find_head(self, key: bytes) -> NoReturn:
        raise self._error()
