"""Watches, without I/O: `WatchPlan` decides which calls to send, and turns their answers into events and a cursor.

The parts of a cursor are in groups, one for each node, and each group has at most one call in flight. A group calls
again only when the program has taken all events, or to read ahead by one answer. So a slow program holds back the
watch, not its memory.

Invariant: the cursor is right after the last event that was taken, whatever has arrived since (W8).
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from shardkv.client.core.partial import Missing, missing_of
from shardkv.client.core.scan import encode_cursor
from shardkv.client.core.watch_cursor import WatchCursor as WatchCursor
from shardkv.client.core.watch_cursor import plan_watch as plan_watch
from shardkv.client.core.watch_groups import LOW, WatchGroup, have_common_tokens, without
from shardkv.errors import (
    CursorExpired,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    RouterUnavailable,
    ShardKVError,
    UnknownKeyspace,
)
from shardkv.public import public
from shardkv.topology.scatter import as_read
from shardkv.wire.frames import Reply, payload_of
from shardkv.wire.spans import Span
from shardkv.wire.watch import (
    EXPIRE,
    PUT,
    WAIT_MS_MAX,
    Change,
    WatchAnswer,
    WatchPage,
    WatchPart,
    WatchRequest,
    cursor_expired,
    problem_of,
)

log = logging.getLogger("shardkv.client.watch")

DEFAULT_KEEP_S = 3600
WAIT_MS_MIN = 1000
"""A call waits for as long as the watch has existed, but at least this long. The servers then keep the calls of a
watch that was closed for no longer than it was open."""
MISSING_WAIT_MS = 200
"""The wait of a call for a missing shard. Only an answer shows that the shard is back."""
CONFIRM_WAIT_MS = 3000
"""The wait of a call that confirms. It is longer than a node waits for a lock, so that the answer names the lock."""
WARN_AFTER_S = 2.0
"""Shards that are missing for this long are logged. Most moves and restarts of a router take less."""
ANSWER_BYTES = 256 * 1024
"""One step of a node. The program takes these events while the node reads the next ones."""
BUSY_CHANGES, BUSY_INTERVAL_S = 32, 0.01
"""A group that has reached the head with this many changes pauses this long. A call costs as much as dozens of events,
so fewer, larger answers leave more CPU for the writers."""


@public("shardkv")
class Event[Key, Value](msgspec.Struct, frozen=True):
    """A change of a key, or the end of the initial rows."""

    kind: Literal["put", "delete", "expire", "ready"]
    """What happened to the key. ready: all initial rows have been delivered."""
    key: Key | Any = None
    """The key that has changed. None for `ready`."""
    value: Value | Any = None
    """The new value of a put. None for other events, and with `keys_only`."""
    version: int = 0
    """The version of the write; 0 for `ready`."""
    ttl: float | None = None
    """For a put, the seconds until the key expires; `math.inf` if it never does. If the network has delayed the watch's
    request, it can be too short by that delay."""


class _Arrived(msgspec.Struct):
    """A page whose events are not all taken. Without a page, it stands for `ready`."""

    page: WatchPage | None
    rows: list[Change] = []
    clock_s: float = 0.0
    """The node's clock minus ours."""
    round: int = 0
    """The round of catching up that is complete once this is taken."""


