"""The modules `threading`, `_thread` and `queue` for the client library, on simulated threads."""

import queue
import sys
import threading
from collections import deque
from functools import partial
from types import SimpleNamespace

import greenlet

from tests.simulation.world import scheduler, threads

LIBRARY = ("shardkv.client.", "shardkv.transactions.", "shardkv.admin.", "shardkv.locks.", "shardkv.queues.")


class Lock:
    def __init__(self):
        self._holder, self._waiters = None, threads.Waiters()

    def acquire(self, blocking=True, timeout=-1):
        seconds = 0 if not blocking else None if timeout < 0 else timeout
        if self.locked() and not self._waiters.wait(seconds, lambda: not self.locked()):
            return False
        self._holder = greenlet.getcurrent()
        return True

    def release(self):
        self._holder = None
        self._waiters.wake()

    def locked(self):
        return self._holder is not None

    def __enter__(self):
        return self.acquire()

    def __exit__(self, *error):
        self.release()


class RLock(Lock):
    _depth = 0

    def acquire(self, blocking=True, timeout=-1):
        is_held = self._is_owned() or super().acquire(blocking, timeout)
        self._depth += is_held
        return is_held

    def release(self):
        self._depth -= 1
        if not self._depth:
            super().release()

    def _is_owned(self):
        return self._holder is greenlet.getcurrent()


class Event:
    def __init__(self):
        self._is_set, self._waiters = False, threads.Waiters()

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        self._waiters.wake()

    def clear(self):
        self._is_set = False

    def wait(self, timeout=None):
        return self._waiters.wait(timeout, self.is_set)


class Condition:
    def __init__(self, lock=None):
        self._lock, self._events = lock or RLock(), {}
        self.acquire, self.release = self._lock.acquire, self._lock.release

    def __enter__(self):
        return self.acquire()

    def __exit__(self, *error):
        self.release()

    def wait(self, timeout=None):
        self._events[event := Event()] = None
        depth = getattr(self._lock, "_depth", 1)
        for _ in range(depth):
            self.release()
        try:
            return event.wait(timeout)
        finally:
            self._events.pop(event, None)
            for _ in range(depth):
                self.acquire()

    wait_for = threading.Condition.wait_for

    def notify(self, count=1):
        for event in list(self._events)[:count]:
            del self._events[event]
            event.set()

    def notify_all(self):
        self.notify(len(self._events))


class Queue:
    def __init__(self):
        self._items, self._waiters = deque(), threads.Waiters()

    def put(self, item):
        self._items.append(item)
        self._waiters.wake()

    def get(self, timeout=None):
        if not self._waiters.wait(timeout, lambda: self._items):
            raise queue.Empty
        return self._items.popleft()


class Local:
    """In place of `threading.local`."""

    def __init__(self):
        object.__setattr__(self, "_by_thread", {})

    def __getattr__(self, name):
        return getattr(self._own(), name)

    def __setattr__(self, name, value):
        setattr(self._own(), name, value)

    def _own(self):
        return self._by_thread.setdefault(greenlet.getcurrent(), SimpleNamespace())


def _new_thread(target, args=(), **options):
    return SimpleNamespace(start=partial(_start_new_thread, target, args))


def _start_new_thread(target, arguments):
    threads.Thread(partial(target, *arguments))


def _get_ident():
    return scheduler.stable_hash(greenlet.getcurrent())


def _start_loop():
    """The loop of a `SharedConnection`, which is a part of the calling process."""
    loop = scheduler.current() or scheduler.Loop(threads.OPERATOR)
    return SimpleNamespace(call_soon_threadsafe=loop.call_soon, stop=lambda: None)


def install():
    """Requires: the client library is imported."""
    sys.modules["shardkv.client.blocking.threads"].start_loop = _start_loop
    common = {"RLock": RLock, "get_ident": _get_ident, "TIMEOUT_MAX": threading.TIMEOUT_MAX}
    stand_ins = {
        "threading": SimpleNamespace(
            **common,
            Lock=Lock,
            Event=Event,
            Condition=Condition,
            Thread=_new_thread,
            local=Local,
            current_thread=greenlet.getcurrent,
        ),
        "_thread": SimpleNamespace(**common, allocate_lock=Lock, start_new_thread=_start_new_thread),
        "queue": SimpleNamespace(Queue=Queue, Empty=queue.Empty),
    }
    for module in [module for name, module in sys.modules.items() if name.startswith(LIBRARY)]:
        for name, value in list(vars(module).items()):
            if name in stand_ins and value is sys.modules[name]:
                setattr(module, name, stand_ins[name])
            elif type(value) is threading.local:
                setattr(module, name, Local())
