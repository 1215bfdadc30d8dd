"""Virtual time, and the event loops of all processes, run by one scheduler.

Invariant: what runs next depends only on the seed. Each story runs in a process of its own, so the state is global.
"""

import asyncio
import contextvars
import heapq
import itertools
import random
import traceback
from collections import deque
from contextlib import contextmanager

START_S = 1000.0
WALL_START_S = 1_800_000_000
SPEED_MAX = 1.09
"""Of a clock. Leases allow for 1.1."""

rng = random.Random()
findings = []
states = set()
serial = itertools.count(1)

_ready = deque()
_timers = []
_now = START_S
_blocked_s = 0.0
"""How long the running callback has been blocked by its disk."""
_current = None
_asyncio_loop = None
"""The loop that asyncio takes to be running. It changes only when it must, since that is a system call."""
_interrupt = None
_hashes = {}
"""By address."""
_hashed = []
"""Kept, so that no address is used again."""


class Killed(BaseException):
    """Ends the running code of a process that has died."""


def now():
    """The monotonic clock. Each reading advances it, so that loops that work "for 2 ms" end."""
    global _now
    _now += 1e-7
    return _now + _blocked_s


def peek():
    """The time, for the simulation's own use."""
    return _now + _blocked_s


def step_started_at():
    """The time at which the running callback began. A fault that comes while it blocks strikes after all of it."""
    return _now


def wall():
    return WALL_START_S + now() + (_current.clock.offset_s if _current else 0)


def block(seconds):
    """Let the running callback take this long. Its process does nothing else in that time."""
    global _blocked_s
    _blocked_s += seconds


@contextmanager
def stopped_clock():
    """Let a check read clocks and disks without changing the story."""
    global _now, _blocked_s
    before = _now, _blocked_s
    try:
        yield
    finally:
        _now, _blocked_s = before


def current():
    """The loop whose callback runs; None in the story itself."""
    return _current


def note(text):
    """Add a line to the trace."""
    for listener in note.listeners:
        listener(f"{_now - START_S:9.4f} {_current.name if _current else '-':9} {text}")


note.listeners = []


def reached(state):
    """Record a rare state that no branch of the product shows. reach.py lists those that seeds must reach."""
    note(f"REACHED {state}")
    states.add(state)


def found(text):
    note(f"FINDING {text}")
    findings.append(text)


def after(delay_s, call, *arguments):
    """Run `call` outside of any process."""
    heapq.heappush(_timers, (_now + delay_s, next(serial), Handle(None, call, arguments, None)))


def interrupt(error):
    """Raise `error` in the story, where it waits now."""
    global _interrupt
    _interrupt = error


def run(seconds, until=None):
    """Run all processes for this long, or until `until()` is true. Returns whether it is."""
    assert _current is None, "a process has blocked on a sleep or a socket"
    try:
        return _run(_now + seconds, until)
    finally:
        _tell_asyncio(None)


def _tell_asyncio(loop):
    global _asyncio_loop
    _asyncio_loop = loop
    asyncio._set_running_loop(loop)


def _run(end, until):
    global _now, _blocked_s, _current, _interrupt
    while not (until and until()):
        if _ready:
            handle = _ready.popleft()
            _now += 2e-6
        elif _timers and _timers[0][0] <= end:
            when, _, handle = heapq.heappop(_timers)
            if when > _now:
                _now = when
        else:
            _now = max(_now, end)
            return False
        loop = handle.loop
        if loop is None:
            _tell_asyncio(None)
            handle.call(*handle.arguments)
            if _interrupt is not None:
                error, _interrupt = _interrupt, None
                raise error
        elif loop.dead or handle.call is None:
            pass
        elif loop.pauses:
            loop.held.append(handle)
        else:
            _current = loop
            if loop is not _asyncio_loop:
                _tell_asyncio(loop)
            try:
                handle.context.run(handle.call, *handle.arguments)
            except Killed:
                pass
            except Exception as error:  # noqa: BLE001
                loop.call_exception_handler({"message": "A callback failed.", "exception": error})
            if loop.after_step is not None and not loop.dead:
                loop.after_step()
            _current = None
            if _blocked_s:
                loop.pause()
                after(_blocked_s, loop.resume)
                _blocked_s = 0.0
    return True


def stable_hash(self):
    """In place of a hash by address: the product iterates over sets of objects."""
    if number := _hashes.get(id(self)):
        return number
    _hashed.append(self)
    return _hashes.setdefault(id(self), len(_hashed))


class Future(asyncio.Future):
    __hash__ = stable_hash


class Task(asyncio.Task):
    __hash__ = stable_hash


def report_lost_exceptions():
    """Report the tasks of running processes that failed unnoticed. asyncio would log them when it frees them."""
    for each in list(_hashed):
        if isinstance(each, Task) and each._log_traceback:
            each.get_loop().call_exception_handler({"message": "A task failed.", "exception": each.exception()})


class Handle:
    __slots__ = ("arguments", "call", "context", "due", "loop")

    def __init__(self, loop, call, arguments, context):
        self.loop, self.call, self.arguments, self.context = loop, call, arguments, context

    def cancel(self):
        self.call = self.arguments = None

    def cancelled(self):
        return self.call is None

    def when(self):
        return self.due


class Clock:
    """The wall clock of a machine, and the clock of its leases. Only that one runs at its own speed."""

    offset_s = 0.0
    _speed, _gained_s = 1.0, 0.0

    def uptime_s(self):
        return now() * self._speed + self._gained_s

    def set_speed(self, speed):
        self._speed, self._gained_s = speed, self._gained_s + peek() * (self._speed - speed)


class Loop(asyncio.AbstractEventLoop):
    """One start of one process. To kill it is to stop scheduling its callbacks."""

    time = staticmethod(now)
    # asyncio calls these two in nearly every step, so they are not written in Python. No set has loops.
    get_debug = staticmethod(bool)
    __hash__ = object.__hash__

    def __init__(self, name, clock=None):
        self.name, self.clock = name, clock or Clock()
        self.dead, self.pauses, self.held = False, 0, []
        self.on_kill = {}
        """Calls, as keys."""
        self.after_step = None
        """Called after each of its callbacks."""
        self._context = contextvars.Context()

    def is_closed(self):
        return False

    def is_running(self):
        return True

    def create_future(self):
        return Future(loop=self)

    def create_task(self, job, *, name=None, context=None, **_):
        task = Task(job, loop=self, name=name, context=context)
        hash(task)  # keeps it after a kill, so that none of its `finally` blocks runs
        return task

    def call_soon(self, call, *arguments, context=None):
        _ready.append(handle := Handle(self, call, arguments, self._context if context is None else context))
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, call, *arguments, context=None):
        handle = Handle(self, call, arguments, self._context if context is None else context)
        handle.due = when
        heapq.heappush(_timers, (when, next(serial), handle))
        return handle

    def call_later(self, delay_s, call, *arguments, context=None):
        return self.call_at(_now + _blocked_s + delay_s, call, *arguments, context=context)

    def call_exception_handler(self, context):
        if not self.dead and context.get("exception") is not None:
            found(f"{self.name}: {context['message']}\n{''.join(traceback.format_exception(context['exception']))}")

    def pause(self):
        self.pauses += 1

    def resume(self):
        self.pauses -= 1
        if not self.pauses:
            _ready.extendleft(reversed(self.held))
            self.held = []

    def kill(self):
        if not self.dead:
            for call in list(self.on_kill):
                call()
            self.dead = True
