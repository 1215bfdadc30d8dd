"""`QueuedCall`: one call's way through the windows. `QueuedRequests`: that of a batch, a page or a count.

Invariants: a request holds at most one place, until it has an outcome, even if its call is cancelled; its timeout
begins when it has the place.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from math import inf, log2
from typing import cast

import msgspec

from shardkv.client.aio.request_batcher import SENT_REQUESTS, PendingRequest
from shardkv.client.aio.window import LoopTick, Window, now
from shardkv.client.aio.windows import ROW_BYTES, WindowName, Windows, measure
from shardkv.client.core.calls import CallState, ClientCall, CountCall, PageCall, ReadCall, RowsCall, WriteCall
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.client.core.retries import Attempts
from shardkv.client.core.scan_many import ManyPagesCall
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, ShardKVError, UnavailableError
from shardkv.layers.contexts import LEASE_ENDS_AT
from shardkv.transactions.inner_writes import is_inside_attempt
from shardkv.wire.frames import Message, Refused

FIXED_PLACES = 4
"""For counts, and for the reservations of one key: more at a time would finish no sooner."""
RETRY_AFTER_MS = 250
NO_ANSWER = UnavailableError, DeadlineExceeded, OutcomeUnknown, Overloaded

_NOT_BEGUN = 0, LoopTick(-inf)
_TASK_BEGAN = ContextVar("shardkv_task_began", default=_NOT_BEGUN)
"""The id of a task, and the tick of its first request."""


class Place(msgspec.Struct, eq=False):
    """The permission to send one request."""

    name: WindowName
    window: Window
    cost: int
    keys: Sequence[bytes] = ()
    many_nodes: frozenset[str] = frozenset()
    """Both as they are counted in `Windows`."""
    sent_at: float = 0.0
    requests: list[PendingRequest] = []


class QueuedCall:
    """The waits of one call. `get_windows`: returns the client's windows for the running loop."""

    _windows: Windows
    _started: LoopTick
    """Both from its first request on."""

    def __init__(self, get_windows: Callable[[], Windows], timeout_s: float) -> None:
        self._get_windows: Callable[[], Windows] | None = get_windows
        self._timeout_s = timeout_s
        is_urgent = is_inside_attempt() or LEASE_ENDS_AT.get() != inf
        self._class = round(4 * log2(timeout_s)), is_urgent
        self._is_new = not is_urgent
        self._lines: tuple[Window, ...] = ()
        """The lines in which it has waited."""

    def _start(self) -> bool:
        """Call this before each request. Returns whether it is the first."""
        if self._get_windows is None:
            return False
        self._windows, self._get_windows = self._get_windows(), None
        self._started = self._windows.tick()
        return True

    async def _take(
        self,
        kind: object,
        request: Message,
        cost: int,
        size_class: object,
        keys: Sequence[bytes],
        key: bytes | None = None,
    ) -> Place:
        """Wait for a place. If more is known by its turn, the request changes the line.

        `keys`: those that may be locked. `key`: one that is.
        """
        is_first, windows = self._start(), self._windows
        asked_at, nodes = now(), windows.nodes_of(request)
        name = self._narrow(WindowName(kind, size_class, self._class, windows.name_of_nodes(nodes), key), request, keys)
        window = self._open(name, cost)
        if self._is_new:
            self._is_new = False
            if self._is_refused(name, window, keys):
                await asyncio.sleep(0)  # a caller that retries at once must not block the loop
                raise _overloaded("Its older calls are still waiting", "Retry later, or pass a longer `queue_timeout`.")
        while not window.try_enter(cost):
            windows.want_routes()
            has_place = await self._wait(name, window, cost, asked_at)
            better = name
            if nodes is None and (nodes := windows.nodes_of(request)) is not None:
                better = name._replace(nodes=windows.name_of_nodes(nodes))
            elif not has_place:
                better = self._after_stall(name, nodes)
            try:
                better = self._narrow(better, request, keys)
            except ShardKVError:
                window.pass_on(cost if has_place else 0)
                raise
            if has_place and better is name:
                break
            window.pass_on(cost if has_place else 0)
            name, window = better, self._open(better, cost)
        place = self._place_in(name, window, cost, keys, nodes)
        if is_first and self._started.ended_at == inf:
            try:
                await asyncio.sleep(0)  # nothing is sent while the program starts a crowd
            except BaseException as error:
                self._end(place, error)
                raise
        place.sent_at = now()
        SENT_REQUESTS.set(place.requests)
        return place

    def _narrow(self, name: WindowName, request: Message, keys: Sequence[bytes]) -> WindowName:
        """Return the window of a key that an unanswered request has too, or else `name`."""
        if name.key is None and (sent := self._windows.sent_keys[name.kind]):
            for key in keys:
                if key in sent:
                    return WindowName(*name[:-1], key)
        return name

    def _open(self, name: WindowName, cost: int) -> Window:
        return self._windows.open(name, self._timeout_s, 0)

    def _is_refused(self, name: WindowName, window: Window, keys: Sequence[bytes]) -> bool:
        """O17. The tasks that a task of the current crowd starts belong to that crowd."""
        (task, began), crowd_began = _TASK_BEGAN.get(), self._windows.crowd_began
        if task != id(asyncio.current_task()) and (crowd_began is None or began.ended_at < crowd_began.ended_at):
            began = self._started
            _TASK_BEGAN.set((id(asyncio.current_task()), began))
        lines = self._lines_ahead(name, window, keys)
        for at, line in enumerate(lines):
            if line.refuses(began.ended_at):
                for other in lines:  # or the backlog would move between them
                    if other.is_shedding or other in lines[at:]:
                        other.note_too_long(self._windows.queue_timeout_s or self._timeout_s)
                _TASK_BEGAN.set(_NOT_BEGUN)
                return True
        return False

    def _lines_ahead(self, name: WindowName, window: Window, keys: Sequence[bytes]) -> list[Window]:
        """Return the lines that a new call would have to pass."""
        return [window]

    async def _wait(self, name: WindowName, window: Window, cost: int, asked_at: float) -> bool:
        """Wait in one line, and return whether there is a place. Raises the error of `queue_timeout`."""
        windows, tick = self._windows, self._windows.tick()
        if window not in self._lines:
            self._lines += (window,)
        windows.waiting += 1
        windows.crowd_began = windows.crowd_began or tick
        try:
            if not windows.queue_timeout_s:
                return await window.enter(cost, tick)
            async with asyncio.timeout_at(asked_at + windows.queue_timeout_s):
                return await window.enter(cost, tick)
        except (asyncio.CancelledError, TimeoutError) as error:
            self._note_given_up()
            if isinstance(error, TimeoutError):
                raise self._waited_too_long(name) from None
            raise
        finally:
            windows.waiting -= 1
            if not windows.waiting:
                windows.crowd_began = None

    def _note_given_up(self) -> None:
        _TASK_BEGAN.set(_NOT_BEGUN)
        for line in self._lines:
            line.note_too_long(now() - self._started.ended_at)

    def _waited_too_long(self, name: WindowName) -> ShardKVError:
        waited = f"The call has waited for {self._windows.queue_timeout_s:g} s"
        return _overloaded(waited, "Pass a longer `queue_timeout` to the client, or start fewer calls at once.")

    def _after_stall(self, name: WindowName, nodes: frozenset[str] | None) -> WindowName:
        """Return another line for a request that does not need the node which blocks its own. Else raise its error."""
        node = self._windows.blocking_node(self._timeout_s / 2) if isinstance(name.nodes, str) else None
        if node and nodes and node not in nodes and node != name.nodes:
            return name._replace(nodes=node)
        raise DeadlineExceeded(
            f"No answer came within {self._timeout_s:g} s. The request waited behind others, and had no effect.",
            hint="`shardkv cluster status` shows whether a node is unavailable.",
        )

    def _place_in(
        self, name: WindowName, window: Window, cost: int, keys: Sequence[bytes], nodes: frozenset[str] | None
    ) -> Place:
        """In the window of a key, only that key counts. Otherwise a crowd would soon have a window for each key."""
        place = Place(name, window, cost, keys if name.key is None else (name.key,), sent_at=now())
        sent = self._windows.sent_keys[name.kind]
        for key in place.keys:
            sent[key] = sent.get(key, 0) + 1
        if nodes and isinstance(name.nodes, str):
            place.many_nodes = nodes
            self._windows.note_sent(nodes)
        return place

    def _end(self, place: Place, error: BaseException | None) -> None:
        """Report how the wait for an answer has ended. A cancelled request still loads the link and the server."""
        SENT_REQUESTS.set(None)
        if isinstance(error, asyncio.CancelledError):
            if self._lines:
                self._note_given_up()
            if place.requests:
                late = asyncio.gather(*(request.late_outcome() for request in place.requests))
                late.add_done_callback(lambda _: self._return(place, _error_of(late.result()[-1])))
                return
        self._return(place, error)

    def _return(self, place: Place, error: BaseException | None) -> None:
        """Report the outcome of a request, and return its place."""
        window, sent = place.window, self._windows.sent_keys[place.name.kind]
        for key in place.keys:
            if (count := sent.pop(key)) > 1:
                sent[key] = count - 1
        if isinstance(error, NO_ANSWER):
            if isinstance(error, Overloaded):
                window.note_overload(place.cost)
            window.note_failure()
        elif error is None or isinstance(error, ShardKVError):
            window.note_answer(place.cost, now() - place.sent_at)
            self._windows.note_answered(place.many_nodes)
        window.leave(place.cost)


