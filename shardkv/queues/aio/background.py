"""Tasks, for the background work of an asyncio queue. Its blocking twin has the same names."""

from __future__ import annotations

import asyncio
import contextvars
import math
import os
from collections.abc import Callable, Coroutine
from typing import Any

_running: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly."""


class AsyncWakeup:
    """An event that one task waits for."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set = self._event.set
        self.clear = self._event.clear

    async def wait(self, seconds: float) -> None:
        timer = None if seconds == math.inf else asyncio.get_running_loop().call_later(max(0, seconds), self.set)
        try:
            await self._event.wait()
        finally:
            if timer is not None:
                timer.cancel()


def new_turn_lock() -> asyncio.Lock:
    """Return a lock that may be held during a request."""
    return asyncio.Lock()


def spawn(work: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
    """Start a task. Its context is empty, or its writes would count as those of the caller's transaction."""
    task = asyncio.get_running_loop().create_task(work(), name=name, context=contextvars.Context())
    _running.add(task)
    task.add_done_callback(_running.discard)


def current_owner() -> object:
    """Return what background work belongs to. Another event loop, or a forked child, has none of this one's."""
    return os.getpid(), asyncio.get_running_loop()
