"""How fast compactions really remove flushed tables, whatever limits them: the CPU, the disk, or merges of older runs.

Pure: times are arguments, in seconds.
"""

from collections import deque

JOBS_KEPT = 64
SAMPLE_SHARE = 1 / 4
"""The speed is that of the last jobs which together did this share of the waiting work. Equal tablets reach their
large merges at the same time, so the first of those must soon outweigh the quick jobs before them."""


class CompactionPace:
    """The recent compactions of one store. All sizes are those of tables on level 0."""

    def __init__(self) -> None:
        self._finished: deque[tuple[int, float]] = deque(maxlen=JOBS_KEPT)
        """(removed bytes, duration), newest first."""
        self._running: tuple[int, float] | None = None
        """(bytes of its tablet, start)."""

    def note_start(self, size_bytes: int, now_s: float) -> None:
        self._running = size_bytes, now_s

    def note_end(self, removed_bytes: int, now_s: float) -> None:
        if self._running is not None:
            self._finished.appendleft((removed_bytes, now_s - self._running[1]))
            self._running = None

    def seconds_for(self, waiting_bytes: int, now_s: float) -> float:
        """Return the time that this much work will take. The running job counts as if it ended now."""
        if self._running is None:  # they have failed and pause, so slower writers would not help them
            return 0.0
        running_bytes, started_s = self._running
        done_bytes, spent_s = 0, now_s - started_s
        for removed_bytes, duration_s in self._finished:
            if done_bytes >= waiting_bytes * SAMPLE_SHARE:
                break
            done_bytes += removed_bytes
            spent_s += duration_s
        # A few tiny jobs say little about large ones: nearly all of their time is fixed.
        return spent_s * waiting_bytes / max(done_bytes + running_bytes, waiting_bytes / JOBS_KEPT, 1)