def _error_of(outcome: Outcome) -> ShardKVError | None:
    if isinstance(outcome, ConnectionLost):
        return DeadlineExceeded("")
    return outcome.error() if isinstance(outcome, Refused) else None


def _overloaded(cause: str, hint: str) -> Overloaded:
    return Overloaded(
        f"This client has more calls than the cluster can finish in time. {cause}. The request had no effect.",
        detail={"behind": "client", "retry_after_ms": RETRY_AFTER_MS},
        hint=hint,
    )


class QueuedRequests(QueuedCall):
    """Call `wait` before each exchange, `note_exchanged` after it, and `leave` at the end."""

    _place: Place | None = None

    def _open(self, name: WindowName, cost: int) -> Window:
        is_count = isinstance(name.kind, type) and issubclass(name.kind, CountCall)
        return self._windows.open(name, self._timeout_s, FIXED_PLACES * cost * is_count)

    def note_begun(self) -> None:
        """Report that the call was sent already, or continues an earlier one. It is then never refused as new."""
        self._is_new = False

    async def wait(self, attempts: Attempts) -> None:
        """Wait for a place for the next calls, or fail them. A retry still has its place."""
        calls = attempts.next_calls
        if self._place or not calls or calls[0].error is not None or (request := _request_of(calls[0])) is None:
            return
        (cost, size_class), since = measure(request), now()
        cost += sum(measure(other)[0] for each in calls[1:] if (other := _request_of(each)) is not None)
        keys = calls[0].rows.keys[:1] if isinstance(calls[0], RowsCall) else ()
        try:
            self._place = await self._take(type(calls[0]), request, cost, size_class, keys)
        except ShardKVError as error:
            attempts.abort(error)
        else:
            attempts.deadline += self._place.sent_at - since

    def try_ahead(self, call: ClientCall) -> bool:
        """Take a place for a prefetched page, if that needs no wait."""
        assert isinstance(call, PageCall)
        self._start()
        (cost, size_class), nodes = measure(call.scan), self._windows.nodes_of(call.scan)
        name = WindowName(type(call), size_class, self._class, self._windows.name_of_nodes(nodes))
        if (window := self._open(name, cost)).try_enter(cost):
            self._place = self._place_in(name, window, cost, (), nodes)
        return self._place is not None

    def note_exchanged(self, calls: Sequence[ClientCall]) -> None:
        """Return the place if the calls were answered."""
        if (place := self._place) is None:
            return
        for call in calls:
            if isinstance(call.error, Overloaded):
                place.window.note_overload(place.cost)
            if call.state is not CallState.DONE and (call.timed_out or call.error is not None):
                return
        self._place = None
        self._end(place, None)

    def leave(self, calls: Sequence[ClientCall], *, is_cancelled: bool = False) -> None:
        """Return the place, whatever has become of the calls."""
        if (place := self._place) is None:
            return
        self._place = None
        error: BaseException | None = next((call.error for call in calls if call.error is not None), None)
        if is_cancelled:
            error = asyncio.CancelledError()
        elif error is None and any(call.timed_out for call in calls):
            error = DeadlineExceeded("")
        self._end(place, error)


def _request_of(call: ClientCall) -> Message | None:
    """Return the next request of a call. None: it needs no window."""
    if isinstance(call, RowsCall):
        return call.rows
    return cast(Message, call.message) if isinstance(call, PageCall | CountCall | ManyPagesCall) else None


def free_cost(call: ClientCall) -> int:
    """Return the bytes that a call on one key takes from `Windows.free_bytes`. 0 for any other call."""
    if type(call) is WriteCall:
        return ROW_BYTES + len(call.rows.keys[0]) + len(call.rows.values[0])
    return ROW_BYTES + len(call.rows.keys[0]) if type(call) is ReadCall else 0
