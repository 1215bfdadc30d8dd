"""Background tasks: deleting files and freeing the memory of many rows, which would delay the caller.

Deleting a table of 32 MB takes the system some milliseconds, and freeing half a million rows takes Python 60. So a
thread does this in short steps, and releases the interpreter in between.

Invariant: tasks run in the order submitted, each to completion, including those that are left when `close` is called.
"""

import queue
import threading
import time
from collections.abc import Callable
from typing import Protocol

from shardkv_node.engine.files.threads import start_thread

STEP_PAUSE_S = 0.0005
"""Pause between two steps of a task. Other threads that wait for the interpreter get it now, not after the usual 5
ms."""
STEP_PAUSE_MAX_S = 0.0015
"""Up to this, a pause is twice as long as its step, so that requests do not pile up at half load."""
BUSY_PAUSE_FACTOR = 4
"""Beside threads that are at work, a pause is this many times as long. A compaction slows them down too, so they have
little time to spare."""

Step = Callable[[], bool]
"""A step of a task. Computes for a millisecond at most, and returns whether there is more to do."""


class BackgroundTasks(Protocol):
    def submit(self, step: Step) -> None:
        """Call `step` until it returns False. It must not raise."""
        ...

    def close(self) -> None:
        """Finish all tasks. Tasks submitted later run immediately."""
        ...


class InlineTasks:
    """Runs each task inside `submit`."""

    def submit(self, step: Step) -> None:
        while step():
            pass

    def close(self) -> None:
        pass


class ThreadTasks:
    """Runs tasks in a daemon thread, which the first task starts."""

    def __init__(self) -> None:
        self._steps: queue.SimpleQueue[Step | None] = queue.SimpleQueue()
        self._closed = False
        self._thread: threading.Thread | None = None

    def submit(self, step: Step) -> None:
        if not self._closed:
            self._thread = self._thread or start_thread(self._run, "shardkv-chores")
        if self._closed or self._thread is None:
            InlineTasks().submit(step)
        else:
            self._steps.put(step)

    def close(self) -> None:
        self._closed = True
        self._steps.put(None)
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while (step := self._steps.get()) is not None:
            began = time.thread_time()
            while step():
                if not self._closed:
                    self._pause(time.thread_time() - began)
                began = time.thread_time()

    def _pause(self, step_s: float) -> None:
        pause_s = min(max(STEP_PAUSE_S, 2 * step_s), STEP_PAUSE_MAX_S)
        used_before_s = time.process_time()
        time.sleep(pause_s)
        is_busy = time.process_time() - used_before_s > pause_s / 4
        if is_busy and self._steps.empty():  # with a backlog, memory would pile up
            time.sleep((BUSY_PAUSE_FACTOR - 1) * pause_s)
