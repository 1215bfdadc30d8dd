"""Judges the last report of `backup follow`, for `cluster status` and the status page."""

from collections.abc import Sequence

from shardkv.base.units import time_text

STALLED_AFTER_S = 180
"""`follow` reports once a minute, so this is well beyond what a healthy one shows."""
STALL_ADVICE = "See its output, or start it again. To end it permanently, run `shardkv backup unfollow`."


def describe_stall(age_s: float, every_s: float, behind: Sequence[str]) -> str:
    """Return how far a stalled `follow` has come; "" if it keeps up. `age_s`: of the moment that it last reported."""
    if not behind and age_s - every_s <= STALLED_AFTER_S:
        return ""
    failing = f" It last failed for: {', '.join(behind)}." if behind else ""
    return f"All changes are stored up to {time_text(age_s)} ago.{failing}"


def describe_unprotected(keyspaces: Sequence[str]) -> str:
    return f"Not protected until `backup follow` has finished a backup: {', '.join(keyspaces)}."
