"""`WaitingLine`: the requests that wait for one stage, their order, and when each is refused. Time is an argument.

Callers take turns, so a light one passes a heavy one. The requests of one caller keep their order, and wait for as long
as they can still finish. So a burst that fits into its timeouts sees no refusal.

Under a lasting overload that order is the worst: each request would start just before its deadline, and each node
would refuse another part of a call that needs them all. So while much is refused, requests are *ranked* by their
deadline on the sender's clock, which all parts of a call share. Those with a good rank then hardly wait on any node.
"""

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import TYPE_CHECKING

from shardkv.hybrid_clock import COUNTER_BITS
from shardkv.transport.stages import Stage
from shardkv.transport.turns import Turns
from shardkv.wire.frames import Request

if TYPE_CHECKING:
    from shardkv.transport.server_connection import Incoming

RANK_MS = 64
"""Deadlines within this time share a rank, since the parts of a call are not sent in the same millisecond."""
GOLDEN_RATIO = 0.6180339887498949
"""Its multiples spread the good ranks evenly over time."""
RANKED_FROM_SHARE = 0.25
"""Share of the recent requests that must have been refused."""
HALF_LIFE_S = 1.0
"""Of the recent requests."""
USUAL_DECAY = 0.9

_Entry = tuple[float, int, float, int, "Incoming"]
"""The rank, the number of the arrival, the deadline, the rows, and the request."""


def rank_of(request: Request) -> float:
    """Return a number from 0 to 1, the same on every node. The lowest starts first."""
    deadline_ms = (request.clock >> COUNTER_BITS) + (request.deadline_ms or 0)
    return deadline_ms // RANK_MS * GOLDEN_RATIO % 1


class WaitingLine:
    """The waiting requests for `stage`."""

    def __init__(self, stage: Stage, rows_left: float) -> None:
        self.stage = stage
        self.credit = stage.limit
        """The stage's remaining capacity, until the next turn measures it again."""
        self.rows_left = rows_left
        """What may start in this turn of the event loop."""
        self.by_caller: dict[Hashable, list[_Entry]] = {}
        """A heap for each caller that has a place in `_turns`."""
        self.is_ranked = False
        self._turns = Turns[Hashable]()
        self._arrivals = count()
        self._started = self._refused = 0.0
        self._aged_at = 0.0
        self.usual_s = 0.0
        """The time that its requests allow: the longest of the recent ones."""

    def __len__(self) -> int:
        return sum(map(len, self.by_caller.values()))

    def add(self, incoming: Incoming, rows: int, deadline: float | None) -> None:
        """Let a request wait. Without a deadline, it is never refused."""
        connection, request, _ = incoming
        caller = connection, request.ctx  # a router names its client there
        heap = self.by_caller.get(caller)
        if heap is None:
            heap = self.by_caller[caller] = []
            self._turns.add(caller, rows, caller)
        deadline = inf if deadline is None else deadline
        self.usual_s = max(self.usual_s * USUAL_DECAY, (request.deadline_ms or 0) / 1000)
        heappush(heap, (self._rank(request, deadline), next(self._arrivals), deadline, rows, incoming))

    def _rank(self, request: Request, deadline: float) -> float:
        return rank_of(request) if self.is_ranked and deadline < inf else 0.0

    def pop(self, now: float, needed_s: float, late: list[Incoming]) -> tuple[Incoming, int] | None:
        """Return the next request that has `needed_s` left, with its rows. Those before it go to `late`."""
        while self.by_caller:
            caller = self._turns.pop()
            heap, found = self.by_caller[caller], None
            while heap and found is None:
                _, _, deadline, rows, incoming = heappop(heap)
                if not incoming[0].closed and not self._takes_late(incoming, deadline - now, needed_s, late):
                    found = incoming, rows
            if heap:
                self._turns.add(caller, heap[0][3], caller)
            else:
                del self.by_caller[caller]
            if found is not None:
                self._started += 1
                return found
        return None

    def remove_late(self, now: float, needed_s: float, late: list[Incoming]) -> None:
        """Move the requests that do not have `needed_s` left to `late`, and forget those of closed connections."""
        soon = now + needed_s
        for heap in self.by_caller.values():
            if heap and heap[0][4][0].closed:
                heap.clear()
            kept = [
                entry
                for entry in heap
                if entry[2] > soon or not self._takes_late(entry[4], entry[2] - now, needed_s, late)
            ]
            if len(kept) < len(heap):
                heap[:] = kept
                heapify(heap)
        if not any(self.by_caller.values()):
            self.by_caller.clear()
            self._turns = Turns()
        self.choose_order(now)

    def _takes_late(self, incoming: Incoming, left_s: float, needed_s: float, late: list[Incoming]) -> bool:
        """Add a request to `late` if it has too little time left. Returns whether it did."""
        if left_s > needed_s:
            return False
        # The estimate is cautious. Until an overload is proven, a short timeout gets its chance.
        if not self.is_ranked and 2000 * left_s > (incoming[1].deadline_ms or 0):
            return False
        self._refused += left_s > 0  # otherwise this process was paused
        late.append(incoming)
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
                heap[:] = sorted(
                    (self._rank(incoming[1], deadline), arrival, deadline, rows, incoming)
                    for _, arrival, deadline, rows, incoming in heap
                )
