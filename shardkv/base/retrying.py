"""Applies an `OutagePolicy` with the real clock."""

import random
import time
from collections.abc import Callable

from shardkv.base.outages import OutagePolicy
from shardkv.errors import ShardKVError


def next_pause_s(
    policy: OutagePolicy, error: ShardKVError, *, started_at: float | None = None, least_s: float = 0
) -> float:
    """Return the pause before the next attempt, or raise `error`."""
    return policy.pause_s(error, time.monotonic(), random.random(), started_at=started_at, least_s=least_s)


def wait_or_raise(policy: OutagePolicy, error: ShardKVError, on_wait: Callable[[ShardKVError], object]) -> None:
    """Report `error` to `on_wait` and sleep until the next attempt, or raise it."""
    pause_s = next_pause_s(policy, error)
    on_wait(error)
    time.sleep(pause_s)


def retry[Result](
    call: Callable[[], Result], policy: OutagePolicy, on_wait: Callable[[ShardKVError], object]
) -> Result:
    """Repeat `call` for as long as the policy allows."""
    while True:
        try:
            return call()
        except ShardKVError as error:
            wait_or_raise(policy, error, on_wait)
