"""The threads of a process, as greenlets that the scheduler runs. A thread gives way only where it would block."""

import math

import greenlet

from tests.simulation.world import scheduler

OPERATOR = "operator"
"""The machine on which the story runs."""

_story = greenlet.getcurrent()
_all = []
"""Kept after a kill, so that none of their `finally` blocks runs."""


class Thread(greenlet.greenlet):
    def __init__(self, run):
        super().__init__(run, _story)
        self.loop = scheduler.current() or scheduler.Loop(OPERATOR)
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


class Waiters:
    """The threads that wait for something. The story may wait too, which runs the scheduler."""

    def __init__(self):
        self._threads = {}

    def wait(self, seconds, until):
        """Block until `until()` is true, which is checked at each `wake`. Returns whether it is. None: no limit."""
        seconds = math.inf if seconds is None else seconds
        if (thread := current()) is None:
            return scheduler.run(seconds, until)
        end = scheduler.peek() + seconds
        while not until():
            if scheduler.peek() >= end:
                return False
            self._threads[thread] = thread.loop.call_at(end, thread.switch) if end < math.inf else None
            thread.parent.switch()
            self._threads.pop(thread, None)
        return True

    def wake(self):
        for thread in self._threads:
            thread.loop.call_soon(self._resume, thread)

    def _resume(self, thread):
        if thread in self._threads:
            if timer := self._threads[thread]:
                timer.cancel()
            thread.switch()


def sleep(seconds):
    """In place of `time.sleep`."""
    if thread := current():
        thread.sleep(seconds)
    else:
        scheduler.run(seconds)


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
