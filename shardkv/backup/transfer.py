"""`Transfer`: runs the threads that copy files, limits their rate, and reports their progress."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, ThreadPoolExecutor, wait
from time import monotonic
from typing import Literal

from shardkv.backup.results import OnProgress, Progress

REPORT_INTERVAL_S = 0.1


def ignore(progress: Progress) -> None:
    """The default of `on_progress`."""


class Transfer:
    """One attempt. `on_progress` is called in the thread that calls `run`."""

    def __init__(self, phase: Literal["copying", "verifying"], on_progress: OnProgress, rate_bytes_s: int = 0) -> None:
        self._phase = phase
        self._on_progress = on_progress
        self._rate_bytes_s = rate_bytes_s
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._done = self._total = 0
        self._due = monotonic()

    def expect(self, size: int) -> None:
        with self._lock:
            self._total += size

    def count(self, size: int) -> None:
        """Count bytes, and wait as long as the rate requires. Ends the calling worker if another has failed."""
        with self._lock:
            self._done += size
            if self._rate_bytes_s:
                self._due = max(self._due, monotonic() - REPORT_INTERVAL_S) + size / self._rate_bytes_s
            delay_s = self._due - monotonic()
        if self._stopped.wait(max(0.0, delay_s)):
            raise CancelledError

    def run(self, workers: Sequence[Callable[[], None]]) -> None:
        """Run each worker in a thread. Raises the first error, once all have stopped."""
        with ThreadPoolExecutor(max(1, len(workers)), "backup") as threads:
            try:
                running = {threads.submit(worker) for worker in workers}
                while running:
                    finished, running = wait(running, REPORT_INTERVAL_S, FIRST_EXCEPTION)
                    for each in finished:
                        each.result()
                    self._on_progress(Progress(self._phase, self._done, self._total))
            finally:
                self._stopped.set()
