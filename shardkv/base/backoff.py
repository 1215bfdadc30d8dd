"""The pause before a retry, which grows with each failure. Pure: each caller adds its own jitter, and waits."""

GROWTH_STEPS_MAX = 64
"""Enough to reach any limit. Without it, the power would overflow after about 1,000 failures."""


def backoff_s(earlier_failures: int, *, initial_s: float, max_s: float, growth: float = 2.0) -> float:
    """Return the pause after a failure: `initial_s` after the first, then `growth` times the last, up to `max_s`."""
    return min(initial_s * growth ** min(earlier_failures, GROWTH_STEPS_MAX), max_s)
