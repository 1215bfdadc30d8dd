"""Watches, without I/O: `WatchPlan` decides which calls to send, and turns their answers into events and a cursor.

The parts of a cursor are in groups, one for each node, and each group has at most one call in flight. A group calls
again only when the program has taken all events, or to read ahead by one answer. So a slow program holds back the
watch, not its memory.

Invariant: the cursor is right after the last event that was taken, whatever has arrived since (W8).

    cursor = as for scans, with the body [2, cluster id, keyspace, start, stop, keep_ms, `ready` is due, parts]
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from operator import attrgetter
from typing import Any, Generic, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from shardkv.client.partial import Missing, missing_of
from shardkv.client.scan import encode_cursor, unpack_cursor
from shardkv.errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    RemoteProtocolError,
    ShardKVError,
    UnknownKeyspace,
)
from shardkv.limits import Limits
from shardkv.units import Ttl, to_seconds
from shardkv.wire.checks import check_keys, to_bounds
from shardkv.wire.frames import Reply, payload_of
from shardkv.wire.spans import outside
from shardkv.wire.watch import (
    EXPIRE,
    PUT,
    WAIT_MS_MAX,
    Change,
    Part,
    WatchAnswer,
    WatchPage,
    WatchRequest,
    check_watch,
    cursor_expired,
)
from shardkv.write_batch import Text, pack_text

DEFAULT_KEEP_S = 3600
WAIT_MS_MIN = 1000
"""A call waits for as long as the watch has existed, but at least this long. The servers then keep the calls of a
watch that was closed for no longer than it was open."""
PAUSE_INITIAL_S, PAUSE_MAX_S = 0.02, 1.0
ANSWER_BYTES = 256 * 1024
"""One step of a node. The program takes these events while the node reads the next ones."""
BUSY_CHANGES, BUSY_INTERVAL_S = 32, 0.01
"""A group that has reached the head with this many changes pauses this long. A call costs as much as dozens of events,
so fewer, larger answers leave more CPU for the writers."""

Key = TypeVar("Key", covariant=True)
Value = TypeVar("Value", covariant=True)
_LOW = attrgetter("low")


class Event(msgspec.Struct, Generic[Key, Value], frozen=True):
    """A change of a key, or the end of the initial rows."""

    kind: Literal["put", "delete", "expire", "ready"]
    key: Key | Any = None
    """None for `ready`."""
    value: Value | Any = None
    """None unless it is a put, and with `keys_only`."""
    version: int = 0
    ttl: float | None = None
    """Of a put: the seconds until the key expires, `math.inf` if it never does."""


class WatchCursor(msgspec.Struct, array_like=True, frozen=True, tag=2):
    cluster_id: str | None
    keyspace: str
    start: bytes
    stop: bytes | None
    keep_ms: int
    is_ready_due: bool
    parts: list[Part]


_decode_cursor = msgspec.msgpack.Decoder(WatchCursor).decode


class Group:
    """The parts on one node, after all pages that have arrived."""

    __slots__ = ("due_at", "is_called", "is_confirming", "missing", "parts", "pause_s")

    def __init__(self, parts: list[Part]) -> None:
        self.parts = parts
        self.is_called = self.is_confirming = False
        self.due_at = self.pause_s = 0.0
        self.missing: list[Missing] = []

    @property
    def has_started(self) -> bool:
        return all(part.position is not None for part in self.parts)


class _Arrived(msgspec.Struct):
    """A page whose events are not all taken. Without a page, it stands for `ready`."""

    page: WatchPage | None
    rows: list[Change] = []
    clock_s: float = 0.0
    """The node's clock minus ours."""


