"""`LockQueues`: the order in which waiters may try to take locks. Pure. A node has one, and so does an engine.

The order is advice. Only the lock's key excludes other holders, so a waiter that ignores the order is unfair but
safe. Nothing is stored: each request has the waiter's age, which restores its place after a
failover, or after it was dropped.
"""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

GRACE_S = 0.5
"""A lock that stays free for this long loses its silent waiters, all at once: they are dead or frozen."""
ASK_INTERVAL_S = 30.0
"""A waiter asks at least this often while the lock is held. It is forgotten after three such times."""
WAITERS_MAX = 100_000
"""The waiters of all locks together. Beyond it, the waiter that has been silent for the longest is forgotten."""


class _Waiter(NamedTuple):
    since: float
    asked_at: float


@dataclass(slots=True)
class _Queue:
    order: list[tuple[float, bytes]] = field(default_factory=list)
    """The start of each wait with its waiter, sorted."""
    free_since: float | None = None


class LockQueues:
    """The waiters of all locks. Times are in seconds. `is_free`: whether the lock's key is absent now."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _Queue] = {}
        self._waiters: OrderedDict[tuple[Hashable, bytes], _Waiter] = OrderedDict()
        """By lock and waiter, in the order of their last requests."""

    def ask(self, lock: Hashable, waiter: bytes, waited_s: float, *, is_free: bool, now: float) -> int:
        """Return the position of a waiter, from 1. With 0 it was not queued, because nothing is in its way."""
        self._forget_silent(now)
        if is_free and lock not in self._queues:
            return 0
        queue = self._queues.setdefault(lock, _Queue())
        known = self._waiters.pop((lock, waiter), None)
        since = now - waited_s if known is None else known.since
        self._waiters[lock, waiter] = _Waiter(since, now)
        if known is None:
            insort(queue.order, (since, waiter))
        if not is_free:
            queue.free_since = None
        elif queue.free_since is None:
            queue.free_since = now
        elif now - queue.free_since >= GRACE_S:
            queue.free_since = now
            for _, other in list(queue.order):
                if now - self._waiters[lock, other].asked_at >= GRACE_S:
                    self._remove(lock, other)
        return bisect_left(queue.order, (since, waiter)) + 1

    def leave(self, lock: Hashable, waiter: bytes, *, is_free: bool) -> None:
        """Remove a waiter that has taken the lock, or no longer wants it."""
        if not is_free and lock in self._queues:
            self._queues[lock].free_since = None
        if (lock, waiter) in self._waiters:
            self._remove(lock, waiter)

    def first(self, lock: Hashable) -> bytes | None:
        """Return the waiter that is next."""
        return self._queues[lock].order[0][1] if lock in self._queues else None

    def _forget_silent(self, now: float) -> None:
        while self._waiters:
            (lock, waiter), oldest = next(iter(self._waiters.items()))
            if len(self._waiters) < WAITERS_MAX and now - oldest.asked_at < 3 * ASK_INTERVAL_S:
                return
            self._remove(lock, waiter)

    def _remove(self, lock: Hashable, waiter: bytes) -> None:
        order = self._queues[lock].order
        del order[bisect_left(order, (self._waiters.pop((lock, waiter)).since, waiter))]
        if not order:
            del self._queues[lock]
