"""Holds Ctrl-C back during short steps that must not stop half-way, such as pinning a snapshot."""

from collections.abc import Callable
from importlib import import_module

_signal = import_module("_signal")
"""The functions of `signal` without their conversion to enums, which takes longer than the system calls."""


def uninterrupted(step: Callable[[], None]) -> None:
    """Call `step`, and raise a KeyboardInterrupt only after it. A program's own handler of SIGINT is left alone."""
    if _signal.getsignal(_signal.SIGINT) is not _signal.default_int_handler:
        return step()
    received: list[int] = []
    try:
        _signal.signal(_signal.SIGINT, lambda number, frame: received.append(number))
    except ValueError:  # not the main thread, which alone is interrupted
        is_held_back = False
    else:
        is_held_back = True
    try:
        return step()
    finally:
        if is_held_back:
            _signal.signal(_signal.SIGINT, _signal.default_int_handler)
        if received:
            raise KeyboardInterrupt