class WatchPlan:
    """The state of one watch. Times are in seconds of a monotonic clock."""

    def __init__(
        self,
        cursor: WatchCursor,
        *,
        keys_only: bool,
        decode: Callable[[bytes], Any],
        decode_value: Callable[[bytes], Any],
    ) -> None:
        self._cursor = cursor
        self._decode, self._decode_value = decode, None if keys_only else decode_value
        self._groups = [Group(cursor.parts)]
        self._arrived: deque[_Arrived] = deque()
        self._taken = 0
        """Number of events taken from the first page."""
        self._is_ready_due = self._is_listing = cursor.is_ready_due
        self._opened_at: float | None = None
        self._unconfirmed: list[Part] = []
        self._has_positions = self._groups[0].has_started
        self.has_started = False
        """Whether a router has accepted the watch, and all shards record its keys."""
        self.error: ShardKVError | None = None
        """Why the watch cannot continue. It is raised after the events that have arrived."""
        self._last_problem: ShardKVError | None = None

    def __str__(self) -> str:
        stop = self._cursor.stop
        return f"from {self._cursor.start!r} to {'the end' if stop is None else repr(stop)}"

    # Calls

    def calls(self, now: float) -> list[tuple[Group, WatchRequest]]:
        """Return the calls to send now. Pass the outcome of each to `take`."""
        due = [group for group in self._waiting_groups() if group.due_at <= now]
        return [(group, self._request(group, now)) for group in due]

    def next_call_at(self) -> float:
        return min((group.due_at for group in self._waiting_groups()), default=inf)

    def _waiting_groups(self) -> list[Group]:
        if self.error is not None:
            return []
        return [each for each in self._groups if not each.is_called and (self._has_positions or not each.has_started)]

    def _request(self, group: Group, now: float) -> WatchRequest:
        cursor = self._cursor
        self._opened_at = now if self._opened_at is None else self._opened_at
        wait_ms = min(max(WAIT_MS_MIN, int(1000 * (now - self._opened_at))), WAIT_MS_MAX, cursor.keep_ms // 2)
        group.is_called = True
        group.is_confirming = bool(self._unconfirmed) and _without(self._unconfirmed, group.parts) != self._unconfirmed
        return WatchRequest(
            cursor.start,
            cursor.stop,
            group.parts,
            self._decode_value is None,
            cursor.keep_ms,
            wait_ms if self.has_started or not self._has_positions else 0,
            ANSWER_BYTES,
            cursor.cluster_id,
            confirm=group.is_confirming,
        )

    def take(self, group: Group, outcome: Reply | ShardKVError, now: float) -> None:
        """Handle the outcome of a call. That of a call which was dropped is ignored."""
        if group not in self._groups:
            return
        group.is_called = False
        try:
            answer = WatchAnswer.decode(payload_of(outcome))
        except ShardKVError as error:
            self.on_error(error, now, [group])
            return
        if answer.groups:
            self._regroup(group, answer)
        else:
            self._take_pages(group, answer, now)
        self._has_positions = self._has_positions or all(each.has_started for each in self._groups)
        self.has_started = self._has_positions
        if self._is_listing and self.has_started and all(part.frontier is None for part in self._parts()):
            self._is_listing = False
            self._arrived.append(_Arrived(None))

    def on_error(self, error: ShardKVError, now: float, groups: Iterable[Group] | None = None) -> None:
        """Handle the failure of calls; by default of all, because their connection is lost."""
        if isinstance(error, UnknownKeyspace) and self._has_positions:
            self.error = cursor_expired("its keyspace was dropped or replaced.")
        elif not error.retriable and not isinstance(error, OutcomeUnknown | DeadlineExceeded):
            self.error = self.error or error
        self._last_problem = None if isinstance(error, OutcomeUnknown) else error
        for group in self._groups if groups is None else groups:
            group.is_called = False
            self._pause(group, now, error.detail.get("retry_after_ms", 0) / 1000)

    def _pause(self, group: Group, now: float, at_least_s: float = 0.0) -> None:
        group.pause_s = min(max(PAUSE_INITIAL_S, 2 * group.pause_s), PAUSE_MAX_S)
        group.due_at = now + max(group.pause_s, at_least_s) * random.uniform(0.5, 1.0)

    def _regroup(self, group: Group, answer: WatchAnswer) -> None:
        self._cursor = replace(self._cursor, cluster_id=answer.cluster_id)
        if self._groups == [group]:
            self._groups = list(map(Group, answer.groups))
        else:
            self._groups = [Group(self._parts())]

    def _parts(self) -> list[Part]:
        return sorted([part for group in self._groups for part in group.parts], key=_LOW)

    def _take_pages(self, group: Group, answer: WatchAnswer, now: float) -> None:
        parts = {part.low: part for part in group.parts}
        for page in answer.pages:
            if parts.pop(page.part.low, None) is None:
                self.error = RemoteProtocolError("A page of a watch belongs to none of its parts.")
                return
            parts.update({part.low: part for part in page.following})
            if page.changes or page.listed:
                self._arrived.append(_Arrived(page, page.changes + page.listed, answer.time_ms / 1000 - now))
            if group.is_confirming and page.at_head and not page.changes:
                self._unconfirmed = _without(self._unconfirmed, [page.part])
        group.parts = sorted(parts.values(), key=_LOW)
        group.missing = [missing_of(problem, self._cursor.start, self._cursor.stop) for problem in answer.problems]
        if group.missing:
            self._last_problem = group.missing[0].error
        if len(group.missing) >= (1 if group.is_confirming else len(group.parts)):
            self._pause(group, now)
        else:
            group.pause_s = 0.0
            if not group.is_confirming and _is_busy(answer.pages):
                group.due_at = now + BUSY_INTERVAL_S

    def start_error(self, timeout_s: float) -> ShardKVError:
        """Return the error for a start that has run out of time."""
        missing = self.missing
        problem = missing[0].error if missing else self._last_problem
        hint = "Try again, or use a longer timeout: the first watch of a range reads all of its keys."
        return problem or DeadlineExceeded(f"The watch did not start within {timeout_s:g} s.", hint=hint)

    @property
    def missing(self) -> list[Missing]:
        return [each for group in self._groups for each in group.missing]

    def catch_up(self) -> None:
        """Drop the calls in flight, and let the next ones confirm that their parts are at the head."""
        self._unconfirmed = self._parts()
        self._groups = [Group(group.parts) for group in self._groups]

    @property
    def is_caught_up(self) -> bool:
        return not self._unconfirmed and not self.has_events

    # Events

    @property
    def has_events(self) -> bool:
        arrived = self._arrived
        if arrived and arrived[0].page is not None and self._taken == len(arrived[0].rows):
            arrived.popleft()
            self._taken = 0
        return bool(arrived)

    @property
    def is_behind(self) -> bool:
        """Whether the last page that has arrived is followed by more."""
        page = self._arrived[-1].page if self._arrived else None
        return page is not None and _has_more(page)

    def next_event(self, now: float) -> Event[Any, Any]:
        """Take an event, even if it cannot be decoded, which raises an error. Requires: `has_events`."""
        arrived = self._arrived[0]
        if arrived.page is None:
            self._arrived.popleft()
            self._is_ready_due = False
            return Event("ready")
        version, key, kind, expiry_ms, value = arrived.rows[self._taken]
        self._taken += 1
        if kind != PUT:
            return Event("expire" if kind == EXPIRE else "delete", self._decode(key), None, version)
        ttl = max(0.0, expiry_ms / 1000 - arrived.clock_s - now) if expiry_ms else inf
        return Event("put", self._decode(key), self._decode_value and self._decode_value(value), version, ttl)

    def events(self, now: float, limit: int | None) -> list[Event[Any, Any]]:
        """Take the events that have arrived. One that cannot be decoded raises its error when it is the first."""
        events: list[Event[Any, Any]] = []
        try:
            while self.has_events and len(events) != limit:
                events.append(self.next_event(now))
        except Exception:
            if not events:
                raise
            self._taken -= 1
        return events

    def pages(self) -> list[WatchPage]:
        """Take the pages that have arrived, instead of their events."""
        pages = [each.page for each in self._arrived if each.page is not None]
        self._arrived.clear()
        self._is_ready_due = self._is_listing
        return pages

    @property
    def cursor(self) -> str:
        parts = self._parts()
        for at, arrived in reversed(list(enumerate(self._arrived))):
            page, taken = arrived.page, 0 if at else self._taken
            if page is not None and taken < len(arrived.rows):
                parts = [*_without(parts, [page.part]), _inside(page, taken)]
        return encode_cursor(replace(self._cursor, is_ready_due=self._is_ready_due, parts=sorted(parts, key=_LOW)))


def _has_more(page: WatchPage) -> bool:
    return not page.at_head or page.following[0].frontier is not None


def _is_busy(pages: list[WatchPage]) -> bool:
    """Return whether an answer has reached the head with many changes."""
    with_events = [page for page in pages if page.changes or page.listed]
    return sum(len(page.changes) for page in with_events) >= BUSY_CHANGES and not any(map(_has_more, with_events))


def _inside(page: WatchPage, taken: int) -> Part:
    """Return the part after the first events of a page."""
    if taken > len(page.changes):
        return replace(page.following[0], frontier=page.listed[taken - len(page.changes) - 1][1] + b"\0")
    return replace(page.part, after=page.changes[taken - 1][:2]) if taken else page.part


def _without(parts: list[Part], holes: Iterable[Part]) -> list[Part]:
    """Return parts without the tokens of others."""
    for hole in holes:
        tokens = hole.low, hole.high
        parts = [
            replace(part, low=low, high=high) for part in parts for low, high in outside((part.low, part.high), tokens)
        ]
    return parts


def plan_watch(
    key: Text | None,
    start: Text,
    stop: Text | None,
    prefix: Text | None,
    *,
    initial: bool,
    cursor: str | None,
    keep: Ttl,
    keyspace: str,
    limits: Limits,
) -> WatchCursor:
    """Return where a watch starts. Raises InvalidArgument, InvalidRange and the errors of a key."""
    has_range = start not in (b"", "") or stop is not None or prefix is not None
    if cursor is not None:
        if has_range or key is not None or initial:
            raise InvalidArgument(
                "The cursor already defines what is watched.", hint="Omit key, start, stop, prefix and initial."
            )
        found: WatchCursor = unpack_cursor(cursor, _decode_cursor, keyspace=keyspace, of="watch")
    else:
        if key is not None and has_range:
            raise InvalidArgument("A watch takes a key or a range, not both.", hint="Omit start, stop and prefix.")
        if key is None:
            low, high = to_bounds(start, stop, prefix, limits)
        else:
            check_keys([low := pack_text(key, "key")], limits)
            high = low + b"\0"
        first = Part(None, None, frontier=low if initial else None)
        found = WatchCursor(None, keyspace, low, high, _to_keep_ms(keep), bool(initial), [first])
    check_watch(WatchRequest(found.start, found.stop, found.parts, False, found.keep_ms, 0, 0), limits)  # noqa: FBT003
    return found


def _to_keep_ms(keep: Ttl) -> int:
    seconds = to_seconds(keep)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < 1e12:
        raise InvalidArgument(f"`keep` must be from 10 seconds to 7 days, got {keep!r}.")
    return round(seconds * 1000)


def to_wait_s(wait: Ttl | None) -> float:
    """Check how long a poll waits. Raises InvalidArgument."""
    seconds = inf if wait is None else to_seconds(wait)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0:
        raise InvalidArgument(f"`wait` must be a number of seconds >= 0, got {wait!r}.")
    return seconds


class WatchState:
    """The common part of `Watch` and `AsyncWatch`."""

    _plan: WatchPlan
    _closed = False

    @property
    def cursor(self) -> str:
        """The position after the last event that was taken, as a string. It also moves while there are no events.

        Pass it to `watch(cursor=...)` of any client to get exactly the events after that one.
        """
        return self._plan.cursor

    @property
    def missing(self) -> list[Missing]:
        """The shards that were unavailable at the last attempt. Their events follow when they are back."""
        return self._plan.missing

    def catch_up(self) -> None:
        """Ask all shards for what was written so far: see `is_caught_up`."""
        self._plan.catch_up()

    @property
    def is_caught_up(self) -> bool:
        """Whether every write that a shard had applied before the last `catch_up` was taken from the watch."""
        return self._plan.is_caught_up

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._plan}{': closed' if self._closed else ''}>"


def closed_watch_error() -> ClientClosed:
    return ClientClosed("This watch was closed.", hint="Start a new one from its cursor.")
