"""`WaitQueue`: the requests that wait for one stage, their order, and when each is refused. Time is an argument.

Callers take turns, so a light one passes a heavy one. The short requests of a client count as a caller of their own.
The requests of one caller start in the order of their deadlines, and wait for as long as they can still finish. So a
burst that fits into its timeouts sees no refusal.

Under a lasting overload that order is the worst: each request would start just before its deadline, and each node
would refuse another part of a call that needs them all. So while much is refused, requests are *ranked* by their
deadline on the sender's clock, which all parts of a call share. Those with a good rank then hardly wait on any node.

A turn is no help while long work fills the stage. So a few small requests of callers with nothing in the queue *pass*
it, and start beyond the stage's limit. And a round of many callers may take longer than a short timeout. So the first
request of a *hurried* caller goes ahead of its turn, unless it is large. At most half of the rows go out of turn.
"""

from collections import OrderedDict
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import Any, NamedTuple

from shardkv.transport.serving.admission.fair_queue import FairQueue
from shardkv.transport.serving.admission.open_request import AdmittedConnection, OpenRequestOf
from shardkv.transport.serving.admission.stages import Stage
from shardkv.wire.frames import Call, Request
from shardkv.wire.operations import SHORT_ROWS, is_short, rank_of

RANKED_FROM_SHARE = 0.25
"""Share of the recent requests that must have been refused."""
HALF_LIFE_S = 1.0
"""The half-life of the counts of started and refused requests."""
PASSING_MAX = 128
"""The most unanswered requests that have passed a queue. In a stage of rows, they also add at most half its limit."""
PASSING_SHORT_MAX = 8
PASSING_LONG_MAX = 2
"""The most short and long requests of one caller that have passed. A call of unknown length may waste a step."""
HURRIED_BELOW_S = 0.75
"""A request with a shorter timeout is hurried."""
LEAD_ROWS = 4 * SHORT_ROWS
"""A larger request is never hurried. The hurried ones may be this many rows ahead of their half."""


class Caller(NamedTuple):
    """The unit that takes turns."""

    connection: AdmittedConnection
    ctx: int
    """A router names its client there."""
    is_short: bool


class _Entry(NamedTuple):
    rank: float
    deadline: float
    arrival: int
    rows: int
    needed_max_s: float
    """The queue's estimate of the time that a request needs is for its slowest work, so each has a bound of its own."""
    opened: OpenRequestOf[Any]


def caller_of(connection: AdmittedConnection, request: Request) -> Caller:
    return Caller(connection, request.ctx, is_short(request))


def timeout_of(request: Request) -> float:
    """Return the seconds that its sender has allowed."""
    return inf if request.deadline_ms is None else request.deadline_ms / 1000


