"""`Usage`: how much one connection has asked of its server recently."""

WINDOW_S = 5.0
"""Rates cover between one and two such periods."""

Totals = tuple[float, int, int, int]
"""A time, and the calls, rows and bytes up to then."""


class Usage:
    """The `Meter` adds to its counters. The connection counts the bytes of replies, and passes them as `sent_bytes`."""

    __slots__ = ("_newer", "_older", "calls", "request_bytes", "rows")

    def __init__(self, now: float) -> None:
        self.calls = self.rows = self.request_bytes = 0
        self._older: Totals = now, 0, 0, 0
        self._newer = self._older

    def advance(self, now: float, sent_bytes: int) -> None:
        """Drop the oldest period, if it is due."""
        if now - self._newer[0] >= WINDOW_S:
            self._older, self._newer = self._newer, (now, self.calls, self.rows, self.request_bytes + sent_bytes)

    def rates(self, now: float, sent_bytes: int) -> tuple[float, float, float]:
        """Return the recent calls, rows and bytes per second."""
        since, calls, rows, size = self._older
        seconds = max(1.0, now - since)  # the first call of a new connection is no high rate
        size = self.request_bytes + sent_bytes - size
        return (self.calls - calls) / seconds, (self.rows - rows) / seconds, size / seconds
