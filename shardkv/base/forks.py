"""Tells objects that they are in a forked child, so that they drop the parent's connections, threads and locks.

`os.fork` runs a hook for this. A server written in C, such as uWSGI, forks without Python's hooks. So each entry point
of such an object also calls `notice_fork` before it uses its state. Hot paths test `SAME_PROCESS[0]` first, which costs
neither a function call nor, on Linux, a system call.

The locks inside a C library cannot be reset. `fork_lock` keeps a fork from copying them while they are held.
"""

import _thread
import os
from os import getpid
from typing import Protocol
from weakref import WeakSet

from shardkv.base.system import memory_wiped_on_fork


class ForkAware(Protocol):
    """An object that must be reset in a forked child."""

    def on_fork(self) -> None:
        """Reset the object. Called once in each child, before the object is used there. Must not take a lock."""


class _PidMark:
    """Stands in for memory that is wiped on a fork: its item is 0 in every process but the one that set it."""

    def __setitem__(self, index: int, value: int) -> None:
        self._values = {getpid(): value}

    def __getitem__(self, index: int) -> int:
        return self._values.get(getpid(), 0)


SAME_PROCESS = memory_wiped_on_fork() or _PidMark()
"""Item 0 is false from a fork until `notice_fork` has reset all objects."""
SAME_PROCESS[0] = 1

_fork_aware: WeakSet[ForkAware] = WeakSet()
_fork_locks: dict[int, _thread.RLock] = {}
"""A lock for each pid, because an inherited one may be held by a thread that the child lacks."""


def call_on_fork(holder: ForkAware) -> None:
    """Call `holder.on_fork` in every forked child, for as long as the object lives."""
    notice_fork()  # an earlier fork does not concern this object
    _fork_aware.add(holder)


def fork_lock() -> _thread.RLock:
    """Return the lock that `os.fork` waits for. Hold it only to compute: never wait for a peer or log under it."""
    return _fork_locks.setdefault(getpid(), _thread.RLock())


def notice_fork() -> None:
    """Reset all objects if this is a new child. Other threads that call this wait until that is done."""
    if SAME_PROCESS[0]:
        return
    with fork_lock():
        if not SAME_PROCESS[0]:
            for holder in list(_fork_aware):
                holder.on_fork()
            SAME_PROCESS[0] = 1


def _start_child() -> None:
    _fork_locks.clear()  # the parent's is held, and a descendant may get its pid
    notice_fork()


if hasattr(os, "register_at_fork"):
    # Each item releases `fork_lock` in C. In a Python function, a signal handler could raise before the release.
    _releases = map(_thread.RLock.release, map(_fork_locks.__getitem__, iter(getpid, None)))
    os.register_at_fork(
        before=lambda: fork_lock().acquire(), after_in_parent=_releases.__next__, after_in_child=_start_child
    )
