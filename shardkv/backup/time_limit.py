"""`TimeLimit`: ends a whole backup, restore or promotion as Ctrl-C does, and knows what that leaves.

Invariant: it interrupts only the thread that created it, and only once, so the cleanup can still make requests.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

from shardkv.errors import DeadlineExceeded

CLEANUP_S = 3.0
"""For each request that has to follow the limit."""


class LimitReached(BaseException):
    """The time is up. This is no Exception, since those are retried, or wait for workers that may be stuck."""


class TimeLimit:
    def __init__(self, limit_s: float = inf) -> None:
        self._limit_s = limit_s
        self.ends_at = time.monotonic() + limit_s
        self._thread = threading.get_ident()
        self.is_interrupting = True
        self.leaves("Nothing was changed.", "Repeat the command with a longer limit.")

    @property
    def is_up(self) -> bool:
        return time.monotonic() >= self.ends_at

    def left_s(self) -> float:
        """Return how long the next step may take. Raises LimitReached."""
        left_s = self.ends_at - time.monotonic()
        if not self.is_interrupting or threading.get_ident() != self._thread:
            return max(left_s, CLEANUP_S)
        if left_s <= 0:
            self.lift()
            raise LimitReached
        return left_s

    def lift(self) -> None:
        """Let the command run to its end."""
        self.is_interrupting = False

    @contextmanager
    def lifted(self) -> Iterator[None]:
        before, self.is_interrupting = self.is_interrupting, False
        try:
            yield
        finally:
            self.is_interrupting = before

    def leaves(self, state: str, hint: str) -> None:
        """Record what an interruption leaves from now on, and how to continue."""
        self._state, self._hint = state, hint

    def error(self) -> DeadlineExceeded:
        return DeadlineExceeded(f"Stopped after {self._limit_s:g} s. {self._state}", hint=self._hint)
