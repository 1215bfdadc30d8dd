"""`QueuedCall`: one call's way through the queues, until its next request has a permit.

Invariant: the timeout of a request begins when it has its permit.

The garbage collector visits all objects of a waiting call again and again, and that can be most of the cost of a large
burst. So a wait has few coroutines, and calls that are alike share the name of their window.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from math import inf, log2
from typing import NoReturn
from weakref import ref

from shardkv.client.aio.flow.permit import PERMIT, Permit
from shardkv.client.aio.flow.task_age import TaskAge, start_over, task_age
from shardkv.client.aio.flow.window import LoopTick, Waiter, Window, now
from shardkv.client.aio.flow.windows import Obstacle, WindowName, Windows, shared_name
from shardkv.errors import DeadlineExceeded, Overloaded, RouterUnavailable, ShardKVError, ShardUnavailable
from shardkv.layers.contexts import LEASE_ENDS_AT
from shardkv.transactions.inner_writes import is_inside_attempt
from shardkv.wire.frames import Message

FIXED_PERMITS = 4
"""Permits for counts, and for the reservations of one key. More at a time would finish no sooner."""
RETRY_AFTER_MS = 250


class QueuedCall:
    """The waits of one call. `get_windows`: returns the client's windows for the running loop."""

    _windows: Windows
    _started: LoopTick
    _age: TaskAge
    """The age of the call's task. The first request sets all three attributes."""
    _is_new = True
    _queues: tuple[Window, ...] = ()
    """The queues in which it has waited."""

    def __init__(self, get_windows: Callable[[], Windows], timeout_s: float) -> None:
        self._get_windows: Callable[[], Windows] | None = get_windows
        self._timeout_s = timeout_s
        self._is_urgent = is_inside_attempt() or LEASE_ENDS_AT.get() != inf
        self._class = round(4 * log2(timeout_s)), self._is_urgent

    def _start(self) -> Windows:
        """Call this before each request."""
        if self._get_windows is not None:
            self._windows, self._get_windows = self._get_windows(), None
            self._started, self._age = self._windows.tick(), task_age(self._windows.tick)
        return self._windows

    async def _take(
        self,
        kind: object,
        request: Message,
        cost: int,
        size_class: object,
        keys: Sequence[bytes],
        obstacle: Obstacle | None = None,
    ) -> Permit:
        """Wait for a permit. If more is known by then, the request changes the queue.

        `keys`: those that may be locked. `obstacle`: what it is known to wait for.
        """
        windows = self._start()
        name = shared_name(kind, size_class, self._class, windows.nodes_of(request), obstacle)
        name, asked_at = self._narrow(name, request, keys), inf
        while True:
            queues = tuple([self._open(each, cost) for each in windows.alternatives(name)])
            if self._is_new:
                self._is_new = False
                if self._is_refused(self._queues_ahead(name, queues[0], keys)):
                    await self._refuse()
            for window in queues:
                if window.try_enter(cost):
                    return self._permit_in(name, window, cost, keys)
            windows.want_routes()
            asked_at = min(asked_at, now())
            granted = await self._wait(name, queues, cost, asked_at)
            better = name if name.nodes is not None else name._replace(nodes=windows.nodes_of(request))
            is_right = False
            try:
                better = self._narrow(better, request, keys)
                if granted and (is_right := better == name):
                    return self._permit_in(name, granted, cost, keys)
            finally:
                if granted and not is_right:
                    granted.pass_on(cost)
            name = better

    def _narrow(self, name: WindowName, request: Message, keys: Sequence[bytes]) -> WindowName:
        """Return the window of an unavailable shard, or of a key that an unanswered request has too. Else `name`."""
        if name.obstacle is not None:
            return name
        if self._windows.unavailable and (shard := self._windows.unavailable_shard_of(request)) is not None:
            return name._replace(obstacle=shard)
        if sent := self._windows.sent_keys[name.kind]:
            for key in keys:
                if key in sent:
                    return WindowName(*name[:-1], key)
        return name

    def _open(self, name: WindowName, cost: int) -> Window:
        return self._windows.open(name, self._timeout_s, 0)

    def _permit_in(self, name: WindowName, window: Window, cost: int, keys: Sequence[bytes]) -> Permit:
        """Create a permit. In the window of a key, only that key counts, or a burst would get a window for each key."""
        permit = Permit(self._windows, name, window, cost, (name.obstacle,) if type(name.obstacle) is bytes else keys)
        PERMIT.set(permit)
        self._age.keep()
        return permit

    def _end(self, permit: Permit, error: BaseException | None) -> None:
        PERMIT.set(None)
        if self._queues and isinstance(error, asyncio.CancelledError):
            self._note_given_up()
        permit.end(error)

    # O16: the wait

    async def _wait(self, name: WindowName, queues: tuple[Window, ...], cost: int, asked_at: float) -> Window | None:
        """Return the window in which it has got a permit. None: choose again."""
        if queues[0] not in self._queues:
            self._queues += queues[:1]
        waiter = Waiter(cost, self._windows.tick(), queues)
        try:
            result = await self._start_wait(name, waiter.ended, asked_at)
        except asyncio.CancelledError, ShardKVError:
            waiter.give_up()
            self._note_given_up()
            raise
        finally:
            self._count_waiting(-1)
        if isinstance(result, ShardKVError):
            self._age.keep()
            raise self._stood_still(name, result)
        return result

    def _start_wait[Result](self, name: WindowName, wait: Awaitable[Result], asked_at: float) -> Awaitable[Result]:
        """Count the call as waiting, and return `wait`, limited to `queue_timeout` after `asked_at`."""
        self._count_waiting(1)
        return self._within_queue_timeout(name, wait, asked_at) if self._windows.queue_timeout_s else wait

    def _count_waiting(self, change: int) -> None:
        self._windows.waiting += change
        if siblings := self._age.siblings:
            siblings.waiting += change

    async def _within_queue_timeout[Result](self, name: WindowName, wait: Awaitable[Result], asked_at: float) -> Result:
        try:
            async with asyncio.timeout_at(asked_at + self._windows.queue_timeout_s):
                return await wait
        except TimeoutError:
            raise self._waited_too_long(name) from None

    def _stood_still(self, name: WindowName, cause: ShardKVError) -> ShardKVError:
        """Return the error of a waiter. `cause`: that of a request ahead of it, which may have needed other shards."""
        if isinstance(cause, RouterUnavailable) or (isinstance(cause, ShardUnavailable) and name.obstacle is not None):
            return copy(cause)
        return DeadlineExceeded(
            f"No answer came within {self._timeout_s:g} s. The request waited behind others, and had no effect.",
            hint="`shardkv cluster status` shows whether a node is unavailable.",
        )

    def _waited_too_long(self, name: WindowName) -> ShardKVError:
        waited = f"The call has waited for {self._windows.queue_timeout_s:g} s"
        return _overloaded(waited, "Pass a longer `queue_timeout` to the client, or start fewer calls at once.")

    # O17: a lasting overload

    def _queues_ahead(self, name: WindowName, window: Window, keys: Sequence[bytes]) -> list[Window]:
        """Return the queues that a new call would have to pass."""
        return [window]

    def _is_refused(self, queues: list[Window]) -> bool:
        """Return whether one of these queues is closed to the running task."""
        for queue in () if self._is_urgent else queues:
            if queue.refuses(self._age.began_at):
                # All keep shedding, or the backlog would move between them. They share the time that a call may wait.
                shedding = {*queues[queues.index(queue) :], *(other for other in queues if other.is_shedding)}
                for other in shedding:
                    other.note_too_long((self._windows.queue_timeout_s or self._timeout_s) / len(shedding))
                return True
        return False

    async def _refuse(self) -> NoReturn:
        start_over()
        task = asyncio.current_task()
        last, self._windows.last_refused = self._windows.last_refused, ref(task)
        if last is not None and last() is task:
            await asyncio.sleep(0)  # a caller that retries at once must not block the loop
        raise _overloaded("Its older calls are still waiting", "Retry later, or pass a longer `queue_timeout`.")

    def _note_given_up(self) -> None:
        start_over()
        for queue in self._queues:
            queue.note_too_long(now() - self._started.ended_at)


def _overloaded(cause: str, hint: str) -> Overloaded:
    return Overloaded(
        f"This client has more calls than the cluster can finish in time. {cause}. The request had no effect.",
        detail={"behind": "client", "retry_after_ms": RETRY_AFTER_MS},
        hint=hint,
    )
