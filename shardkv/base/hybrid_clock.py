"""A hybrid logical clock: wall time that never goes back and preserves the order of causally related events.

A reading is an unsigned 64-bit integer: milliseconds since 1970 in the upper 48 bits, a counter in the lower 16.
Source: Kulkarni and others, "Logical Physical Clocks", 2014. Pure: the wall clock is an argument.

Invariant: the readings of a clock strictly rise, and are above every reading that it has `observed`.

Expiry uses `steady_ms` instead: wall time that continues at its normal speed if the system clock is set back.
"""

from collections.abc import Callable

COUNTER_BITS = 16
COUNTER_MAX = (1 << COUNTER_BITS) - 1
DRIFT_MS_MAX = 60_000
"""Readings of peers that are further ahead than this are ignored, so that one wrong clock does not affect all
others."""
_END_OF_TIME_MS = 1 << 48


def with_lead(clock: int, caller_clock: int) -> int:
    """Return a router's clock for a request, with the milliseconds by which its caller's is ahead as the counter.

    Deadlines need the router's own steady time, and ignore the counter. Read leases need the later of the two (L7).
    Requires: `caller_clock` is the later one, and the counter of `clock` is 0.
    """
    return clock + min((caller_clock - clock) >> COUNTER_BITS, COUNTER_MAX)


def latest_sent_ms(clock: int) -> int:
    """Return when a request was sent, by the later clock of `with_lead`. A lead that did not fit may be any size."""
    lead_ms = clock & COUNTER_MAX
    return (clock >> COUNTER_BITS) + lead_ms if lead_ms < COUNTER_MAX else _END_OF_TIME_MS


def steady_ms(initial_ms: int, wall_ns: Callable[[], int], monotonic_ns: Callable[[], int]) -> Callable[[], int]:
    """Return a clock of milliseconds since 1970 that starts at `initial_ms` or later, never goes back and never stops.

    It follows the wall clock forward. If that is set back, it continues from its highest reading at the speed of the
    monotonic clock, so that a second always takes a second.
    """
    offset_ns = initial_ms * 1_000_000 - monotonic_ns()

    def now() -> int:
        nonlocal offset_ns
        wall = wall_ns()
        monotonic = monotonic_ns()  # in this order: a pause between them can only set the clock back
        if wall > monotonic + offset_ns:
            offset_ns = wall - monotonic
        return (monotonic + offset_ns) // 1_000_000

    return now


class HybridClock:
    """The clock of a process. `now_ms` returns the wall time in milliseconds since 1970."""

    __slots__ = ("_last", "now_ms")

    def __init__(self, now_ms: Callable[[], int], last: int = 0) -> None:
        self.now_ms = now_ms
        self._last = last

    def tick(self) -> int:
        """Return a new reading."""
        reading, now = self._last + 1, self.now_ms() << COUNTER_BITS
        self._last = reading = now if now > reading else reading  # called for each put, and max() takes twice as long
        return reading

    def time_ms(self) -> int:
        """Return the milliseconds since 1970, never less than in an earlier reading."""
        self._last = max(self._last, self.now_ms() << COUNTER_BITS)
        return self._last >> COUNTER_BITS

    def observe(self, reading: int) -> None:
        """Record a peer's reading: later readings will be above it."""
        if self._last < reading <= (self.now_ms() + DRIFT_MS_MAX) << COUNTER_BITS:
            self._last = reading
