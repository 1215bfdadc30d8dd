"""`BarrierTimeout`: for how long the caller of a barrier asks the nodes to hold their writes. Pure.

A barrier needs all nodes to hold at once, so each must wait for the slowest. A short hold spares the writers if a node
has failed, but no barrier ever succeeds with it on slow machines. So it starts short, and grows as far as the caller's
timeout allows.
"""

HOLD_S = 0.5
"""The first hold."""
HOLD_S_MAX = 30.0
HOLD_SHARE = 0.1
"""The share of the time for which barriers may hold writes. So a hold is also at most this share of the timeout."""
GROWTH = 3
DECAY = 0.9
"""Slow, because the time that a barrier needs varies with the commits that it meets."""


class BarrierTimeout:
    """What one caller has learned from its barriers."""

    def __init__(self) -> None:
        self._wanted_s = HOLD_S

    def next_s(self, timeout_s: float) -> float:
        """Return the hold for the next attempt of a call with this timeout."""
        return bounded_hold_s(min(self._wanted_s, HOLD_SHARE * timeout_s))

    def note(self, hold_s: float, taken_s: float) -> None:
        """Note how long the nodes took to pin, or to give up, in an attempt with this hold."""
        needed_s = GROWTH * min(taken_s, hold_s)
        self._wanted_s = bounded_hold_s(max(needed_s, DECAY * self._wanted_s))


def bounded_hold_s(seconds: float) -> float:
    return min(max(HOLD_S, seconds), HOLD_S_MAX)
