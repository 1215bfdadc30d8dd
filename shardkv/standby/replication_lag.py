"""`ReplicationLag`: how old the data of a standby is at most, without trusting a wall clock (Y12). Pure.

An end that one read of the location lacked, and the next one has, was written after the first read began. Its `age_ms`
says how old its data was then. Both are spans of monotonic time, so no wrong clock changes their sum. What this cannot
see is a location that delivers late. The status covers that with the wall clocks.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping

from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.series_ends import SeriesEnd

ENDS_KEPT = 1000
"""For each series that the standby is behind in. Beyond that, it keeps every second one."""


class ReplicationLag:
    """All times are those of the monotonic clock. It outlasts the errors of an applier."""

    def __init__(self) -> None:
        self._read_at: float | None = None
        self._last: dict[str, tuple[int, int]] = {}
        """By series: the number and time of the latest end so far. A copy of a location may go back for a moment."""
        self._current_at: dict[str, list[tuple[int, float]]] = {}
        """By series: the numbers of points, each with a time at which it was still the state of its keyspace."""
        self._keyspaces: dict[str, float | None] = {}
        self.data_at: float | None = None
        """A time at which the source had nothing that the standby lacks. None: unknown."""

    def note_ends(self, ends: Iterable[SeriesEnd], read_at: float) -> None:
        """`read_at`: when the read began."""
        recorded = set()
        for end in ends:
            series, number = end.stored[:2]
            recorded.add(series)
            is_new = (number, end.last_ms) > self._last.get(series, (0, 0))
            if is_new:
                self._last[series] = number, end.last_ms
            if is_new and self._read_at is not None and end.age_ms is not None:
                earlier = [each for each in self._current_at.get(series, ()) if each[0] < number]
                earlier = earlier[::2] if len(earlier) >= ENDS_KEPT else earlier
                self._current_at[series] = [*earlier, (number, self._read_at - end.age_ms / 1000)]
        self._current_at = {series: times for series, times in self._current_at.items() if series in recorded}
        self._read_at = read_at

    def current_at(self, point: Stored) -> float | None:
        """Return a time at which a keyspace had no change beyond this restore point."""
        times = self._current_at.get(point.series, [])
        count = bisect_right(times, point.number, key=lambda each: each[0])
        return times[count - 1][1] if count else None

    def note_positions(self, points: Mapping[str, Stored | None], damaged: Collection[str]) -> None:
        """`points`: of all keyspaces that the standby should have; None: it has no copy. `damaged`: it has lost one."""
        before, self._keyspaces = self._keyspaces, {}
        for name, point in points.items():
            reached_at = None if point is None else self.current_at(point)
            # A keyspace that is new here did not exist at `data_at`.
            self._keyspaces[name] = before.get(name, self.data_at) if reached_at is None else reached_at
            if name in damaged:
                self._keyspaces[name] = None
            if point is not None and reached_at is not None:
                times = self._current_at[point.series]
                del times[: bisect_right(times, point.number, key=lambda each: each[0]) - 1]
        known = [at for at in self._keyspaces.values() if at is not None]
        self.data_at = min(known) if known and len(known) == len(points) else None

    def forget(self) -> None:
        """The standby's data may have changed without this object."""
        self._keyspaces, self.data_at = {}, None
