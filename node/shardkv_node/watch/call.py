"""One WATCH call on a node. It reads what follows its parts. If that is nothing, it waits, and reads again when woken.

Invariant: a part moves only past what the call has read, or what `Waiting` has passed without waking it (W10).
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from shardkv.errors import CursorExpired, InvalidArgument, ShardKVError
from shardkv.transport.serving.server import internal_error
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import route_of
from shardkv.wire.messages import ShardProblem
from shardkv.wire.spans import Span, contains
from shardkv.wire.watch import (
    PAGE_BYTES_MAX,
    WAIT_MS_MAX,
    Position,
    WatchAnswer,
    WatchPage,
    WatchPart,
    WatchRequest,
    cursor_expired,
    has_tokens_like,
    problem_of,
)
from shardkv_node.disk_reads import ATTEMPTS_MAX
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.ownership import ServingPeriod
from shardkv_node.reads.long_calls import STEP_BYTES, LongCalls, Stepped
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.watch.history_maintainer import HistoryMaintainer
from shardkv_node.watch.history_manager import HistoryManager
from shardkv_node.watch.reader import NotSorted
from shardkv_node.watch.replies import Replies, ReplyDraft

PROBLEM_WAIT_MS = 200
"""Maximum wait of a call that names a shard which is not served here: its client must ask elsewhere."""
BURST_INTERVAL_S = 2
"""Long waits end at multiples of this, so that idle watchers wake each process once for many calls."""


@dataclass(slots=True)
class WatchContext:
    """What all calls of a node share."""

    context: NodeContext
    steps: LongCalls
    histories: HistoryManager
    replies: Replies


class _Place:
    """A part of a call, and its shard. It is a `WaitingPart` while `maintainer` is set."""

    __slots__ = ("call", "has_waited", "keys", "maintainer", "part", "route", "shard", "since")

    def __init__(self, call: WatchCall, shard: int, route: int, part: WatchPart) -> None:
        self.call, self.shard, self.route, self.part = call, shard, route, part
        self.keys = call.keys
        self.since: Position | None = part.position
        self.maintainer: HistoryMaintainer | None = None
        self.has_waited = False

    def wake(self) -> None:
        self.call.wake()

    def release(self) -> None:
        self.call.release()


class _WatchRound:
    """What a call has found in one look at each of its parts."""

    __slots__ = ("awaited", "fetched", "idle", "problems")

    def __init__(self) -> None:
        self.idle: list[tuple[_Place, HistoryMaintainer]] = []
        self.awaited: list[asyncio.Future[None]] = []
        self.problems: list[ShardProblem] = []
        self.fetched: asyncio.Future[None] | None = None
        """What the next step waits for, because a part needs the disk."""


class WatchCall:
    """A call. `wake` starts it, and it ends by calling `send` once, unless its connection is lost."""

    __slots__ = (
        "_draft",
        "_due_at",
        "_is_due",
        "_is_running",
        "_lock_wait",
        "_misses",
        "_opened",
        "_pages",
        "_places",
        "_request",
        "_shared",
        "_timer",
        "keys",
    )  # fmt: skip

    def __init__(
        self,
        shared: WatchContext,
        opened: OpenRequest,
        request: WatchRequest,
        send: Callable[[WatchAnswer | ShardKVError], None],
    ) -> None:
        self._shared, self._opened, self._request = shared, opened, request
        self.keys = request.start, request.stop
        pairs = zip(request.shards or (), request.parts, strict=True)
        places = [_Place(self, shard[0], route_of(*shard), part) for shard, part in pairs]
        self._places = [place for place in places if place.part.position is None] or places
        """A watch reads nothing before all of it has started."""
        self._pages: list[WatchPage] = []
        self._draft = ReplyDraft(send, WatchAnswer(self._pages))
        self._lock_wait = shared.context.committer.claims.new_wait()
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        self._is_running = False
        """Whether it is in `LongCalls`, or has ended."""
        self._is_due = request.wait_ms == 0
        self._misses = 0
        """How often it has waited for the disk."""

    def wake(self, _: object = None) -> None:
        """Read again."""
        if not self._is_running:
            self._stop_waiting()
            self._shared.steps.start(self._opened, self._run())

    def release(self) -> None:
        """Read again, and then answer in any case."""
        self._is_due = True
        self.wake()

    def end(self) -> None:
        self._stop_waiting()
        self._places = []
        if self._timer is not None:
            self._timer.cancel()

    def _stop_waiting(self) -> None:
        self._is_running = True
        for place in self._places:
            if place.maintainer is not None:
                tail, place.maintainer, part = place.maintainer.waiting.remove(place), None, place.part
                if tail != part.position:
                    place.part = WatchPart(part.low, part.high, tail)

    def _run(self) -> Stepped:
        replies, bytes_max = self._shared.replies, min(max(1, self._request.page_bytes), PAGE_BYTES_MAX)
        self._draft.size = self._draft.size if self._pages else 0
        try:
            while self._pages or replies.has_memory(self._opened.connection):
                found, pending, step_ends = _WatchRound(), deque(self._places), self._draft.size + STEP_BYTES
                pending.rotate(random.randint(0, len(pending)))  # a busy shard must not always fill the answer
                while pending and self._draft.size < min(bytes_max, step_ends):
                    if not self._visit(pending, found, min(bytes_max, step_ends) - self._draft.size):
                        break
                if self._draft.size >= bytes_max or not pending:
                    # A new call would wait for newer locks too, so one that confirms keeps its place (W18).
                    is_held = self._request.confirm and bool(found.awaited)
                    if (self._pages and not is_held) or pending or self._is_due:
                        self._answer(found)
                    else:
                        self._wait(found)
                    return
                yield found.fetched
        except (CursorExpired, InvalidArgument) as error:
            self._draft.content = error
            self.end()
            replies.submit(self._draft)
        except Exception as error:
            self.end()
            self._draft.send(internal_error(error))
            raise
        else:
            self._is_running = False
            replies.wait_for_memory(self._opened.connection, self.wake)

    def _visit(self, pending: deque[_Place], found: _WatchRound, bytes_max: int) -> bool:
        """Read one page for the first pending part. Returns False if that needs another step."""
        place = pending.popleft()
        try:
            period = self._shared.context.ownership.period_at(place.route)
            maintainer = self._maintainer_of(place, period)
            if place.part.position is None:
                self._start(place, period, maintainer, found)
            else:
                pending += self._read(place, period, maintainer, found, bytes_max)
        except NotSorted:
            pending.appendleft(place)
            return False
        except NotInMemory as miss:
            self._misses += 1
            found.fetched = self._shared.context.disk.fetch(miss.pieces)
            pending.appendleft(place)
            return False
        except CursorExpired:
            self._confirm(period)
            raise
        except InvalidArgument:
            raise
        except ShardKVError as error:
            self._shared.context.store.scrub.report(error)
            found.problems.append(problem_of(place.shard, place.part, error))
        return True

    def _maintainer_of(self, place: _Place, period: ServingPeriod) -> HistoryMaintainer:
        histories, part = self._shared.histories, place.part
        maintainer = histories.by_tablet.get(period.tablet)
        if part.position is not None and (maintainer is None or not maintainer.history.ranges().covers(self.keys)):
            raise cursor_expired("its keys are not recorded any more.")
        maintainer = maintainer or histories.start(period)
        tokens = maintainer.history.tokens
        if not has_tokens_like(part, tokens[0]) or not contains(tokens, (part.low, part.high)):
            raise InvalidArgument(f"A part of the watch is outside of shard {place.shard}.")
        return maintainer

    def _start(self, place: _Place, period: ServingPeriod, maintainer: HistoryMaintainer, found: _WatchRound) -> None:
        """Give a part its first position, once its keys are recorded and have their timers (W12)."""
        part, keys = place.part, maintainer.reader.keys_of(self._request, place.part)
        awaited = maintainer.record(self._request, self._shared.context.store.time_ms()) or (
            keys and maintainer.index(keys)
        )
        if awaited:
            self._await(awaited, place, maintainer, found)
            return
        self._confirm(period)
        self._show(period)
        self._pages.append(
            WatchPage(part, [WatchPart(part.low, part.high, maintainer.history.position(), part.frontier)])
        )
        self._places.remove(place)

    def _await(
        self, future: asyncio.Future[None], place: _Place, maintainer: HistoryMaintainer, found: _WatchRound
    ) -> None:
        found.awaited.append(future)
        if maintainer.io.problem is not None:
            found.problems.append(problem_of(place.shard, place.part, maintainer.io.problem))

    def _read(
        self, place: _Place, period: ServingPeriod, maintainer: HistoryMaintainer, found: _WatchRound, bytes_max: int
    ) -> list[_Place]:
        """Read the next changes or rows of a started part. Returns the places that have more to read."""
        shared, request, part = self._shared, self._request, place.part
        head = maintainer.history.position()
        # A waiting call outlives its `follow`, and must not bring back the hold that `unfollow` has ended since.
        may_be_orphan = request.reader and place.has_waited and head is not None
        adding = None if may_be_orphan else maintainer.record(request, shared.context.store.time_ms())
        if head is None:
            assert adding is not None
            self._await(adding, place, maintainer, found)
            return []
        self._show(period)
        if part.position != head or part.after is not None:
            page, size = self._attempt(partial(maintainer.reader.follow, request, part, head, bytes_max))
        elif part.frontier is not None:
            page, size = self._attempt(partial(maintainer.reader.list_rows, request, part))
            # After the read, since a row under a claim may reach its expiry between a check and a read.
            if self._awaits_lock(period, maintainer.reader.unlisted(request, part), found):
                return []
            if shared.context.committer.read_limits.get(period.tablet, inf) <= shared.context.store.time_ms():  # P14
                found.awaited.append(self._end_of_group(period))
                return []
            self._confirm(period)
        elif request.confirm:
            if self._awaits_lock(period, maintainer.reader.keys_of(request, part), found):
                return []
            self._confirm(period)
            self._pages.append(WatchPage(part, [part], at_head=True))
            self._places.remove(place)
            return []
        else:
            found.idle.append((place, maintainer))
            return []
        self._draft.size += size
        return self._take(place, page)

    def _attempt(self, read: Callable[[], tuple[WatchPage, int]]) -> tuple[WatchPage, int]:
        """Read a page. Raises NotInMemory instead of waiting for the disk, unless that has happened too often."""
        return self._shared.context.disk.attempt(read) if self._misses < ATTEMPTS_MAX * len(self._places) else read()

    def _awaits_lock(self, period: ServingPeriod, keys: Span | None, found: _WatchRound) -> bool:
        """Return whether these keys are locked: an acknowledged commit may have yet to apply its part (T5)."""
        lock = None if keys is None else self._lock_wait.for_range([period.tablet], *keys)
        if lock is not None:
            found.awaited.append(lock)
        return lock is not None

    def _end_of_group(self, period: ServingPeriod) -> asyncio.Future[None]:
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._shared.context.committer.after_group(partial(ended.set_result, None), period.tablet)
        return ended

    def _take(self, place: _Place, page: WatchPage) -> list[_Place]:
        """Move a part past a page, and keep the page unless it only shows progress. Returns the parts that follow."""
        first, *others = page.following
        if page.changes or others or first.frontier != place.part.frontier:
            self._pages.append(page)
            place.since = first.position
        place.part = first
        more = [_Place(self, place.shard, place.route, part) for part in others]
        self._places += more
        return [place, *more]

    def _confirm(self, period: ServingPeriod) -> None:
        if period.tablet in self._shared.context.committer.replicated and period not in self._draft.unconfirmed:
            self._draft.unconfirmed.append(period)

    def _show(self, period: ServingPeriod) -> None:
        """Note that the reply may show applied rows of a shard. The replication log has synced those of its shards."""
        context = self._shared.context
        if context.store.options.durability != "always" and period.tablet not in context.committer.replicated:
            self._draft.needs_sync = True

    def _wait(self, found: _WatchRound) -> None:
        wait_ms = min(self._request.wait_ms, PROBLEM_WAIT_MS if found.problems else WAIT_MS_MAX)
        if self._timer is None or found.problems:
            if self._timer is not None:
                self._timer.cancel()
            self._due_at = asyncio.get_running_loop().time() + wait_ms / 1000
            self._set_timer()
        for place, maintainer in found.idle:
            assert place.part.position is not None
            maintainer.waiting.add(place, place.part.position)
            place.maintainer = maintainer
            place.has_waited = True
        for future in found.awaited:
            future.add_done_callback(self.wake)
        self._is_running = False

    def _set_timer(self) -> None:
        loop, renew_s = asyncio.get_running_loop(), self._request.keep_ms / 2000
        left_s = self._due_at - loop.time()
        wait_s, callback = (left_s, self.release) if left_s <= renew_s else (renew_s, self._renew)
        at = loop.time() + wait_s
        self._timer = loop.call_at(at - at % BURST_INTERVAL_S if wait_s >= 5 * BURST_INTERVAL_S else at, callback)

    def _renew(self) -> None:
        """Do what the client's next call would, every half of `keep`. Answer only if its cursor can advance (W35)."""
        now_ms = self._shared.context.store.time_ms()
        with suppress(ShardKVError):  # the answer names the problem
            maintainers = [
                each.maintainer
                for each in self._places
                if each.maintainer and each.maintainer.history.position() == each.since
            ]
            if len(maintainers) == len(self._places) and not self._request.reader:
                for maintainer in maintainers:
                    maintainer.record(self._request, now_ms)
                self._set_timer()
                return
        self.release()

    def _answer(self, found: _WatchRound) -> None:
        self._pages += [WatchPage(each.part, [each.part]) for each in self._places if each.part.position != each.since]
        draft = self._draft
        now_ms = self._shared.context.store.time_ms()
        draft.content = WatchAnswer(self._pages, [], found.problems, now_ms, renews=True)
        draft.needs_sync = draft.needs_sync and bool(self._pages)
        self.end()
        self._shared.replies.submit(draft)