class WatchPlan:
    """The state of one watch. Times are in seconds of a monotonic clock."""

    def __init__(
        self,
        cursor: WatchCursor,
        *,
        keys_only: bool,
        decode: Callable[[bytes], Any],
        decode_value: Callable[[bytes], Any],
        is_wanted: Callable[[bytes], object] | None = None,
    ) -> None:
        self._cursor = self._first_cursor = cursor
        self._is_wanted = is_wanted
        """Tells the keys whose events the program gets. None: all."""
        self._decode, self._decode_value = decode, None if keys_only else decode_value
        self._groups = [WatchGroup(cursor.parts)]
        self._arrived: deque[_Arrived] = deque()
        self._taken = 0
        """Number of events taken from the first page."""
        self._is_ready_due = self._is_listing = cursor.is_ready_due
        self._opened_at: float | None = None
        self._wanted_round = self._round = self.taken_round = 0
        """Each `catch_up` asks for a round: the last one asked for, the last one started, and the last one taken."""
        self._unconfirmed: list[WatchPart] = []
        """What the round in progress still lacks."""
        self._missing_since, self._has_warned = inf, False
        self._has_positions = self._groups[0].has_started
        self.has_started = False
        """Whether a router has accepted the watch, and all shards record its keys."""
        self.is_opening = True
        """Whether the program does not have the watch yet. Until then, one answer of each node is enough."""
        self.error: ShardKVError | None = None
        """Why the watch cannot continue. It is raised after the events that have arrived."""
        self._last_problem: ShardKVError | None = None

    def __str__(self) -> str:
        stop = self._cursor.stop
        return f"from {self._cursor.start!r} to {'the end' if stop is None else repr(stop)}"

    @property
    def first_span(self) -> Span:
        """The range of the watched keys. A `WatchSet` has further ranges."""
        return self._cursor.start, self._cursor.stop

    # Calls

    def calls(self, now: float) -> list[tuple[WatchGroup, WatchRequest]]:
        """Return the calls to send now. Pass the outcome of each to `take`."""
        due = [group for group in self._waiting_groups() if group.due_at <= now]
        return [(group, self._request(group, now)) for group in due]

    def next_call_at(self) -> float:
        return min((group.due_at for group in self._waiting_groups()), default=inf)

    def _waiting_groups(self) -> list[WatchGroup]:
        """Return the groups and probes that need a call."""
        if self.error is not None:
            return []
        if not self._unconfirmed and self._round < self._wanted_round:
            self._round, self._unconfirmed = self._wanted_round, self._parts()
        waiting = []
        for group in self._groups:
            if not group.is_called:
                waiting.append(group)
            elif not group.round and self._is_unconfirmed(group) and not group.is_listing:
                group.probe = group.probe or WatchGroup(group.parts)
                if not group.probe.is_called:
                    waiting.append(group.probe)
        if not self._has_positions:
            return [group for group in waiting if not group.has_started]
        return [group for group in waiting if group.clock_s is None] if self.is_opening else waiting

    def _is_unconfirmed(self, group: WatchGroup) -> bool:
        if not self._unconfirmed or group.confirmed_round == self._round:
            return False
        if have_common_tokens(self._unconfirmed, group.parts):
            return True
        group.confirmed_round = self._round
        return False

    def _request(self, group: WatchGroup, now: float) -> WatchRequest:
        cursor = self._cursor
        group.is_called, group.called_at = True, now
        group.round = self._round if self._is_unconfirmed(group) else 0
        return WatchRequest(
            cursor.start,
            cursor.stop,
            group.parts,
            self._decode_value is None,
            cursor.keep_ms,
            self._wait_ms(group, now),
            ANSWER_BYTES,
            cursor.cluster_id,
            confirm=bool(group.round),
            reader=cursor.reader,
            with_drops=bool(cursor.reader),
        )

    def _wait_ms(self, group: WatchGroup, now: float) -> int:
        self._opened_at = now if self._opened_at is None else self._opened_at
        if group.round:
            return CONFIRM_WAIT_MS
        if group.has_started and group.clock_s is None:
            return 0
        if group.has_started and group.missing:
            return MISSING_WAIT_MS
        wait_ms = min(max(WAIT_MS_MIN, int(1000 * (now - self._opened_at))), WAIT_MS_MAX)
        return wait_ms if group.renews else min(wait_ms, self._cursor.keep_ms // 2)

    def take(self, group: WatchGroup, outcome: Reply | ShardKVError, now: float) -> None:
        """Handle the outcome of a call. That of a call which was dropped is ignored."""
        if group in self._groups:
            self._take_answer(group, outcome, now)
        elif any(each.probe is group for each in self._groups):
            self._take_probe(group, outcome, now)
        self._log_missing(now)

    def _take_answer(self, group: WatchGroup, outcome: Reply | ShardKVError, now: float) -> None:
        group.is_called, group.probe = False, None
        try:
            answer = WatchAnswer.decode(payload_of(outcome))
            if answer.groups:
                self._regroup(group, answer)
            else:
                self._take_pages(group, answer, now)
        except ShardKVError as error:
            self.on_error(error, now, [group])
            return
        self._has_positions = self._has_positions or all(each.has_started for each in self._groups)
        self.has_started = self._has_positions
        if self._is_listing and self.has_started and not any(each.is_listing for each in self._groups):
            self._is_listing = False
            self._arrived.append(_Arrived(None))
        self._take_confirmations(group, answer.pages)

    def _take_probe(self, probe: WatchGroup, outcome: Reply | ShardKVError, now: float) -> None:
        """Handle the outcome of a probe. Events, new groups and the end of the watch come by the call that waits."""
        probe.is_called = False
        try:
            answer = WatchAnswer.decode(payload_of(outcome))
            if any(page.changes for page in answer.pages) or len(answer.groups) > 1:
                probe.pause(now)
                return
            probe.move_past(answer.pages)
        except ShardKVError as error:
            self._on_failure(probe, error, now)
            return
        probe.parts = answer.groups[0] if answer.groups else probe.parts
        self._take_problems(probe, answer, now)
        self._take_confirmations(probe, answer.pages)

    def on_error(self, error: ShardKVError, now: float, groups: Iterable[WatchGroup] | None = None) -> None:
        """Handle the failure of calls; by default of all, because their connection is lost."""
        if isinstance(error, UnknownKeyspace) and self._has_positions:
            self.error = cursor_expired("its keyspace was dropped or replaced.")
        elif isinstance(error, CursorExpired) and not self._has_positions and self._first_cursor.cluster_id is None:
            self._start_over(now)
            return
        elif not error.retriable and not isinstance(error, OutcomeUnknown | DeadlineExceeded):
            self.error = self.error or error
        self._last_problem = None if isinstance(error, OutcomeUnknown) else error
        for group in self._groups if groups is None else groups:
            self._on_failure(group, error, now)
        self._log_missing(now)

    def _start_over(self, now: float) -> None:
        """A new watch cannot have missed anything before its start (W38)."""
        self._cursor, self._groups = self._first_cursor, [WatchGroup(self._first_cursor.parts)]
        self._groups[0].pause(now)
        self._arrived.clear()
        self._last_problem = None

    def _on_failure(self, group: WatchGroup, error: ShardKVError, now: float) -> None:
        """Report all shards of a failed call as missing (W21), and pause before the next one."""
        group.is_called, group.probe, group.clock_s = False, None, None
        reason = RouterUnavailable(error.message) if isinstance(error, OutcomeUnknown) else error
        problems = [problem_of(part.position[0], part, reason) for part in group.parts if part.position is not None]
        group.missing = [missing_of(problem, self._cursor.start, self._cursor.stop) for problem in problems]
        group.pause(now, error.detail.get("retry_after_ms", 0) / 1000)

    def _regroup(self, group: WatchGroup, answer: WatchAnswer) -> None:
        self._cursor = replace(self._cursor, cluster_id=answer.cluster_id)
        if self._groups == [group]:
            self._groups = list(map(WatchGroup, answer.groups))
        else:
            self._groups = [WatchGroup(self._parts())]

    def _parts(self) -> list[WatchPart]:
        return sorted([part for group in self._groups for part in group.parts], key=LOW)

    def _take_pages(self, group: WatchGroup, answer: WatchAnswer, now: float) -> None:
        clock_s = 0.0
        if answer.time_ms:
            clock_s = group.compare_clocks(answer.time_ms / 1000, now)
        else:  # a router has answered, so the next call may reach another node
            group.clock_s = None
        group.renews = answer.renews
        group.move_past(answer.pages)
        for page in answer.pages:
            if page.changes or page.listed:
                self._arrived.append(_Arrived(page, page.changes + page.listed, clock_s))
        self._skip_unwanted()
        self._take_problems(group, answer, now)
        if not group.round and _is_busy(answer.pages):
            group.due_at = max(group.due_at, now + BUSY_INTERVAL_S)

    def _take_problems(self, group: WatchGroup, answer: WatchAnswer, now: float) -> None:
        group.missing = [missing_of(problem, self._cursor.start, self._cursor.stop) for problem in answer.problems]
        if group.missing:
            self._last_problem = group.missing[0].error
        if len(group.missing) >= (1 if group.round else len(group.parts)):
            group.pause(now)
        else:
            group.failures = 0

    def _take_confirmations(self, group: WatchGroup, pages: list[WatchPage]) -> None:
        """Strike off the parts that a call of this round has found at the head, with nothing left to list (W19)."""
        if not self._unconfirmed or group.round != self._round:
            return
        confirmed = [page.part for page in pages if page.at_head and not page.changes and page.part.frontier is None]
        self.strike_off(confirmed)

    def strike_off(self, parts: list[WatchPart]) -> None:
        """Let the round in progress end without waiting any further for these parts."""
        if not self._unconfirmed or not parts:
            return
        self._unconfirmed = without(self._unconfirmed, parts)
        if not self._unconfirmed and self._arrived:
            self._arrived[-1].round = self._round
        elif not self._unconfirmed:
            self.taken_round = self._round

    @property
    def has_first_answers(self) -> bool:
        """Whether each node has answered or is known to be unavailable, or there is an error to raise."""
        return self.error is not None or all(each.clock_s is not None or each.missing for each in self._groups)

    def start_error(self, timeout_s: float) -> ShardKVError:
        """Return the error for a start that has run out of time."""
        missing = self.missing
        problem = missing[0].error if missing else self._last_problem
        if problem is not None:
            return as_read(problem)
        hint = "Try again, or use a longer timeout: the first watch of a range reads all of its keys."
        return DeadlineExceeded(f"The watch did not start within {timeout_s:g} s.", hint=hint)

    # Catching up, and falling behind. Any thread may call these.

    def catch_up(self) -> int:
        """Ask for a round whose calls are all sent from now on, and return its number."""
        self._wanted_round = number = self._round + 1
        return number

    @property
    def is_caught_up(self) -> bool:
        if self._is_ready_due or self.missing:
            return False
        return self.taken_round == self._wanted_round if self._wanted_round else not self.has_events

    @property
    def missing(self) -> list[Missing]:
        found: list[Missing] = []
        for group in self._groups:
            probe = group.probe if self._unconfirmed else None
            found += group.missing or (probe.missing if probe else ())
        return found

    def _log_missing(self, now: float) -> None:
        missing, keyspace = self.missing, self._cursor.keyspace
        if not missing:
            if self._has_warned:
                log.info("watch_served_again keyspace=%s keys=%.200r", keyspace, str(self))
            self._missing_since, self._has_warned = inf, False
        elif now < self._missing_since:
            self._missing_since = now
        elif now >= self._missing_since + WARN_AFTER_S and not self._has_warned and self.has_started:
            self._has_warned, reason = True, missing[0].error.message
            line = "watch_not_served keyspace=%s keys=%.200r shards=%d reason=%r"
            log.warning(line, keyspace, str(self), len(missing), reason)

    # Events

    @property
    def has_events(self) -> bool:
        return bool(self._arrived)

    @property
    def is_behind(self) -> bool:
        """Whether the last page that has arrived is followed by more."""
        page = self._arrived[-1].page if self._arrived else None
        return page is not None and _has_more(page)

    def next_event(self, now: float) -> Event[Any, Any]:
        """Take an event, even if it cannot be decoded, which raises an error. Requires: `has_events`."""
        try:
            return self._first_event(now)
        finally:
            self._drop_event()

    def events(self, now: float, limit: int | None) -> list[Event[Any, Any]]:
        """Take the events that have arrived. One that cannot be decoded raises its error when it is the first."""
        events = [self.next_event(now)] if self._arrived and limit != 0 else []
        with suppress(Exception):
            while self._arrived and len(events) != limit:
                events.append(self._first_event(now))
                self._drop_event()
        return events

    def _first_event(self, now: float) -> Event[Any, Any]:
        arrived = self._arrived[0]
        if arrived.page is None:
            return Event("ready")
        version, key, kind, expiry_ms, value = arrived.rows[self._taken]
        try:
            if kind != PUT:
                return Event("expire" if kind == EXPIRE else "delete", self._decode(key), None, version)
            ttl = max(0.0, expiry_ms / 1000 - arrived.clock_s - now) if expiry_ms else inf
            return Event("put", self._decode(key), self._decode_value and self._decode_value(value), version, ttl)
        except InvalidArgument as error:  # of a decoder
            error.message += f" The watch has skipped this event of the key {key[:200]!r}."
            error.args, error.detail["key"] = (error.message,), key
            raise

    def _drop_event(self) -> None:
        self._advance()
        self._skip_unwanted()

    def _skip_unwanted(self) -> None:
        """Take the events before the first wanted one. They stay in their pages, by which the cursor counts."""
        while self._is_wanted is not None and self._arrived and self._arrived[0].page is not None:
            if self._is_wanted(self._arrived[0].rows[self._taken][1]):
                return
            self._advance()

    def _advance(self) -> None:
        self._taken += 1
        if self._taken >= len(self._arrived[0].rows):
            self._drop_page()

    def _drop_page(self) -> None:
        arrived, self._taken = self._arrived.popleft(), 0
        self._is_ready_due = self._is_ready_due and arrived.page is not None
        self.taken_round = arrived.round or self.taken_round

    def pages(self) -> list[WatchPage]:
        """Take the pages that have arrived, instead of their events."""
        pages = [each.page for each in self._arrived if each.page is not None]
        while self._arrived:
            self._drop_page()
        return pages

    @property
    def cursor(self) -> str:
        parts = self._parts()
        for at, arrived in reversed(list(enumerate(self._arrived))):
            page, taken = arrived.page, 0 if at else self._taken
            if page is not None:
                parts = [*without(parts, [page.part]), _inside(page, taken)]
        return encode_cursor(replace(self._cursor, is_ready_due=self._is_ready_due, parts=sorted(parts, key=LOW)))


def _has_more(page: WatchPage) -> bool:
    return not page.at_head or page.following[0].frontier is not None


def _is_busy(pages: list[WatchPage]) -> bool:
    """Return whether an answer has reached the head with many changes."""
    with_events = [page for page in pages if page.changes or page.listed]
    return sum(len(page.changes) for page in with_events) >= BUSY_CHANGES and not any(map(_has_more, with_events))


def _inside(page: WatchPage, taken: int) -> WatchPart:
    """Return the part after the first events of a page."""
    if taken > len(page.changes):
        return replace(page.following[0], frontier=page.listed[taken - len(page.changes) - 1][1] + b"\0")
    return replace(page.part, after=page.changes[taken - 1][:2]) if taken else page.part
