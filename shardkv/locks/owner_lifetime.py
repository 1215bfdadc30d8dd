"""Decides for how long a lock is extended automatically: while its object, or the thread or task that took it, lives.

Neither is enough alone. A program may keep only the number that `acquire` returns, or hand the object to another
thread. Once both are gone, nothing can release the lock or still relies on it, so it must expire.
"""

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from weakref import WeakMethod, ref


class LockReference:
    """Refers to a method of a lock object: strongly while its taker lives, and weakly after that.

    `task`: the taker, weakly, because a failed task refers to the lock object through its traceback. Default: the
    calling thread.
    """

    def __init__(self, method: Callable[..., Any], task: ref[Any] | None = None) -> None:
        self._weak = WeakMethod(method)
        self._task = task
        # The end of a thread frees its local values. That also holds for the green threads of gevent and eventlet, and
        # for threads that C code has started, whose `Thread` objects cannot tell whether they have ended.
        self._strong: Any = threading.local() if task is None else SimpleNamespace()
        self._strong.method = method

    def __call__(self) -> Callable[..., Any] | None:
        """Return the method, or None if the lock is abandoned."""
        if self._task is not None:
            task = self._task()
            if task is None or task.done():
                self._strong = None
        else:
            vars(self._strong)  # eventlet keeps the values of the thread that last used a `local`
        return self._weak()
