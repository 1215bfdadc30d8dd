"""The rate of long work and the time that it has left, as nodes and commands measure and print them. Pure.

Invariant: both follow from what was measured. Work that has stopped has a rate of 0 after WINDOW_S, and no time left.
"""

from collections import deque

from shardkv.base.units import size_text, time_text

WINDOW_S = 5.0
"""How far back a rate reaches. Work advances in pieces, so a shorter window makes the time left jump."""
MARK_INTERVAL_S = 0.5
"""Minimum time between two remembered counts, and thus the shortest time over which a rate is measured."""


class RecentRate:
    """How fast a count has grown in about the last WINDOW_S. Times are in monotonic seconds."""

    def __init__(self, now: float, count: int = 0) -> None:
        self._marks = deque([(now, count)])

    def measure(self, now: float, count: int) -> float:
        """Record the count, and return its growth per second. A lower count than before starts a new measurement."""
        marks = self._marks
        if count < marks[-1][1]:
            marks.clear()
        if not marks or now - marks[-1][0] >= MARK_INTERVAL_S:
            marks.append((now, count))
        while len(marks) > 1 and marks[1][0] <= now - WINDOW_S:
            marks.popleft()
        started, first_count = marks[0]
        return (count - first_count) / (now - started) if now - started >= MARK_INTERVAL_S else 0.0


def seconds_left(bytes_left: int, bytes_s: float) -> float | None:
    """Return how long the rest takes at this rate. None: nothing is left, or nothing advances."""
    return bytes_left / bytes_s if bytes_left > 0 and bytes_s > 0 else None


def progress_text(bytes_done: int, bytes_total: int, bytes_s: float) -> str:
    """Return "30.0 MB of 100.0 MB, 70.0 MB left, 5.0 MB/s, 14 s left". `bytes_total` is 0 if it is not known."""
    rate = f"{size_text(bytes_s)}/s"
    if not bytes_total:
        return f"{size_text(bytes_done)}, {rate}"
    bytes_total = max(bytes_total, bytes_done)  # a total may be an estimate
    bytes_left = bytes_total - bytes_done
    text = f"{size_text(bytes_done)} of {size_text(bytes_total)}, {size_text(bytes_left)} left, {rate}"
    left_s = seconds_left(bytes_left, bytes_s)
    return text if left_s is None else f"{text}, {time_text(left_s)} left"
