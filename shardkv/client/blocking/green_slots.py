"""`GreenSlots`: lets the green threads of gevent and eventlet wait for a pooled connection, in order.

They cannot use a `SharedConnection`. Its event loop would be a green thread too: all the others would take it for
their own running loop, a second client could not start one, and a forked child would keep reading the parent's replies.
"""

import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from shardkv.base.forks import call_on_fork
from shardkv.errors import DeadlineExceeded


def threads_are_green() -> bool:
    """Return whether gevent or eventlet has replaced the threads of this process."""
    start = sys.modules["_thread"].start_new_thread
    return str(getattr(start, "__module__", "")).startswith(("gevent", "eventlet"))


class GreenSlots:
    """Gives a slot to `size` callers at a time: the first ones in its queue."""

    def __init__(self, size: int) -> None:
        self._size = size
        self.on_fork()
        call_on_fork(self)

    def on_fork(self) -> None:
        self._lock = threading.RLock()
        self._queue: deque[threading.Event] = deque()

    @contextmanager
    def slot(self, timeout_s: float, deadline: float) -> Iterator[None]:
        """Wait for a slot until `deadline` (monotonic), and keep it during the block. Raises DeadlineExceeded."""
        queue, is_due = self._queue, threading.Event()
        try:
            with self._lock:
                queue.append(is_due)
                must_wait = len(queue) > self._size
            if must_wait and not is_due.wait(min(deadline - time.monotonic(), threading.TIMEOUT_MAX)):
                message = f"All {self._size} connections of this client were in use for {timeout_s:g} s."
                raise DeadlineExceeded(message, hint="Raise `connections_max`.")
            yield
        finally:
            with self._lock:
                queue.remove(is_due)
                if len(queue) >= self._size:
                    queue[self._size - 1].set()
