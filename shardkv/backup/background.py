"""`BackgroundCall`: a function that runs in a thread of its own, so that a slow one delays nothing else."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

READS_IN_FLIGHT_MAX = 32
"""A request to S3 takes tens of milliseconds, however small its object is."""


def start_thread(run: Callable[[], None]) -> None:
    """Unlike the threads of an executor, this one does not keep the process from exiting."""
    threading.Thread(target=run, name="backup", daemon=True).start()


class BackgroundCall[R]:
    def __init__(self, work: Callable[[], R]) -> None:
        self._work = work
        self._done = threading.Event()
        self._error: BaseException | None = None
        start_thread(self._run)

    def _run(self) -> None:
        try:
            self._result = self._work()
        except BaseException as error:  # noqa: BLE001 (`result` raises it)
            self._error = error
        self._done.set()

    @property
    def is_done(self) -> bool:
        return self._done.is_set()

    def wait(self, timeout_s: float) -> None:
        self._done.wait(timeout_s)

    def result(self) -> R:
        """Wait for the function, and return its result or raise its error."""
        self._done.wait()
        if self._error is not None:
            raise self._error
        return self._result


def read_ahead[T, R](
    read: Callable[[T], R], items: Iterable[T], share_of: Callable[[T], float] = lambda item: 0.0
) -> Iterator[R]:
    """Like `map`, but with several calls in flight. `share_of`: how much of the allowed memory a result takes."""
    jobs: deque[tuple[BackgroundCall[R], float]] = deque()
    for item in items:
        share = max(share_of(item), 1 / READS_IN_FLIGHT_MAX)
        while jobs and share + sum(taken for _, taken in jobs) > 1:
            yield jobs.popleft()[0].result()
        jobs.append((BackgroundCall(partial(read, item)), share))
    while jobs:
        yield jobs.popleft()[0].result()
