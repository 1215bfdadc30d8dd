"""What a client remembers of the records that it reads with other values than an index has (TABLES.md: mismatch)."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from threading import Lock
from typing import NamedTuple

from shardkv.tables.queries import TableQuery


class IndexMismatch(NamedTuple):
    position: bytes
    """Only the stored values of the record lead there, or only those that the type reads."""
    record_id: bytes
    pending_key: bytes
    """The pending validation that named it. So a task that finds a record repaired cannot undo a newer finding."""


class IndexMismatches:
    """The findings for one transform. They may be outdated, so a caller compares their records again. Thread-safe."""

    def __init__(self) -> None:
        self.found: list[IndexMismatch] = []
        """Sorted."""
        self.compared_keys = set[bytes]()
        """The pending validations that are still stored, but need no second comparison."""
        self.new_keys = set[bytes]()
        """The pending validations that the client knows of, and has yet to compare."""
        self.unrecorded = set[str]()
        """The NOTES of each transform for which the client has compared all records, but could not record that."""
        self.quiet_checks = 0
        """The checks in a row that have found no new pending validation."""
        self.quiet_periods = 0
        self._found_by_key = Counter[bytes]()
        self._lock = Lock()

    def add(self, mismatches: list[IndexMismatch]) -> None:
        if mismatches:
            with self._lock:
                self.found += mismatches
                self.found.sort()
                self._found_by_key.update(each.pending_key for each in mismatches)

    def discard(self, mismatches: Iterable[IndexMismatch]) -> None:
        """Forget repaired records. The next check compares a pending validation without findings, and can delete it."""
        with self._lock:
            for each in mismatches:
                at = bisect_left(self.found, each)
                if self.found[at : at + 1] == [each]:
                    del self.found[at]
                    self._found_by_key[each.pending_key] -= 1
                    if not self._found_by_key[each.pending_key]:
                        self.compared_keys.discard(each.pending_key)
                        if each.pending_key:
                            self.new_keys.add(each.pending_key)

    def first_in(self, query: TableQuery, count: int) -> list[IndexMismatch]:
        """Return the first `count` findings in the order of a query, and any others at the position of the last."""
        with self._lock:
            low, high = self._place(query.start), self._place(query.stop)
            if high - low > count and query.reverse:
                low = self._place(self.found[high - count].position)
            elif high - low > count:
                high = self._place(self.found[low + count - 1].position + b"\0")
            return sorted(self.found[low:high], reverse=query.reverse)

    def _place(self, position: bytes) -> int:
        return bisect_left(self.found, (position,))
