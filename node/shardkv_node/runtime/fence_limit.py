"""For how long a change may block the requests for a shard, unless `fence_abort_ms` says so.

No safety depends on it. An abort makes the shard available again, but throws away all the work of the change.
"""

from collections.abc import Iterable

from shardkv.metrics import Span
from shardkv.servers.config import NodeSection

BASE_S = NodeSection().fence_abort_ms / 1000
DOUBLINGS_MAX = 3
SYNCS = 16
"""A split syncs about ten times in a row under its fence, and a replica gets only three quarters of the time."""
RECENT_S = 30.0
SLOW_SYNCS_MIN = 3
"""Fewer are a hiccup, not the speed of the disk."""
LIMIT_S_MAX = 45.0
"""The controller aborts a change after a minute without progress."""


def fence_limit_s(attempt: int, slow_syncs: Iterable[Span], now: float) -> float:
    """Return the limit for an attempt of a job, counted from 1, on a disk with these syncs."""
    recent = sorted((end - start for start, end in slow_syncs if now - end <= RECENT_S), reverse=True)
    sync_s = recent[SLOW_SYNCS_MIN - 1] if len(recent) >= SLOW_SYNCS_MIN else 0.0
    doubled_s = BASE_S * (1 << min(attempt - 1, DOUBLINGS_MAX))
    return min(doubled_s + SYNCS * sync_s, LIMIT_S_MAX)
