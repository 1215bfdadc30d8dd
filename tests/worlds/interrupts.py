"""A signal handler that runs at every step of a call in turn."""

import gc
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

EVENTS = {"call", "return", "c_return"}
"""Handlers of signals run when a function begins and when one has returned."""


class Interrupted(Exception):
    """What a handler raised."""


def interrupt() -> None:
    raise Interrupted


def everywhere(call: Callable[[], object], handler: Callable[[], object] = interrupt) -> Iterator[int]:
    """Make the call again and again, with the handler run at its first step, at its second, and so on to its end.

    The garbage collector runs only between the calls: an exception raised in a finalizer that it calls is swallowed,
    and pytest keeps it, with the frames of our call and the connection in them.
    """
    step = 0
    left = 0

    def watch(frame: FrameType, event: str, argument: Any) -> None:
        nonlocal left
        if event == "c_return" and argument.__name__ == "__enter__":
            return  # Python runs no handler between taking a lock and the start of its `with` block
        if event in EVENTS and not frame.f_code.co_filename.endswith("_weakrefset.py"):  # which would swallow it
            left -= 1
            if not left:
                sys.setprofile(None)
                handler()

    while left <= 0:
        step += 1
        left = step
        gc.disable()
        sys.setprofile(watch)
        try:
            call()
        except Interrupted:
            pass
        finally:
            sys.setprofile(None)
            gc.enable()
        yield step
