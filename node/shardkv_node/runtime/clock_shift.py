"""Measures how far the clock of a move's target is ahead of its source's, so that TTLs survive the move.

The source reads its clock at some time between the request and the answer, so each exchange bounds the difference from
both sides (Cristian, "Probabilistic clock synchronization", 1989).

Invariant: equal clocks give no shift, however slow the answers are.
"""

from collections.abc import Awaitable, Callable

CLOCK_SKEW_MS_MIN = 500
"""Smallest clock difference for which expiry times are adjusted; smaller ones cannot be measured reliably."""
UNCERTAINTY_MS_MAX = 500
MEASUREMENTS_MAX = 4
"""A slow exchange is repeated, but not forever: a move over a slow link must finish too."""


async def measure_shift(source_time_ms: Callable[[], Awaitable[int]], time_ms: Callable[[], int]) -> int:
    """Return the milliseconds to add to the expiries of the source."""
    lower_bounds, upper_bounds = [], []
    for _ in range(MEASUREMENTS_MAX):
        sent_ms = time_ms()
        source_ms = await source_time_ms()
        lower_bounds.append(sent_ms - source_ms)
        upper_bounds.append(time_ms() - source_ms)
        if min(upper_bounds) - max(lower_bounds) <= UNCERTAINTY_MS_MAX:
            break
    certain_ms = min(max(0, *lower_bounds), *upper_bounds)  # the possible difference that is closest to 0
    return certain_ms if abs(certain_ms) >= CLOCK_SKEW_MS_MIN else 0
