"""`HistoryRateLimiter`: spreads the background work for watches over time, for all shards of a node together (W25)."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

BEAT_S = 0.09
"""Minimum time between two beats. An expiry is reported this much later at most."""
SHARE = 0.1
"""The share of the node's time, for the scans of all maintainers."""
SAVED_S = 1.0
"""The share of this much time can be saved up, so that a short scan never rests."""
STEP_S_MAX = 0.5
"""No more is charged for a step, or the scans of a node that was paused in one would rest for nine times the pause."""


class HistoryRateLimiter:
    """The limiter that all maintainers of one node share."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._beat: asyncio.Event | None = None
        self._beaten_at = self._rests_until = -inf
        self._turns = asyncio.Lock()

    async def beat(self) -> None:
        """Wait for the next beat. The writes that follow it share a group, and so a sync and an answer to a watcher."""
        if self._beat is None:
            self._beat = asyncio.Event()
            self._loop.call_later(max(0, self._beaten_at + BEAT_S - self._loop.time()), self._strike, self._beat)
        await self._beat.wait()

    def _strike(self, beat: asyncio.Event) -> None:
        self._beat, self._beaten_at = None, self._loop.time()
        beat.set()

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run one step of a scan within the budget. The block must not wait."""
        async with self._turns:
            await asyncio.sleep(max(0, self._rests_until - self._loop.time()))
            started_at = self._loop.time()
            try:
                yield
            finally:
                self._charge(started_at)

    def _charge(self, started_at: float) -> None:
        took_s = min(self._loop.time() - started_at, STEP_S_MAX)
        self._rests_until = max(self._rests_until, started_at - SAVED_S) + took_s / SHARE
