"""The rows of a tablet on which one write depends.

A write that found a key alive, such as the extension of a lock, may be applied after that key's expiry. A read in
between would find the key expired, and a later one would find it again. So from the earliest expiry among these rows
until the group is applied, reads of the tablet must wait: see `WriteGroup.read_limits`.

Invariant: a key that was found alive stays so for the rest of its write, however long that takes.
"""

from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.write_request import FoundByScan


class WriteReads:
    """Reads one tablet for one write, and lowers the tablet's entry in `limits` to each expiry that it finds.

    Without `needs_values`, a large value may be cut to its start.
    """

    __slots__ = ("_limits", "_needs_values", "_rows", "_tablet")

    def __init__(self, tablet: Tablet, limits: dict[int, int], *, needs_values: bool) -> None:
        self._needs_values = needs_values
        self._tablet = tablet
        self._limits = limits
        self._rows: dict[bytes, tuple[bytes, int, int] | None] = {}

    def get_row(self, key: bytes) -> tuple[bytes, int, int] | None:
        """Return what `Tablet.get_row` or `get_head` does."""
        if key not in self._rows:
            self._rows[key] = row = self._tablet.get_row(key) if self._needs_values else self._tablet.get_head(key)
            if row is not None and row[2]:
                number = self._tablet.number
                self._limits[number] = min(row[2], self._limits.get(number, row[2]))
        return self._rows[key]

    def version_of(self, key: bytes) -> int:
        """Return the version of the key, or 0 if it does not exist."""
        row = self.get_row(key)
        return 0 if row is None else row[1]

    def exists(self, key: bytes) -> bool:
        """Return whether the key exists. This sets no limit: the answer does not change what is written."""
        if key in self._rows:
            return self._rows[key] is not None
        if self._tablet.is_noted(key):
            return self._tablet.get_head(key) is not None
        return self._tablet.exists(key)

    def exist_after_scan(self, keys: list[bytes], found: FoundByScan) -> list[bool]:
        """Return `exists` of each key. Looks up only those that may have changed since the scan."""
        tablet = self._tablet
        if tablet.view is not found.view or NO_EXPIRY != found.first_expiry <= tablet.clock():
            return list(map(self.exists, keys))
        cells = tablet.active.get_many(keys)
        return [cell is None or cell[0] == PUT or self.exists(key) for key, cell in zip(keys, cells, strict=True)]
