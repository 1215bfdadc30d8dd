"""Key ranges in which a tablet has no live rows, as found by scans.

A queue is read at its front and written at its end. Each read of the first row would pass all rows deleted before it,
until a compaction has removed them. So a scan that passes dead rows notes their range here, and later scans skip it,
in both directions. A range that no scan uses any more is forgotten.

Invariant: no range has a live row. Applying rows calls `written` with their keys; expiring rows and deletes need no
call.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Protocol

from shardkv_node.engine.rows.source import Part

DEAD_ROWS_MIN = 8
"""Number of consecutive dead rows that makes their range worth noting."""
RANGES_MAX = 1 << 16
"""With more ranges in a tablet, the unused ones are forgotten early."""

_FAR_KEY = b"\xff" * 64
"""Where a range ends that a scan has found without an end. Keys above it are never skipped."""

_KEEPS_LOW, _KEEPS_HIGH = 1, 2
"""Flags: which side of a range remains after a write into it. Each side keeps only its own flag until a scan uses it,
so that many writes into a range do not leave as many ranges."""
_USED = 4
_FRESH = _KEEPS_LOW | _KEEPS_HIGH | _USED


class EmptyRanges:
    """The empty ranges of one tablet: [start, stop), disjoint and ascending. Created with the first range."""

    __slots__ = ("_flags", "_starts", "_stops")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._stops: list[bytes] = []
        self._flags = bytearray()

    def __len__(self) -> int:
        return len(self._starts)

    def copy(self) -> EmptyRanges:
        """Return the same ranges, unaffected by later writes."""
        other = EmptyRanges()
        other._starts, other._stops, other._flags = self._starts.copy(), self._stops.copy(), self._flags.copy()
        return other

    def first_after(self, start: bytes) -> bytes:
        """Return a lower bound for the live rows at or after `start`."""
        place = bisect_right(self._starts, start) - 1
        if place < 0 or self._stops[place] <= start:
            return start
        self._flags[place] = _FRESH
        return self._stops[place]

    def last_before(self, stop: bytes) -> bytes:
        """Return an exclusive upper bound for the live rows before `stop`."""
        place = bisect_left(self._starts, stop) - 1
        if place < 0 or self._stops[place] < stop:
            return stop
        self._flags[place] = _FRESH
        return self._starts[place]

    def note(self, start: bytes, stop: bytes) -> None:
        """Note that no row in [start, stop) is live. The ranges that it touches become one."""
        starts, stops = self._starts, self._stops
        low, high = bisect_left(stops, start), bisect_right(starts, stop)
        if low < high:
            start, stop = min(start, starts[low]), max(stop, stops[high - 1])
        starts[low:high], stops[low:high], self._flags[low:high] = (start,), (stop,), (_FRESH,)
        if len(starts) > RANGES_MAX:
            self.forget_unused()

    def written(self, keys: Sequence[bytes]) -> None:
        """Remove these keys of the tablet from the ranges, because they may have live rows now."""
        starts, stops = self._starts, self._stops
        for key in keys:
            place = bisect_right(starts, key) - 1
            if place >= 0 and key < stops[place]:
                self._cut(place, key)

    def forget_unused(self) -> None:
        """Forget the ranges that no scan has used since the last call."""
        used = [place for place, flags in enumerate(self._flags) if flags & _USED]
        self._starts = [self._starts[place] for place in used]
        self._stops = [self._stops[place] for place in used]
        self._flags = bytearray(self._flags[place] & ~_USED for place in used)

    def _cut(self, place: int, key: bytes) -> None:
        flags = self._flags[place]
        sides = (_KEEPS_LOW, self._starts[place], key), (_KEEPS_HIGH, key + b"\0", self._stops[place])
        kept = [(side, start, stop) for side, start, stop in sides if flags & side and start < stop]
        self._starts[place : place + 1] = [start for _, start, _ in kept]
        self._stops[place : place + 1] = [stop for _, _, stop in kept]
        self._flags[place : place + 1] = [side | flags & _USED for side, _, _ in kept]


class HasEmptyRanges(Protocol):
    """A tablet."""

    empty_ranges: EmptyRanges | None


class PageGaps:
    """The `Gaps` of one page of a scan over these tablets: it skips their empty ranges, and notes new ones."""

    __slots__ = ("_began", "_dead_rows", "_reverse", "_tablets")

    def __init__(self, tablets: Sequence[HasEmptyRanges], start: bytes, stop: bytes | None, *, reverse: bool) -> None:
        self._tablets = tablets
        self._reverse = reverse
        self._began = stop if reverse else start
        self._dead_rows = 0
        """Rows passed since the last live one."""

    def skip(self, edge: bytes) -> bytes:
        """See `Gaps`."""
        nearest = None
        for tablet in self._tablets:
            empty_ranges = tablet.empty_ranges
            if empty_ranges is None:
                return edge
            found = empty_ranges.last_before(edge) if self._reverse else empty_ranges.first_after(edge)
            if found == edge:
                return edge
            if nearest is None or (found > nearest) == self._reverse:
                nearest = found
        self._dead_rows += DEAD_ROWS_MIN  # any further row is worth adding to the range
        return edge if nearest is None else nearest

    def passed(self, parts: Sequence[Part], before: Sequence[bytes], live: Sequence[bytes], end: bytes | None) -> None:
        """See `Gaps`."""
        start, stop = self._between(before, live, end)
        if self._reverse:
            rows = sum([high - bisect_left(columns.keys, start, low, high) for columns, low, high in parts])
        else:
            rows = sum([bisect_left(columns.keys, stop, low, high) - low for columns, low, high in parts])
        self.passed_dead(rows, before, live, end)

    def passed_dead(self, rows: int, before: Sequence[bytes], live: Sequence[bytes], end: bytes | None) -> None:
        """See `Gaps`."""
        start, stop = self._between(before, live, end)
        self._dead_rows += rows
        if rows and self._dead_rows >= DEAD_ROWS_MIN and start < stop:
            for tablet in self._tablets:
                if tablet.empty_ranges is None:
                    tablet.empty_ranges = EmptyRanges()
                tablet.empty_ranges.note(start, stop)
        if live:
            self._dead_rows = 0

    def _between(self, before: Sequence[bytes], live: Sequence[bytes], end: bytes | None) -> tuple[bytes, bytes]:
        """Return the range [start, stop) between the last key of `before` and the first of `live`."""
        if self._reverse:
            start = live[0] + b"\0" if live else end or b""
            return start, before[-1] if before else _FAR_KEY if self._began is None else self._began
        start = before[-1] + b"\0" if before else self._began or b""
        return start, live[0] if live else _FAR_KEY if end is None else end
