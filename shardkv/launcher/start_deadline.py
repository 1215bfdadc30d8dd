"""`StartDeadline`: how long to wait for processes that start. A large store, or many nodes, can outlast any fixed time.

Invariant: only progress that is new extends the wait, so a node that crashes at the same point again ends it.
"""

import time
from collections.abc import Iterable
from pathlib import Path

from shardkv.launcher.processes import last_log_line

OPENING_EVENT = " store_opening "
"""In the lines that a node logs while it replays its log and opens its tables."""
REGISTERED_EVENT = b" node_registered "
"""In the line that a node logs when it has registered. While many do, the metadata process is too busy to tell."""


class StartDeadline:
    """Passes `timeout_s` after the last progress. `logs`: those of the nodes whose progress counts."""

    def __init__(self, timeout_s: float, logs: Iterable[Path] = (), *, started: float | None = None) -> None:
        self.timeout_s = timeout_s
        self._logs = list(logs)
        self._end = (time.monotonic() if started is None else started) + timeout_s
        self._seen: set[tuple[Path, str]] = set()
        self._unregistered = {log: _size_of(log) for log in self._logs}
        """The logs without a new registration, each with the end of its earlier lines."""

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
        for log, offset in [*self._unregistered.items()]:
            if _has_registered(log, offset):
                del self._unregistered[log]
                self.renew()
        return time.monotonic() >= self._end


def _size_of(log: Path) -> int:
    try:
        return log.stat().st_size
    except OSError:
        return 0


def _has_registered(log: Path, offset: int) -> bool:
    try:
        with log.open("rb") as file:
            file.seek(offset)
            return REGISTERED_EVENT in file.read()
    except OSError:
        return False
