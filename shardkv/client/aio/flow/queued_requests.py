"""`QueuedRequests`: the way of a call through the windows. `QueuedWatch`: that of a new watch.

Invariant: every kind of call waits in a window. Only calls on one key pass them, while there are few of those.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from math import inf
from typing import cast

from shardkv.client.aio.flow.permit import PERMIT, Permit, obstacle_in
from shardkv.client.aio.flow.queued_call import FIXED_PERMITS, QueuedCall
from shardkv.client.aio.flow.window import Window, now
from shardkv.client.aio.flow.windows import FREE_BYTES, REQUEST_BYTES, ROW_BYTES, Obstacle, WindowName, measure
from shardkv.client.core.calls import CallState, ClientCall, CountCall, PageCall, ReadCall, RowsCall, WriteCall
from shardkv.client.core.retries import Attempts
from shardkv.client.core.transaction_calls import ClaimCall
from shardkv.errors import DeadlineExceeded, Overloaded, ShardKVError
from shardkv.layers.contexts import LEASE_ENDS_AT
from shardkv.wire.frames import Message, Read
from shardkv.wire.messages import Count
from shardkv.wire.operations import work_of
from shardkv.wire.spans import is_one_key

HOLDER_PERMITS = 4096
"""Permits for extending and releasing locks. A busy loop delays the answers, but a small window loses the locks."""


class QueuedRequests(QueuedCall):
    """Call `wait` before each exchange, `note_exchanged` after it, and `leave` at the end.

    For the first exchange, `use(await acquire(call), call)` can replace `wait`, and needs no `Attempts`.
    """

    _permit: Permit | None = None

    def _open(self, name: WindowName, cost: int) -> Window:
        if name.kind is WriteCall and name.obstacle is None and LEASE_ENDS_AT.get() != inf:
            return self._windows.open(name, self._timeout_s, HOLDER_PERMITS * cost)
        is_count = isinstance(name.kind, type) and issubclass(name.kind, CountCall)
        return self._windows.open(name, self._timeout_s, FIXED_PERMITS * cost * is_count)

    def _permit_in(self, name: WindowName, window: Window, cost: int, keys: Sequence[bytes]) -> Permit:
        """Batches do not hold each other up. So a key of theirs is an obstacle only once a server has said so."""
        return super()._permit_in(name, window, cost, ())

    def note_begun(self) -> None:
        """Report that the call was sent already, or continues an earlier one. It is then never refused as new."""
        self._is_new = False

    async def wait(self, attempts: Attempts) -> None:
        """Wait for a permit for the next calls, or fail them. A retry keeps its permit, unless it has an obstacle."""
        calls = attempts.next_calls
        if not calls or isinstance(calls[0], ClaimCall):  # `QueuedTransaction` has given it a permit
            return
        obstacle = obstacle_in(calls[0].error)
        if obstacle is not None and (permit := PERMIT.get()) and permit.is_brief:  # also that of a transaction
            permit.step_aside(obstacle)
            self._permit = None
        elif self._permit or calls[0].error is not None:
            return
        since = now()
        try:
            self.use(await self.acquire(*calls, obstacle=obstacle), *calls)
        except ShardKVError as error:
            attempts.abort(error.with_traceback(None))  # a cycle would keep its rows until the next collection
        else:
            attempts.deadline += now() - since

    def acquire(self, call: ClientCall, *others: ClientCall, obstacle: Obstacle | None = None) -> Awaitable[Permit]:
        """Wait for one permit for these calls. Raises ShardKVError if they get none."""
        request = _request_of(call)
        kind = call.op.name if type(call) is ClientCall else type(call)
        if type(call) is ClientCall and work_of(call.request()) is None:
            self.note_begun()  # like the servers, refuse no call that keeps or frees something
        cost, size_class = measure(request)
        for other in others:
            cost += measure(_request_of(other))[0]
        keys = (call.rows.keys[0],) if isinstance(call, RowsCall) and call.rows.keys else ()
        return self._take(kind, request, cost, size_class, keys, obstacle)

    def use(self, permit: Permit, *calls: ClientCall) -> None:
        """Keep the permit of these calls until they are answered."""
        self._permit = permit
        for call in calls:
            permit.mark(_request_of(call))

    def try_ahead(self, call: ClientCall) -> bool:
        """Take a permit for a prefetched page, if that needs no wait. Run this in the context that sends the page."""
        assert isinstance(call, PageCall)
        windows, (cost, size_class) = self._start(), measure(call.scan)
        name = WindowName(type(call), size_class, self._class, windows.nodes_of(call.scan))
        name = self._narrow(name, call.scan, ())
        if (window := self._open(windows.alternatives(name)[0], cost)).try_enter(cost):
            self._permit = self._permit_in(name, window, cost, ())
        return self._permit is not None

    def note_exchanged(self, calls: Sequence[ClientCall], attempts: Attempts) -> None:
        """Return the permit if the calls were answered."""
        if (permit := self._permit) is None:
            return
        attempts.deadline = max(attempts.deadline, permit.begins_at + self._timeout_s)
        for call in calls:
            if isinstance(call.error, Overloaded):
                permit.window.note_overload(permit.cost)
            if call.state is not CallState.DONE and (call.timed_out or call.error is not None):
                return
        self._permit = None
        self._end(permit, None)

    def leave(self, calls: Sequence[ClientCall], *, is_cancelled: bool = False) -> None:
        """Return the permit, whatever has become of the calls."""
        if (permit := self._permit) is None:
            return
        self._permit = None
        self._end(permit, asyncio.CancelledError() if is_cancelled else _failure_of(calls))


class QueuedWatch(QueuedCall):
    """A watch has a permit until it has started. O17 refuses none, since all of them are meant to wait."""

    _is_new = False

    @asynccontextmanager
    async def acquire(self, start: bytes, stop: bytes | None) -> AsyncIterator[Permit]:
        """Wait for a permit for a watch of these keys, and keep it during the block."""
        alike = Read(0, 0, 0, None, [start]) if is_one_key(start, stop) else Count(start, stop)
        permit = await self._take(QueuedWatch, alike, REQUEST_BYTES, type(alike), ())
        try:
            await asyncio.sleep(0)  # the program may be starting a burst, which is no part of the timeout
            yield permit
        except BaseException as error:
            self._end(permit, error)
            raise
        self._end(permit, None)


def _failure_of(calls: Sequence[ClientCall]) -> ShardKVError | None:
    """Return the first error of these calls, or DeadlineExceeded if one of them has had no answer."""
    timed_out = False
    for call in calls:
        if call.error is not None:
            return call.error
        timed_out |= call.timed_out
    return DeadlineExceeded("") if timed_out else None


def _request_of(call: ClientCall) -> Message:
    """Return the next request of a call."""
    return call.rows if isinstance(call, RowsCall) else cast(Message, call.message)


def free_cost(call: ClientCall) -> int:
    """Return the bytes that a call takes from `Windows.free_bytes`. Unless it is on one key, they are never free."""
    if type(call) is WriteCall:
        return ROW_BYTES + len(call.rows.keys[0]) + len(call.rows.values[0])
    if type(call) is ReadCall:
        return ROW_BYTES + len(call.rows.keys[0])
    return 0 if call.is_of_transaction else FREE_BYTES + 1
