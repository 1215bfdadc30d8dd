"""Decides for how long a lock is extended automatically: while its object, or the thread or task that took it, lives.

Neither is enough alone. A program may keep only the number that `acquire` returns, or hand the object to another
thread. Once both are gone, nothing can release the lock or still relies on it, so it must expire.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakMethod, ref


class LockReference:
    """Refers to a method of a lock object: strongly while the `taker` lives, and weakly after that."""

    def __init__(self, method: Callable[..., Any], taker: ref[Any]) -> None:
        self._strong: object = method
        self._weak = WeakMethod(method)
        self._taker = taker
        """Weak, because a failed task refers to the lock object through its traceback."""

    def __call__(self) -> Callable[..., Any] | None:
        """Return the method, or None if the lock is abandoned."""
        if not _is_alive(self._taker()):
            self._strong = None
        return self._weak()


def _is_alive(taker: Any) -> bool:
    if isinstance(taker, threading.Thread):
        return taker in threading.enumerate()  # `is_alive` stays true for a greenlet that has finished
    return taker is not None and not taker.done()
