"""Threads, for the background work of a blocking queue. Its asyncio twin has the same names."""

import contextvars
import os
import sys
import threading
from collections.abc import Callable

from shardkv.layers.traced_call import SILENCE, TRACED_CALL


class Wakeup:
    """An event that one thread waits for."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self.set = self._event.set
        self.clear = self._event.clear

    def wait(self, seconds: float) -> None:
        self._event.wait(max(0, min(seconds, threading.TIMEOUT_MAX)))


def new_turn_lock() -> threading.Lock:
    """Return a lock that may be held during a request."""
    return threading.Lock()


def spawn(work: Callable[[], None], name: str) -> None:
    def run() -> None:
        TRACED_CALL.set(SILENCE)
        work()

    threading.Thread(target=run, name=name, daemon=True).start()


def current_owner() -> object:
    """Return what background work belongs to. A forked child has none of its parent's."""
    return os.getpid()


def in_new_context(work: Callable[[], BaseException | None]) -> BaseException | None:
    """Run a function that returns its error, with an empty context."""
    return contextvars.Context().run(work)


def is_cancellation(error: BaseException) -> bool:
    """A blocking function may run an event loop of its own. Other programs should not have to import asyncio."""
    return "asyncio" in sys.modules and isinstance(error, sys.modules["asyncio"].CancelledError)
