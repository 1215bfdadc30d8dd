"""`LockWaiters`: the threads that wait for the locks of an engine. See `shardkv.locks.queues`."""

import threading
import time

from shardkv.locks.queues import LockQueues


class LockWaiters:
    """Any thread may call its methods."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._queues = LockQueues()
        self._wakeups: dict[bytes, threading.Event] = {}

    def ask(self, key: bytes, waiter: bytes, waited_s: float | None, *, is_free: bool) -> int:
        """Return the position of a waiter. With `waited_s` None, remove it."""
        with self._mutex:
            if waited_s is None:
                self._queues.leave(key, waiter, is_free=is_free)
                self._wakeups.pop(waiter, None)
                return 0
            position = self._queues.ask(key, waiter, waited_s, is_free=is_free, now=time.monotonic())
            if position and waiter not in self._wakeups:
                self._wakeups[waiter] = threading.Event()
            return position

    def pause(self, waiter: bytes, seconds: float) -> None:
        """Sleep for this long, or until the waiter is next."""
        if wakeup := self._wakeups.get(waiter):
            wakeup.wait(seconds)
            wakeup.clear()

    def on_release(self, key: bytes) -> None:
        """Wake the first waiter of a lock."""
        with self._mutex:
            if wakeup := self._wakeups.get(self._queues.first(key) or b""):
                wakeup.set()
