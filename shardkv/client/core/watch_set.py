"""`WatchSet`: the plans of several watches, which one `Watch` or `AsyncWatch` runs as if they were one. No I/O.

So a subscription to many topics has one connection and one reader. A set has no cursor, and cannot catch up.

Invariants: a watch whose cursor has expired starts again. Its error takes the place of the missed events, and arrives
only once the new watch has started: a program that then reloads its state misses nothing more. The cost of an answer
does not grow with the number of watches.
"""

from collections.abc import Iterable
from math import inf
from typing import Any

from shardkv.client.core.arguments import as_given
from shardkv.client.core.partial import Missing
from shardkv.client.core.watch import Event, WatchCursor, WatchPlan
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.errors import CursorExpired, ShardKVError
from shardkv.wire.frames import Reply
from shardkv.wire.spans import Span
from shardkv.wire.watch import WatchRequest


class _SetMember:
    """The watch of one range. `first`: a cursor that has not started."""

    def __init__(self, first: WatchCursor) -> None:
        self.first = first
        self.plan = self.new_plan()
        self.gap: CursorExpired | None = None
        """The error to report once `plan` has started."""

    def new_plan(self) -> WatchPlan:
        return WatchPlan(self.first, keys_only=False, decode=as_given, decode_value=as_given)


class WatchSet:
    """Has those members of a `WatchPlan` that a watch uses to start and to poll. They are documented there."""

    has_first_answers = True
    is_behind = False
    taken_round = 0

    def __init__(self, cursors: Iterable[WatchCursor]) -> None:
        self._members = list(map(_SetMember, cursors))
        self._unstarted = dict.fromkeys(self._members)
        """The watches that have never started."""
        self._uncalled = dict.fromkeys(self._members)
        """The watches that may need a call. The others wait for answers."""
        self._called: dict[WatchGroup, _SetMember] = {}
        self._arrived: list[Event[bytes, bytes] | CursorExpired] = []
        self._is_opening = True
        self.error: ShardKVError | None = None

    def __str__(self) -> str:
        more = f" and {len(self._members) - 1} more" if self._members[1:] else ""
        return f"{self._members[0].plan}{more}"

    # The start

    @property
    def first_span(self) -> Span:
        return self._members[0].plan.first_span if self._members else (b"", None)

    @property
    def has_started(self) -> bool:
        return not self._unstarted

    def start_error(self, timeout_s: float) -> ShardKVError:
        return next(iter(self._unstarted)).plan.start_error(timeout_s)

    @property
    def is_opening(self) -> bool:
        return self._is_opening

    @is_opening.setter
    def is_opening(self, is_opening: bool) -> None:
        self._is_opening = is_opening
        for member in self._members:
            member.plan.is_opening = is_opening
        self._uncalled = dict.fromkeys(self._members)

    # Calls

    def calls(self, now: float) -> list[tuple[WatchGroup, WatchRequest]]:
        calls = []
        for member in list(self._uncalled):
            for group, request in member.plan.calls(now):
                self._called[group] = member
                calls.append((group, request))
            if member.plan.next_call_at() == inf:
                del self._uncalled[member]
        return calls

    def next_call_at(self) -> float:
        return min((member.plan.next_call_at() for member in self._uncalled), default=inf)

    def take(self, group: WatchGroup, outcome: Reply | ShardKVError, now: float) -> None:
        member = self._called.pop(group, None)
        if member is not None:
            member.plan.take(group, outcome, now)  # a new plan ignores the groups of the one before
            self._collect(member, now)

    def on_error(self, error: ShardKVError, now: float) -> None:
        self._called.clear()
        for member in self._members:
            member.plan.on_error(error, now)
            self._collect(member, now)

    def _collect(self, member: _SetMember, now: float) -> None:
        """Take what a plan has learned from an outcome."""
        plan = member.plan
        self._uncalled[member] = None
        if plan.has_started:
            self._unstarted.pop(member, None)
            if member.gap is not None:
                self._arrived.append(member.gap)
                member.gap = None
        self._arrived += plan.events(now, None)
        if isinstance(plan.error, CursorExpired):
            member.gap = CursorExpired(plan.error.message, detail={"start": member.first.start})
            member.plan = member.new_plan()
            member.plan.is_opening = self._is_opening
        elif plan.error is not None:
            self.error = self.error or plan.error

    @property
    def missing(self) -> list[Missing]:
        return [each for member in self._members for each in member.plan.missing]

    # Events

    @property
    def has_events(self) -> bool:
        return bool(self._arrived)

    def events(self, now: float, limit: None) -> list[Any]:
        """Take all events, with a CursorExpired for each gap. Its `detail["start"]` is the start of the range."""
        arrived = self._arrived
        self._arrived = []
        return arrived
