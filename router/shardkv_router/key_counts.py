"""The number of keys in each keyspace, for monitoring tools that ask for it again and again.

A count visits every key, so it runs in the background, only on demand, and for a small share of the time.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from shardkv.topology.view import Topology
from shardkv.wire.messages import Count, CountSoFar, ScanRequest
from shardkv_router.cached_value import CachedValue
from shardkv_router.page_memory import PAGE_MEMORY
from shardkv_router.ranges import Ranges
from shardkv_router.scanner import Scanner

PAUSE_FACTOR = 50
PAUSE_MAX_S = 600.0
"""The pause after a count is this multiple of its duration, up to the maximum."""
SAMPLE_KEYS = 1000
SAMPLE_BYTES = 128 * 1024


class KeyCount(NamedTuple):
    keys: int = 0
    expiring: int = 0
    """Number of keys with a TTL. It and their average TTL are estimated from the first SAMPLE_KEYS."""
    average_ttl_ms: int = 0


class KeyCounts:
    """The counts of one router. It checks no rights. `timeout_s`: that of each step of a count."""

    def __init__(self, ranges: Ranges, scanner: Scanner, topology: Callable[[], Topology], timeout_s: float) -> None:
        self._ranges = ranges
        self._scanner = scanner
        self._topology = topology
        self._timeout_s = timeout_s
        self._counts: dict[str, CachedValue[KeyCount]] = {}

    def of(self, keyspace: str) -> CachedValue[KeyCount]:
        """Return the count of a keyspace. During the first one, it has the keys counted so far."""
        if keyspace not in self._counts:
            self._counts[keyspace] = CachedValue(partial(self._count, keyspace), KeyCount(), _pause_s)
        return self._counts[keyspace]

    async def _count(self, keyspace: str) -> KeyCount:
        PAGE_MEMORY.set(None)  # this task may have inherited that of the call before
        shown, so_far = self._counts[keyspace], CountSoFar(0, None)
        while True:
            request = Count(b"", None, so_far=so_far)
            reply = await self._ranges.count(
                lambda: self._topology().keyspace(keyspace), request, self._deadline(), lambda: False
            )
            if not reply.left:
                break
            so_far = CountSoFar.of(reply)
            shown.value = shown.value._replace(keys=max(shown.value.keys, reply.count))
        ttls = await self._sample(keyspace) if reply.count else []
        if not (expiring := [*filter(None, ttls)]):
            return KeyCount(reply.count)
        return KeyCount(reply.count, reply.count * len(expiring) // len(ttls), sum(expiring) // len(expiring))

    async def _sample(self, keyspace: str) -> list[int]:
        """Return the TTLs of the first keys."""
        ttls: list[int] = []
        start: bytes | None = b""
        while start is not None and len(ttls) < SAMPLE_KEYS:
            limit = SAMPLE_KEYS - len(ttls)
            scan = ScanRequest(
                start,
                None,
                reverse=False,
                keys_only=True,
                limit=limit,
                page_bytes=SAMPLE_BYTES,
                shards=None,
                with_ttls=True,
            )
            page = await self._scanner.page(self._topology, keyspace, scan, self._deadline())
            ttls += page.ttls or ()
            start = page.frontier
        return ttls

    def _deadline(self) -> float:
        return asyncio.get_running_loop().time() + self._timeout_s


def _pause_s(duration_s: float) -> float:
    return min(PAUSE_FACTOR * duration_s, PAUSE_MAX_S)
