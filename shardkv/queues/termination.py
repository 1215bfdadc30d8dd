"""Turns SIGTERM into a request to stop while a `work` of the main thread runs, and ends children of its handlers."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn


class _Termination:
    """Like an event, but without a lock, which the thread that a signal interrupts might hold."""

    def __init__(self) -> None:
        self.users = 0
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def __call__(self, number: int, frame: object) -> None:
        self._is_set = True


def _restore_in_child() -> None:
    """Let a forked child die of SIGTERM, since nothing reads the flag there."""
    if isinstance(signal.getsignal(signal.SIGTERM), _Termination):
        with suppress(ValueError):  # an interpreter in which the forking thread does not become the main one
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_in_child)


class HandlerNotRun(BaseException):
    """The worker cannot run its handler. It releases the job, and stops with `reason`."""

    def __init__(self, reason: Exception) -> None:
        self.reason = reason


def exit_child(error: BaseException | None) -> NoReturn:
    """End a forked child that has left the handler of a job, with the status that this exception would cause."""
    code = error.code if isinstance(error, SystemExit) else error
    with suppress(OSError, ValueError, AttributeError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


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
