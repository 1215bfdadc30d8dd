"""`TaskAge`: since when a task has been making calls. A closed queue refuses only the tasks that are younger (O17).

A job may continue in tasks of its own, as with `gather`, so those inherit its age. But a server's handlers are the
tasks of one old task too. So once a task starts more while its earlier children still wait in a queue, it has no
further children.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from weakref import ref

import msgspec

from shardkv.client.aio.flow.window import LoopTick, now


class ChildTasks(msgspec.Struct, eq=False, gc=False):
    """The tasks that have inherited the age of one task."""

    waiting: int = 0
    """How many of their requests wait in a queue."""
    tick: LoopTick | None = None
    """The tick in which the last child started."""
    are_complete: bool = False


class TaskAge(msgspec.Struct, eq=False, gc=False):
    began_at: float
    task: ref[asyncio.Task[object]] | None = None
    """The task that has this age. None before `keep`."""
    siblings: ChildTasks | None = None
    """The children of its parent, if this task has inherited `began_at`."""
    children: ChildTasks | None = None

    def keep(self) -> None:
        """Store the age for the running task's later calls and children. That takes three objects, so wait first."""
        if self.task is None and (task := asyncio.current_task()) is not None:
            self.task = ref(task)
            _AGE.set(self)


_AGE: ContextVar[TaskAge | None] = ContextVar("shardkv_task_age", default=None)


def task_age(tick: Callable[[], LoopTick]) -> TaskAge:
    """Return the age of the running task. Call this and `keep` for each call. `tick`: returns the current one."""
    inherited = _AGE.get()
    if inherited is not None and inherited.task is not None and inherited.task() is asyncio.current_task():
        return inherited
    age = TaskAge(now())
    if inherited is not None:
        children = inherited.children = inherited.children or ChildTasks()
        if children.waiting and not children.are_complete:
            children.are_complete = children.tick is not tick()
        if not children.are_complete:
            children.tick, age.began_at, age.siblings = tick(), inherited.began_at, children
    return age


def start_over() -> None:
    """Make the next call of the running task a new one, since this one was refused or cancelled."""
    _AGE.set(None)
