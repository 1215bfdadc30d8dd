"""`Transfer`: runs the threads that copy files, limits their rate, and reports their progress."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, Future, wait
from time import monotonic
from typing import Literal

from shardkv.backup.results import OnProgress, Progress

REPORT_INTERVAL_S = 0.1
INTERRUPT_WAIT_S = 2.0
"""How long an interrupted command waits for its workers. One may be stuck in an upload for minutes."""


def ignore(progress: Progress) -> None:
    """The default of `on_progress`."""


class Transfer:
    """`on_progress` is called in the thread that calls `run`."""

    def __init__(self, phase: Literal["copying", "verifying"], on_progress: OnProgress, rate_bytes_s: int = 0) -> None:
        self._phase = phase
        self._on_progress = on_progress
        self._rate_bytes_s = rate_bytes_s
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._done = self._total = 0
        self._due = monotonic()
        self.keep_alive: list[Callable[[], None]] = []
        """Functions that `run` calls with each report."""

    def expect(self, size: int) -> None:
        with self._lock:
            self._total += size

    def count(self, size: int, *, is_limited: bool = True) -> None:
        """Count bytes, and wait as long as the rate requires. Ends the calling worker if another has failed."""
        with self._lock:
            self._done += size
            if self._rate_bytes_s and is_limited:
                self._due = max(self._due, monotonic() - REPORT_INTERVAL_S) + size / self._rate_bytes_s
            delay_s = self._due - monotonic()
        if self._stopped.wait(max(0.0, delay_s)):
            raise CancelledError

    def run(self, workers: Sequence[Callable[[], None]]) -> None:
        """Run each worker in a thread. Raises the first error, once all have stopped; the transfer is then over."""
        running: set[Future[None]] = set()
        try:
            running.update(map(_start, workers))
            while running:
                finished, running = wait(running, REPORT_INTERVAL_S, FIRST_EXCEPTION)
                for each in finished:
                    each.result()
                self._on_progress(Progress(self._phase, self._done, self._total))
                for function in self.keep_alive:
                    function()
        except BaseException as error:
            self._stopped.set()
            wait(running, None if isinstance(error, Exception) else INTERRUPT_WAIT_S)
            raise


def _start(worker: Callable[[], None]) -> Future[None]:
    """Run a worker in a thread that, unlike those of an executor, does not keep the process from exiting."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            worker()
            future.set_result(None)
        except BaseException as error:  # noqa: BLE001 (`run` raises it)
            future.set_exception(error)

    threading.Thread(target=run, name="backup", daemon=True).start()
    return future