class WaitQueue:
    """The waiting requests for `stage`."""

    def __init__(self, stage: Stage, rows_left: float) -> None:
        self.stage = stage
        self.credit = stage.limit
        """The stage's remaining capacity, until the next tick measures it again."""
        self.rows_left = rows_left
        """What may start in this tick of the event loop."""
        self.by_caller: dict[Caller, list[_Entry]] = {}
        """A heap for each caller that has a place in `_fair_queue`."""
        self.is_ranked = False
        self._fair_queue = FairQueue[Caller]()
        self._hurried = OrderedDict[Caller, None]()
        """The hurried callers. They also keep their places in `_fair_queue`, and take whichever comes first."""
        self._lead_rows = 0
        self._arrivals = count()
        self._started = self._refused = 0.0
        self._aged_at = 0.0
        self._passing: dict[Caller, dict[OpenRequestOf[Any], int]] = {}
        """The requests that have passed, with their rows."""
        self._passed = self._passed_rows = 0
        """The number and rows of the requests that have passed: counted at `_counted_at`, plus the later ones."""
        self._counted_at = -inf

    def __len__(self) -> int:
        return sum(map(len, self.by_caller.values()))

    def lets_pass(self, caller: Caller, opened: OpenRequestOf[Any], rows: int, now: float) -> bool:
        """Return whether a new request starts at once, although the stage may be full."""
        if self.stage.limit == inf or rows > 2 * SHORT_ROWS or self.by_caller.get(caller):
            return False
        if self._has_enough_passed and self._counted_at < now:
            self._count_passed(now)
        own = self._passing_of(caller)
        if self._has_enough_passed or len(own) >= (PASSING_SHORT_MAX if caller.is_short else PASSING_LONG_MAX):
            return False
        if own and self.stage.in_rows and (sum(own.values()) + rows) * 2 * PASSING_SHORT_MAX > self.stage.limit:
            return False
        self._passing[caller] = own | {opened: rows}
        self._passed += 1
        self._passed_rows += rows
        opened.is_on_trial = not caller.is_short and isinstance(opened.request, Call)
        return True

    @property
    def _has_enough_passed(self) -> bool:
        return self._passed >= PASSING_MAX or (self.stage.in_rows and 2 * self._passed_rows >= self.stage.limit)

    def _passing_of(self, caller: Caller) -> dict[OpenRequestOf[Any], int]:
        return {opened: rows for opened, rows in self._passing.get(caller, {}).items() if opened.is_open}

    def _count_passed(self, now: float) -> None:
        self._passing = {caller: own for caller in self._passing if (own := self._passing_of(caller))}
        self._passed, self._counted_at = sum(map(len, self._passing.values())), now
        self._passed_rows = sum(sum(own.values()) for own in self._passing.values())

    def renew_credit(self, now: float) -> None:
        """Measure the stage. The requests that have passed do not count, or many of them would starve the queue."""
        if self._passing:
            self._count_passed(now)
        passed = self._passed_rows if self.stage.in_rows else self._passed
        self.credit = self.stage.limit - max(0, self.stage.used() - passed)

    def add(self, caller: Caller, opened: OpenRequestOf[Any], rows: int, now: float) -> None:
        """Let a request wait. Without a deadline, it is never refused."""
        if caller in self._passing:
            self._passing[caller].pop(opened, None)  # it may return from its trial
        if not self.by_caller:
            self._lead_rows = 0
        heap = self.by_caller.get(caller)
        if not heap and rows <= LEAD_ROWS and timeout_of(opened.request) < HURRIED_BELOW_S:
            self._hurried[caller] = None
        if heap is None:
            heap = self.by_caller[caller] = []
            self._fair_queue.add(caller, rows, caller)
        deadline = inf if opened.deadline is None else opened.deadline
        needed_max_s = timeout_of(opened.request) / 2 if heap else max(0.0, deadline - now) / 4
        rank = self._rank(opened.request, deadline)
        heappush(heap, _Entry(rank, deadline, next(self._arrivals), rows, needed_max_s, opened))

    def _rank(self, request: Request, deadline: float) -> float:
        return rank_of(request) if self.is_ranked and deadline < inf else 0.0

    def pop(self, now: float, needed_s: float, late: list[OpenRequestOf[Any]]) -> tuple[OpenRequestOf[Any], int] | None:
        """Return the next request that has `needed_s` left, with its rows. Those before it go to `late`."""
        while self._hurried and self._lead_rows < LEAD_ROWS:
            if entry := self._pop_of(self._hurried.popitem(last=False)[0], now, needed_s, late):
                self._lead_rows += entry.rows
                return entry.opened, entry.rows
        while self.by_caller:
            caller = self._fair_queue.pop()
            self._hurried.pop(caller, None)
            entry, heap = self._pop_of(caller, now, needed_s, late), self.by_caller[caller]
            if heap and entry:
                self._fair_queue.add(caller, heap[0].rows, caller)
            else:
                del self.by_caller[caller]
            if entry:
                self._lead_rows = max(0, self._lead_rows - entry.rows)
                return entry.opened, entry.rows
        return None

    def _pop_of(self, caller: Caller, now: float, needed_s: float, late: list[OpenRequestOf[Any]]) -> _Entry | None:
        heap = self.by_caller.get(caller)
        while heap and not caller.connection.closed:
            entry = heappop(heap)
            if not self._takes_late(entry, now, needed_s, late):
                self._started += 1
                return entry
        return None

    def remove_late(self, now: float, needed_s: float, late: list[OpenRequestOf[Any]]) -> float:
        """Move the requests that do not have `needed_s` left to `late`, and forget those of closed connections.

        Returns the earliest deadline of the others.
        """
        soon, earliest = now + needed_s, inf
        for caller, heap in self.by_caller.items():
            if caller.connection.closed:
                heap.clear()
            kept = [each for each in heap if each.deadline > soon or not self._takes_late(each, now, needed_s, late)]
            if len(kept) < len(heap):
                heap[:] = kept
                heapify(heap)
            if not heap:
                self._hurried.pop(caller, None)
            earliest = min(earliest, min((each.deadline for each in heap), default=inf))
        if not any(self.by_caller.values()):
            self.by_caller.clear()
            self._fair_queue = FairQueue()
        self.choose_order(now)
        return earliest

    def _takes_late(self, entry: _Entry, now: float, needed_s: float, late: list[OpenRequestOf[Any]]) -> bool:
        """Add a request to `late` if it has too little time left. Returns whether it did."""
        left_s = entry.deadline - now
        if left_s > min(needed_s, entry.needed_max_s):
            return False
        self._refused += left_s > 0  # otherwise this process was paused
        late.append(entry.opened)
        return True

    def choose_order(self, now: float) -> None:
        """Rank the requests or stop that, by the share of the recent ones that was refused."""
        weight = 0.5 ** ((now - self._aged_at) / HALF_LIFE_S)
        self._started *= weight
        self._refused *= weight
        self._aged_at = now
        is_ranked = self._refused > max(1, RANKED_FROM_SHARE * (self._refused + self._started))
        if is_ranked != self.is_ranked:
            self.is_ranked = is_ranked
            for heap in self.by_caller.values():
                heap[:] = sorted(each._replace(rank=self._rank(each.opened.request, each.deadline)) for each in heap)
