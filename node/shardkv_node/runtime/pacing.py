"""The progress of a transfer, and its rate limit."""

import asyncio
from collections.abc import Callable
from time import monotonic

from shardkv.base.rates import RecentRate
from shardkv.control.shards.node_report import ChangeReport

POLL_INTERVAL_S = 0.2
"""How often a waiting change checks for a new rate or the end of a pause."""


class ChangeProgress:
    """The progress of one change on this node, as reported to the controller and to users."""

    def __init__(self, change: str, shard: int, phase: str) -> None:
        self.change = change
        self.shard = shard
        self.phase = phase
        """One of "ship", "tail", "fence" and "commit"."""
        self.bytes_done = 0
        self.bytes_total = 0
        self.lag = 0
        """Number of writes not yet applied."""
        self.limit_bytes_s = 0
        self.limited_until = 0.0
        """Until then, it waits for its limit. That is its rate, though a slow one gets a piece only now and then."""
        self._rate = RecentRate(monotonic())

    def add(self, size: int) -> None:
        """Count `size` received bytes."""
        self.bytes_done += size
        self._rate.measure(monotonic(), self.bytes_done)

    def report(self) -> ChangeReport:
        measured = self._rate.measure(monotonic(), self.bytes_done)
        return ChangeReport(
            id=self.change,
            shard=self.shard,
            phase=self.phase,
            bytes_done=self.bytes_done,
            bytes_total=self.bytes_total,
            bytes_s=self.limit_bytes_s if monotonic() < self.limited_until else measured,
            lag=self.lag,
        )


class Pacing:
    """Slows transfers down to `rate_bytes_s` (0: no limit), and stops them while `is_paused`. Both can change."""

    def __init__(
        self, progress: ChangeProgress, rate_bytes_s: Callable[[], int], is_paused: Callable[[], bool] = lambda: False
    ) -> None:
        self.progress = progress
        self._rate_bytes_s = rate_bytes_s
        self._is_paused = is_paused
        self._free_at = 0.0
        """When the next transfer may start."""

    async def wait_unpaused(self) -> None:
        while self._is_paused():
            await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for(self, size: int) -> None:
        """Wait until `size` more bytes may be transferred."""
        await self.wait_unpaused()
        rate = self._rate_bytes_s()
        if rate:
            start_at = max(self._free_at, monotonic())
            self._free_at = start_at + size / rate
            while (wait_s := start_at - monotonic()) > 0:
                if self._rate_bytes_s() != rate:
                    self._free_at = self.progress.limited_until = 0.0
                    break
                self.progress.limit_bytes_s = 0 if self._is_paused() else rate
                self.progress.limited_until = max(self.progress.limited_until, start_at + POLL_INTERVAL_S)
                await asyncio.sleep(min(wait_s, POLL_INTERVAL_S))
            await self.wait_unpaused()
