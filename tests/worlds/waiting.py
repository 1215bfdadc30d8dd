"""Waiting for a condition, in a thread or in an event loop. The limits are generous: a busy machine is no failure."""

import asyncio
import time
from collections.abc import Callable
from typing import Any


def until(condition: Callable[[], object], *, timeout_s: float = 30, what: str = "") -> None:
    """Wait for a condition. Raises AssertionError after `timeout_s`."""
    began = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - began
        assert waited_s < timeout_s, f"not within {timeout_s} s: {what or condition}"
        time.sleep(poll_interval_s(waited_s))


def first_result(attempt: Callable[[], Any], **options: Any) -> Any:
    """Return the first result of `attempt` that is true. `options`: those of `until`."""
    results = []
    until(lambda: results.append(attempt()) or results[-1], **options)
    return results[-1]


async def async_until(condition: Callable[[], object], timeout_s: float = 30) -> None:
    """Wait for a condition while the event loop runs. Raises TimeoutError after `timeout_s`."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.002)


def poll_interval_s(waited_s: float) -> float:
    """A tenth of the time waited so far: long waits cost little CPU, and no wait is much longer than needed."""
    return min(max(waited_s / 10, 0.01), 0.2)
