"""`Window`: limits the unanswered bytes of requests that are alike. The others wait in its queue, in order, unsent.

OVERLOAD.md in shardkv/transport has the rules: O15 for its size, O16 for the end of a wait, and O17 for new calls.

Invariants: only an answer makes it larger; calls wait only while it is full. It needs no timer, since each request that
has a permit gets an outcome.
"""

import asyncio
from collections import OrderedDict
from math import inf

import msgspec

from shardkv.errors import ShardKVError

DELAY_TARGET_S = 0.1
"""A window shrinks if an answer takes this much longer than twice its fastest one."""
DELAY_SHARE_MAX = 0.25
"""A window shrinks even below its first size if an answer takes this share of a timeout."""
SHEDDING_SHARE = 1 / 8
"""Once a wait has proved too long, a queue refuses new calls at this share of it. At N times its throughput, the last
call that it admits waits N times as long as that."""


def now() -> float:
    """Return the time of the running loop."""
    return asyncio.get_running_loop().time()


class LoopTick(msgspec.Struct, eq=False, gc=False):
    """One iteration of the event loop. A program may take seconds to start a burst in it, and sends nothing by then."""

    ended_at: float = inf


type WaitResult = Window | ShardKVError | None
"""The end of a wait: the window that has a permit, the error that has stopped the queue, or None after `dismiss`."""


class Waiter(msgspec.Struct, eq=False):
    """A request that stands in the queues of one or more full windows, and takes the first permit that it gets.

    Await `ended`, and call `give_up` if that raises.
    """

    cost: int
    since: LoopTick
    queues: "tuple[Window, ...]"  # noqa: UP037
    ended: "asyncio.Future[WaitResult]" = msgspec.field(default_factory=asyncio.Future)  # noqa: UP037

    def __post_init__(self) -> None:
        for window in self.queues:
            window.queue[self] = None

    def end(self, result: WaitResult) -> bool:
        """Leave all queues. Returns whether its call was still waiting."""
        for window in self.queues:
            del window.queue[self]
        self.queues = ()
        if is_waiting := not self.ended.done():
            self.ended.set_result(result)
        return is_waiting

    def give_up(self) -> None:
        """Leave all queues, and pass on a permit that has come too late."""
        self.end(None)
        if not self.ended.cancelled() and isinstance(window := self.ended.result(), Window):
            window.leave(self.cost)


class Window:
    """Belongs to one event loop.

    `size`: its first size in bytes. `patience_s`: the wait from which it refuses new calls.
    """

    def __init__(self, size: int, timeout_s: float, patience_s: float, *, adapts: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self.load = 0
        """The cost of the requests that have a permit. The last one may exceed the size."""
        self.queue: OrderedDict[Waiter, None] = OrderedDict()
        self.moved_at = -inf
        """When it last got an answer, or a waiter passed its permit on."""
        self.used_at = self._loop.time()
        self._size = self._first_size = size
        self._adapts = adapts
        self._timeout_s = timeout_s
        self._fastest_s = inf
        self._patience_s = self._usual_patience_s = patience_s
        self._shedding_until = self._closed_at = inf
        self._waited_at = -inf
        """When a wait last ended."""

    # Permits

    def try_enter(self, cost: int) -> bool:
        """Take a permit, if there is room and no call waits."""
        if self.queue or self.load >= self._size:
            return False
        self.load += cost
        return True

    @property
    def is_half_full(self) -> bool:
        """Whether the requests that have permits fill half of the window."""
        return 2 * self.load >= self._size

    def leave(self, cost: int) -> None:
        """Return a permit, and give the room to the oldest waiters."""
        self.load -= cost
        self.used_at = self._loop.time()
        while self.queue and self.load < self._size and not self._loop.is_closed():
            if (waiter := next(iter(self.queue))).end(self):
                self.load += waiter.cost
            self._waited_at = self.used_at

    def pass_on(self, cost: int) -> None:
        """Return a permit that was not used. The queue moves, although no answer has come."""
        self.moved_at = self._loop.time()
        self.leave(cost)

    def dismiss(self) -> None:
        """End all waits without a permit."""
        for waiter in [*self.queue]:
            waiter.end(None)

    # O15: the size

    def note_answer(self, cost: int, took_s: float) -> None:
        """Double in each round trip while answers are quick and half of it is in use. Halve while they are slow.

        Call this before `leave`.
        """
        self.moved_at = self._loop.time()
        if not self._adapts:
            return
        is_small = self._size <= self._first_size  # so the delay is not its own
        self._fastest_s = took_s if is_small else min(self._fastest_s, took_s)
        if took_s > DELAY_SHARE_MAX * self._timeout_s:
            self._size = max(1, self._size - cost // 2)
        elif took_s > min(2 * self._fastest_s + DELAY_TARGET_S, self._patience_s):
            self._size = max(min(self._size, self._first_size), self._size - cost // 2)
        elif self.is_half_full:
            self._size += cost

    def note_overload(self, cost: int) -> None:
        """Shrink, since a server has refused a request."""
        if self._adapts:
            self._size = max(1, self._size - cost // 2)

    # O16: a queue that stands still

    def note_failure(self, error: ShardKVError) -> None:
        """Report a request that has used up its timeout. The waiters that have seen no answer for half of it fail too.

        Call this before `leave`. A waiter that also stands in other queues only leaves this one.
        """
        moment = self._loop.time() - self._timeout_s / 2
        while self.moved_at <= moment and self.waiting_since <= moment:
            waiter, _ = self.queue.popitem(last=False)
            waiter.queues = tuple(other for other in waiter.queues if other is not self)
            if not waiter.queues:
                waiter.end(error)

    @property
    def waiting_since(self) -> float:
        """The start of the oldest wait. Infinite if there is none."""
        return next(iter(self.queue)).since.ended_at if self.queue else inf

    # O17: a lasting overload

    def refuses(self, began_at: float) -> bool:
        """Return whether to refuse a new call, of a task that made its first call at `began_at`.

        A wait counts up to the last answer: a queue that stands still is no sign of overload.
        """
        if not (self.queue or self.is_shedding):
            return False
        self.used_at = self._loop.time()
        keeps_up = not self.queue and self.used_at > self._waited_at + self._patience_s / SHEDDING_SHARE
        if keeps_up or self.used_at > self._shedding_until:
            self._patience_s, self._shedding_until, self._closed_at = self._usual_patience_s, inf, inf
        is_overdue = self.moved_at - self.waiting_since > self._patience_s
        if is_overdue != (self._closed_at < inf):  # the overload lasts for as long as the queue keeps closing
            self._closed_at = self.used_at if is_overdue else inf
            self.note_too_long(self._usual_patience_s)
        return is_overdue and began_at >= self._closed_at

    @property
    def is_shedding(self) -> bool:
        """Whether it refuses new calls sooner than usual."""
        return self._shedding_until < inf

    def note_too_long(self, waited_s: float) -> None:
        """Refuse new calls sooner for the next timeout, since a call has been cancelled or overdue after this time."""
        if waited_s > DELAY_TARGET_S:
            self._patience_s = min(self._patience_s, SHEDDING_SHARE * waited_s)
            self._waited_at = self._loop.time()
            self._shedding_until = self._waited_at + self._timeout_s
