"""The background threads of a blocking client. The simulation replaces `start_loop`.

They avoid `threading`, which takes locks: a signal handler may call the client at any point.
"""

import _thread
from collections import deque
from collections.abc import Callable
from contextlib import suppress
lazy import asyncio


class Handover[T]:
    """Passes results from any thread to one that waits for them.

    A `queue.Queue` stays locked if a signal handler raises at the wrong step.
    """

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._arrival = _thread.allocate_lock()
        """Released by `put`, to wake the waiting thread. It guards nothing."""
        self._arrival.acquire()

    def put(self, item: T) -> None:
        self._items.append(item)
        with suppress(RuntimeError):  # it is released already
            self._arrival.release()

    def get(self, timeout_s: float) -> T | None:
        """Remove and return the oldest item. None: none arrived in time."""
        while True:
            with suppress(IndexError):
                return self._items.popleft()
            if not self._arrival.acquire(timeout=max(0.0, timeout_s)):
                return None


def start_thread(run: Callable[[], object]) -> None:
    """Start a thread that does not keep the process alive. Raises RuntimeError if no more can be started."""
    _thread.start_new_thread(run, ())


def start_loop() -> asyncio.AbstractEventLoop:
    """Run a new event loop in a thread, until it is stopped. Raises RuntimeError, and OSError without descriptors."""
    loop = asyncio.SelectorEventLoop()

    def run() -> None:
        loop.run_forever()
        loop.close()

    try:
        start_thread(run)
    except RuntimeError:
        loop.close()
        raise
    return loop
