"""The threads of a process, as greenlets that the scheduler runs. A thread gives way only where it would block."""

from collections import deque

import greenlet

from shardkv_node.engine.log.syncer import ThreadSyncer
from tests.simulation import scheduler

_all = []
"""Kept after a kill, so that none of their `finally` blocks runs."""


class Thread(greenlet.greenlet):
    def __init__(self, run):
        super().__init__(run)
        self.loop = scheduler.current()
        self.loop.call_later(scheduler.rng.uniform(0.00005, 0.0005), self.switch)
        _all.append(self)

    def sleep(self, seconds):
        self._timer = self.loop.call_later(seconds, self.switch)
        self.parent.switch()

    def wait_out(self):
        """Block the event loop until the sleep of this thread is over."""
        scheduler.block(max(0, self._timer.when() - scheduler.peek()))
        self._timer.cancel()
        self.switch()

    def join(self):
        """Does not wait: only a process that exits joins its threads."""


def current():
    """The running thread; None on an event loop."""
    running = greenlet.getcurrent()
    return running if isinstance(running, Thread) else None


def run_in_executor(loop, executor, call, *arguments):
    def work():
        try:
            result = call(*arguments)
        except Exception as error:  # noqa: BLE001
            loop.call_soon(lambda error=error: future.done() or future.set_exception(error))
        else:
            loop.call_soon(lambda: future.done() or future.set_result(result))

    future = loop.create_future()
    Thread(work)
    return future


class Pool:
    """In place of `ThreadPoolExecutor`."""

    def __init__(self, *arguments, **options):
        pass

    def submit(self, call, *arguments):
        return run_in_executor(scheduler.current(), None, call, *arguments)

    def shutdown(self, **options):
        pass


class Lock:
    """A lock that a thread holds while it waits for the disk."""

    def __init__(self):
        self._holder = None

    def __enter__(self):
        while self._holder is not None:
            if thread := current():
                thread.sleep(max(0, self._holder._timer.when() - scheduler.peek()) + 1e-6)
            else:
                self._holder.wait_out()
        self._holder = current()

    def __exit__(self, *error):
        self._holder = None


class _Event:
    def __init__(self):
        self._is_set, self._waiter, self._timer = False, None, None

    def set(self):
        self._is_set = True
        if self._waiter is not None:
            self._waiter.loop.call_soon(self._wake)

    def clear(self):
        self._is_set = False

    def wait(self, seconds=None):
        if not self._is_set:
            self._waiter = current()
            self._timer = None if seconds is None else self._waiter.loop.call_later(seconds, self._wake)
            self._waiter.parent.switch()

    def _wake(self):
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            if self._timer is not None:
                self._timer.cancel()
            waiter.switch()


class _Queue:
    def __init__(self):
        self._items, self._filled = deque(), _Event()

    def put(self, item):
        self._items.append(item)
        self._filled.set()

    def get(self):
        while not self._items:
            self._filled.clear()
            self._filled.wait()
        return self._items.popleft()


class Syncer(ThreadSyncer):
    """The real syncer on a simulated thread."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._queue, self._wake, self._thread = _Queue(), _Event(), Thread(self._run)
