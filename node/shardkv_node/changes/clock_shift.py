"""Measures how far the clock of a move's target is ahead of its source's, so that TTLs survive the move.

The source reads its clock at some time between the request and the answer, so each exchange bounds the difference from
both sides (Cristian, "Probabilistic clock synchronization", 1989).

Invariant: equal clocks give no shift, however slow the answers are.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from shardkv.wire.messages import MoveBegun

CLOCK_SKEW_MS_MIN = 500
"""Smallest clock difference for which expiry times are adjusted; smaller ones cannot be measured reliably."""
UNCERTAINTY_MS_MAX = 500
MEASUREMENTS_MAX = 4
"""A slow exchange is repeated, but not forever: a move over a slow link must finish too."""


async def begin_with_shift(
    begin: Callable[[], Awaitable[MoveBegun]], time_ms: Callable[[], int]
) -> tuple[MoveBegun, int]:
    """Start a round of a move. Return the source's last answer, and the milliseconds to add to its expiries."""
    lower_bounds, upper_bounds = [], []
    for _ in range(MEASUREMENTS_MAX):
        sent_ms = time_ms()
        begun = await begin()
        if not begun.clock_ms:
            return begun, 0
        lower_bounds.append(sent_ms - begun.clock_ms)
        upper_bounds.append(time_ms() - begun.clock_ms)
        if min(upper_bounds) - max(lower_bounds) <= UNCERTAINTY_MS_MAX:
            break
    certain_ms = min(max(0, *lower_bounds), *upper_bounds)  # the possible difference that is closest to 0
    return begun, certain_ms if abs(certain_ms) >= CLOCK_SKEW_MS_MIN else 0
