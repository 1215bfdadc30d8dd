"""`StartDeadline`: how long to wait for processes that start. A large store takes longer to open than any fixed time.

Invariant: only progress that is new extends the wait, so a node that crashes at the same point again ends it.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from shardkv.launcher.processes import last_log_line

OPENING_EVENT = " store_opening "
"""In the lines that a node logs while it replays its log and opens its tables."""


class StartDeadline:
    """Passes `timeout_s` after the last progress. `logs`: those of the nodes whose progress counts."""

    def __init__(self, timeout_s: float, logs: Iterable[Path] = (), *, started: float | None = None) -> None:
        self.timeout_s = timeout_s
        self._logs = list(logs)
        self._end = (time.monotonic() if started is None else started) + timeout_s
        self._seen: set[tuple[Path, str]] = set()

    def renew(self) -> None:
        """Start the time again."""
        self._end = time.monotonic() + self.timeout_s

    def has_passed(self) -> bool:
        """Check the logs for progress, and return whether the time is over."""
        for log in self._logs:
            progress = last_log_line(log).partition(OPENING_EVENT)[2]
            if progress and (log, progress) not in self._seen:
                self._seen.add((log, progress))
                self.renew()
        return time.monotonic() >= self._end
