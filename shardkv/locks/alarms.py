"""Calls functions at given times, from a thread that all locks of a process share.

Most blocks end long before their lock's first extension, and a thread for each would cost more than an engine's lock.

Invariant: while a function is pending, a thread sleeps until `_wakes_at`, which is not after that function's time.
"""

import os
import threading
import time
from collections.abc import Callable
from math import inf

SLEEP_S_MAX = 1.0
"""The thread ends within this time once nothing is pending."""

Alarm = Callable[[], object]


class _Alarms:
    def __init__(self) -> None:
        self._mutex = threading.RLock()  # a signal handler may take a lock too
        self._pending: dict[Alarm, float] = {}
        self._wakes_at = inf

    def add(self, alarm: Alarm, delay_s: float) -> Callable[[], object]:
        now = time.monotonic()
        with self._mutex:
            due_at = self._pending[alarm] = now + delay_s
            is_covered = now < self._wakes_at <= due_at
            if not is_covered:
                self._wakes_at = min(due_at, now + SLEEP_S_MAX)
            wakes_at = self._wakes_at
        if not is_covered:  # outside the mutex, because a green thread switches here
            threading.Thread(target=self._run, args=[wakes_at], name="shardkv-lock-alarms", daemon=True).start()
        return lambda: self._pending.pop(alarm, None)

    def _run(self, wakes_at: float) -> None:
        while wakes_at < inf:
            time.sleep(max(0.0, wakes_at - time.monotonic()))
            wakes_at = self._ring(wakes_at)

    def _ring(self, woke_at: float) -> float:
        """Call what is due, and return the time at which this thread wakes again."""
        with self._mutex:
            now, pending = time.monotonic(), self._pending.copy()
            due = [alarm for alarm, due_at in pending.items() if due_at <= now and self._pending.pop(alarm, 0.0)]
            wakes_at = inf
            if self._wakes_at == woke_at:  # otherwise a newer thread has taken over
                later = [due_at for due_at in pending.values() if due_at > now]
                wakes_at = self._wakes_at = min(*later, now + SLEEP_S_MAX) if later else inf
        for alarm in due:
            alarm()
        return wakes_at


_BY_PID: dict[int, _Alarms] = {}
"""A forked child has neither the thread nor the locks of its parent."""


def call_later(delay_s: float, alarm: Alarm) -> Callable[[], object]:
    """Call `alarm` after `delay_s`; it must not block. Returns a function that cancels this."""
    pid = os.getpid()
    return (_BY_PID.get(pid) or _BY_PID.setdefault(pid, _Alarms())).add(alarm, delay_s)
