"""What a get reads: the memtables and tables of a tablet at one moment. Any thread may read it, without a lock.

A tablet replaces its view by one assignment when a memtable is frozen or flushed and when its tables change. The view
itself never changes, except that rows are added to its active memtable. What a newer view no longer has can be freed at
any time: memtables are emptied, files deleted. So a result counts only if the view is still the current one afterwards
(see `Tablet.get`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.tables.lookup import TableLookup


class ReadView:
    """One view. Newer rows of a key are in earlier parts: `active`, `frozen` from first to last, then `tables`."""

    __slots__ = ("active", "cached", "frozen", "tables")

    def __init__(
        self,
        active: Memtable,
        frozen: tuple[Memtable, ...],
        tables: TableLookup | ClosedTables,
        cached: Callable[[bytes], bytes | None],
    ) -> None:
        self.active = active
        self.frozen = frozen
        """Newest first."""
        self.tables = tables
        self.cached = cached
        """Returns a value that a get found in `tables`, if it is cached."""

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

    @property
    def ends(self) -> NoReturn:
        raise self._error()

    def get(self, key: bytes) -> NoReturn:
        raise self._error()

    def find(self, key: bytes) -> tuple[Columns, int] | None:
        raise self._error()
