"""Turns SIGTERM into a request to stop, for as long as a `work` of the main thread runs."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


class _Termination:
    """Like an event, but without a lock, which the thread that a signal interrupts might hold."""

    def __init__(self) -> None:
        self.users = 0
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def __call__(self, number: int, frame: object) -> None:
        self._is_set = True


@contextmanager
def termination() -> Iterator[_Termination]:
    """Yield a flag that SIGTERM sets. It stays clear if the program handles or ignores that signal itself."""
    is_main = threading.current_thread() is threading.main_thread()
    handler = signal.getsignal(signal.SIGTERM)
    flag = handler if isinstance(handler, _Termination) else _Termination()
    if not is_main or (handler is not flag and handler is not signal.SIG_DFL):
        yield flag
        return
    signal.signal(signal.SIGTERM, flag)
    flag.users += 1  # the tasks of an event loop share it
    try:
        yield flag
    finally:
        flag.users -= 1
        if not flag.users and signal.getsignal(signal.SIGTERM) is flag:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
