"""`ChannelMailboxes`: the messages that have reached this process, for callers in any thread and event loop.

Invariant: a message leaves its mailbox only in the caller's own step, and never through a future. So a cancellation
cannot lose it.
"""

import asyncio
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress

BURST_S = 1.0
"""A message counts against the capacity once it has waited this long. Messages arrive in batches, also after a
failover, and a batch must not overflow a channel whose consumer has had no time to read it."""


class ChannelMailboxes:
    """`capacity_of` returns the capacity of a channel."""

    def __init__(self, expiry_s: float, capacity_of: Callable[[str], int]) -> None:
        self._expiry_s = expiry_s
        self._capacity_of = capacity_of
        self._lock = threading.Lock()
        self._messages: dict[str, deque[tuple[float, bytes]]] = {}
        """With the time of their arrival. No entry is empty."""
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}

    def __contains__(self, channel: str) -> bool:
        """Return whether a channel has a message, which may have expired."""
        return channel in self._messages

    def add(self, messages: Iterable[tuple[str, bytes]]) -> list[str]:
        """Add messages to their channels. Return the channel of each one that was dropped because it is full."""
        now = time.monotonic()
        full = []
        woken: set[asyncio.Future[None]] = set()
        with self._lock:
            for channel, message in messages:
                waiting = self._live_messages(channel, now)
                capacity = self._capacity_of(channel)
                if len(waiting) >= capacity and waiting[capacity - 1][0] <= now - BURST_S:
                    full.append(channel)
                    continue
                waiting.append((now, message))
                self._messages[channel] = waiting
                woken.update(self._waiters.get(channel, ()))
        _wake(woken)
        return full

    def take(self, channel: str) -> bytes | None:
        with self._lock:
            waiting = self._live_messages(channel, time.monotonic())
            if len(waiting) == 1:
                del self._messages[channel]
            return waiting.popleft()[1] if waiting else None

    async def wait(self, channel: str, is_wanted: Callable[[], bool]) -> None:
        """Wait until a channel may have a message, or for `wake_all`. Return at once unless `is_wanted()`."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        with self._lock:
            if channel in self._messages or not is_wanted():
                return
            self._waiters.setdefault(channel, set()).add(woken)
        try:
            await woken
        finally:
            with self._lock:
                self._waiters[channel].remove(woken)
                if not self._waiters[channel]:
                    del self._waiters[channel]

    def wake_all(self) -> None:
        with self._lock:
            waiters = [waiter for of_channel in self._waiters.values() for waiter in of_channel]
        _wake(waiters)

    def drop_expired(self) -> None:
        """Free the messages for consumers that have ended."""
        now = time.monotonic()
        with self._lock:
            for channel in list(self._messages):
                self._live_messages(channel, now)

    def clear(self) -> None:
        with self._lock:
            self._messages.clear()

    def _live_messages(self, channel: str, now: float) -> deque[tuple[float, bytes]]:
        """Drop the expired messages of a channel, and return the others. Requires the lock."""
        waiting = self._messages.get(channel) or deque()
        while waiting and waiting[0][0] <= now - self._expiry_s:
            waiting.popleft()
        if not waiting:
            self._messages.pop(channel, None)
        return waiting


def _wake(waiters: Iterable[asyncio.Future[None]]) -> None:
    """Wake each event loop once, however many members of a group it has."""
    by_loop = defaultdict(list)
    for waiter in waiters:
        by_loop[waiter.get_loop()].append(waiter)
    for loop, of_loop in by_loop.items():
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(_complete, of_loop)


def _complete(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
