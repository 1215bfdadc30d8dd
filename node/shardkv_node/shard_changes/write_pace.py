"""`WritePace`: slows the writers of shards while their split or merge does not gain on them."""

import asyncio
from collections.abc import Callable, Collection

from shardkv_node.engine.split_merge.rewrite import FENCE_BYTES
from shardkv_node.engine.write_admission import Backpressure

SHARE_MAX = 1 / 4
"""A round may leave this share of its own work for the next one. So all rounds take a third longer than the first."""
POLL_INTERVAL_S = 0.005


def allowed_bytes_per_s(done_bytes: int, took_s: float, backlog_bytes: int, rounds_left: int) -> float:
    """Return the write rate at which the remaining rounds reduce the backlog to FENCE_BYTES.

    `done_bytes`, `took_s`: of the last round.
    """
    share: float = min(SHARE_MAX, (FENCE_BYTES / backlog_bytes) ** (1 / rounds_left))
    # A small round mostly waits for its turn, so its speed says little. The fence can take this much in any case.
    return max(share * done_bytes, FENCE_BYTES / 2) / max(took_s, POLL_INTERVAL_S)


class WritePace:
    """The limit of one change. `memory_bytes` returns the size of its shards' memtables, which grows with writes."""

    def __init__(self, backpressure: Backpressure, memory_bytes: Callable[[], int]) -> None:
        self._backpressure = backpressure
        self._memory_bytes = memory_bytes
        self._bytes_per_s = 0.0
        self._tablets: Collection[int] = ()
        self._charging: asyncio.Task[None] | None = None

    def limit(self, bytes_per_s: float, tablets: Collection[int]) -> None:
        """Keep the writers of these tablets to this rate until `end`. Slower ones notice nothing."""
        self._tablets = tablets
        self._bytes_per_s = bytes_per_s
        if self._charging is None:
            self._charging = asyncio.get_running_loop().create_task(self._charge())

    def end(self) -> None:
        if self._charging is not None:
            self._charging.cancel()
        self._charging = None
        self._backpressure.end_pause(self)

    async def _charge(self) -> None:
        """Polling keeps this out of the path of every write."""
        size = self._memory_bytes()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            before, size = size, self._memory_bytes()
            if size > before:
                self._backpressure.pause(self, (size - before) / self._bytes_per_s, self._tablets)
