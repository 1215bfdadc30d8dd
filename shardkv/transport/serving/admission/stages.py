"""`Stage`: a part of a service that works on a limited amount at a time, such as the writes of the next group. Pure.

Requests for a full stage stay in the server's waiting room, where they have had no effect and can still be refused. A
stage counts only work that advances. What waits for a lock, a watch or a failover must not be in its `used`.
"""

from collections.abc import Callable
from math import inf

ROW_BYTES = 64
"""Work is measured in rows. This many bytes of a request count as another one."""
QUEUEING_S = 0.25
"""Time that load may add to the work of a timed stage. Much less would cost the gain of large groups."""
LATENCY_WEIGHT = 0.25
"""Weight of the newest measurement in the average."""


class Stage:
    """`name`: its work, for messages. `used` and `limit` count requests, or with `in_rows` their rows."""

    def __init__(
        self, name: str, limit: float = inf, used: Callable[[], float] = float, *, in_rows: bool = False
    ) -> None:
        self.name = name
        self.limit = limit
        self.used = used
        self.in_rows = in_rows
        self.latency_s = 0.0
        """How long its work has recently taken, once started."""
        self.on_room: Callable[[], None] | None = None
        """Set by the waiting room while it has requests for this stage."""

    @property
    def is_full(self) -> bool:
        return self.used() >= self.limit

    def amount_of(self, rows: int) -> int:
        """Return what a request with this many rows adds to `used`."""
        return rows if self.in_rows else 1

    def note_room(self) -> None:
        """Report that `used` has fallen."""
        if self.on_room is not None and not self.is_full:
            self.on_room()

    def set_pace(self, share: float) -> None:
        """Let load add only this share of the usual time to its work."""

    def note_latency(self, seconds: float, weight: float = LATENCY_WEIGHT) -> None:
        self.latency_s += (seconds - self.latency_s) * weight


class TimedStage(Stage):
    """A stage whose limit, between `least` and `most`, is as much as it finishes quickly.

    A slow disk or link is not load, and less work would only lower the throughput. So the time is compared with that
    of the smallest work.
    """

    def __init__(self, name: str, least: int, most: int, used: Callable[[], float], *, in_rows: bool = False) -> None:
        super().__init__(name, most, used, in_rows=in_rows)
        self._least = least
        self._most = most
        self.unloaded_s = 0.0
        """How long its smallest work takes."""
        self.pace = 1.0
        """The share of its usual time that load may add to its work."""
        self._is_measured = False
        self.is_reduced = False
        """Whether quick work would raise its limit, however small that work is."""

    def set_pace(self, share: float) -> None:
        if not self._is_measured:
            self.limit = max(self._least, self._most * share)
        elif share < self.pace:  # only its work can show that it takes more again
            self.limit = max(self._least, self.limit * share / self.pace)
        self.pace = share
        self.is_reduced = self.limit < self._most * share

    def note_finished(self, amount: float, seconds: float, slack_s: float, *, is_one_request: bool = False) -> None:
        """Report that work took this long while the stage had this amount. Up to `slack_s` of it was load."""
        self.note_latency(seconds)
        self._is_measured = True
        # The last request that starts may exceed the limit.
        if amount <= 1.5 * self._least or is_one_request or seconds < self.unloaded_s:
            self.unloaded_s = max(0.0, seconds - slack_s)
        queueing_s = QUEUEING_S * self.pace
        # A quick call waits for one group and then for its own, so the pace also takes from the unloaded time. It
        # leaves room for the slack, without which even the smallest work could be too slow.
        base_s = min(self.unloaded_s, self.unloaded_s * self.pace + slack_s)
        allowed_s = max(2 * self.unloaded_s, base_s + queueing_s)
        fitting = amount * allowed_s / seconds if seconds else inf
        if seconds > allowed_s:
            self.limit = max(self._least, min(self.limit, fitting))
        else:
            if seconds < queueing_s / 8:
                fitting = max(fitting, min(2 * self.limit, self._most * self.pace))
            self.limit = min(self._most, max(self.limit, fitting))
        self.is_reduced = self.limit < self._most * self.pace
