"""`ExclusiveRun`: lets a job that may kill its workers run alone in its process, across all calls of `work`.

Invariant: while a claim bars a worker, that worker starts no job.
"""

import os
import threading
import time
from weakref import WeakSet


class ExclusiveRun:
    """The runners of one process that have a job, and the one that must be alone. Any thread may call."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._busy: WeakSet[object] = WeakSet()
        self._runner: object = None
        self._worker: object = None
        self._bars_others_until = 0.0

    def claim(self, runner: object, worker: object, seconds: float) -> bool:
        """Keep other jobs from starting, or renew the claim. Returns false if another runner has one.

        Other workers are barred only for `seconds`, because the handler may be waiting for one of their jobs.
        """
        with self._mutex:
            if self._runner not in (None, runner):
                return False
            self._runner = runner
            self._worker = worker
            self._bars_others_until = time.monotonic() + seconds
            return True

    def bars(self, worker: object) -> bool:
        return self._runner is not None and (self._worker is worker or time.monotonic() < self._bars_others_until)

    @property
    def is_quiet(self) -> bool:
        return not self._busy

    def enter(self, runner: object, worker: object) -> bool:
        """Count a runner as busy, unless the claim of another one bars it."""
        with self._mutex:
            if self._runner is not runner and self.bars(worker):
                return False
            self._busy.add(runner)
            return True

    def leave(self, runner: object) -> None:
        """End the job and the claim of a runner, if it has any."""
        with self._mutex:
            self._busy.discard(runner)
            if self._runner is runner:
                self._runner = self._worker = None


_by_pid: dict[int, ExclusiveRun] = {}


def exclusive_run_of_process() -> ExclusiveRun:
    """A forked child has none of its parent's jobs."""
    return _by_pid.setdefault(os.getpid(), ExclusiveRun())
