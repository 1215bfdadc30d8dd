"""Runs the calls of `AsyncClient`. `python -m tests.make_client` generates that of `Client` from it, too.

Invariants: every request is answered or times out by its deadline, which covers connecting and retries; a call with
many requests continues as long as they are answered; a write is retried only if that cannot apply it twice; after
`close` every use raises ClientClosed.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, NoReturn, Self, cast

from shardkv.base.units import DEFAULT_TIMEOUT_S, to_timeout_s
from shardkv.client.aio.flow.queued_requests import QueuedRequests, free_cost  # asyncio only
from shardkv.client.aio.flow.task_age import task_age  # asyncio only
from shardkv.client.aio.transport import AsyncTransport
from shardkv.client.core import requests
from shardkv.client.core.calls import CallState, ClientCall, WriteCall, raise_failure
from shardkv.client.core.connecting import closed_error
from shardkv.client.core.long_task_retry import OverloadRetry
from shardkv.client.core.nested_calls import check_nested_calls
from shardkv.client.core.retries import Attempts, SessionPool
from shardkv.client.core.scan import ScanPlan
from shardkv.errors import ReadOnly, ShardKVError
from shardkv.transactions.inner_writes import RUNNING
from shardkv.wire.messages import Page

Exchange = Callable[[Sequence[ClientCall], float, float], Awaitable[None]]
"""Sends calls and completes them. Takes the calls, their timeout in seconds, and their deadline."""


class AsyncRunner:
    """Sends calls, and retries them until they are done. Base of the client, which creates them."""

    def __init__(self, transport: AsyncTransport, *, keyspace: str, timeout: float, retry_writes: bool) -> None:
        self.keyspace = keyspace
        self._transport = transport
        self._scope = (transport.addresses, keyspace)
        """A value that is equal for clients that are known to share their keys."""
        self._timeout_s = to_timeout_s(timeout, DEFAULT_TIMEOUT_S)
        self._sessions = SessionPool() if retry_writes else None
        self._overload_retry: OverloadRetry | None = None
        """Set by a task whose calls must outlast an overload."""
        self._closed = False

    async def close(self) -> None:
        """Close all connections. Later calls raise ClientClosed; closing again has no effect."""
        self._closed = True
        await self._transport.close()

    async def __aenter__(self) -> Self:
        self._check_open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        closed = " closed" if self._closed else ""
        return f"<{type(self).__name__} of {self._transport.addresses}, keyspace {self.keyspace!r}{closed}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A client holds open connections and cannot be pickled. Create one in each process.")

    # The cluster

    async def ping(self, *, timeout: float | None = None) -> float:
        """Measure the round trip to a router, in milliseconds."""
        started = time.perf_counter()
        await self._run_one(requests.ping(), timeout)
        return (time.perf_counter() - started) * 1000

    async def status(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the state of the cluster as a router sees it."""
        call = requests.status()
        await self._run_one(call, timeout)
        return cast(dict[str, Any], call.result)

    # Running calls

    async def _run_one(self, call: ClientCall, timeout: float | None) -> None:
        """Like `_run`, for a call with a single request. Fast path: nearly all complete with their first exchange."""
        if self._closed:
            raise closed_error()
        if RUNNING.get():
            check_nested_calls(self._scope, [call])
        timeout_s = self._timeout_s if timeout is None else to_timeout_s(timeout, self._timeout_s)
        windows, cost = self._transport.windows, free_cost(call)  # asyncio only
        queued: QueuedRequests | None = None  # asyncio only
        if cost <= windows.free_bytes:  # asyncio only
            task_age(windows.tick).keep()  # asyncio only
            windows.free_bytes -= cost  # asyncio only
        else:  # asyncio only
            cost, queued = 0, QueuedRequests(self._transport.running_windows, timeout_s)  # asyncio only
            try:  # asyncio only
                queued.use(await queued.acquire(call), call)  # asyncio only
            except ShardKVError as error:  # asyncio only
                call.abort(error.with_traceback(None))  # asyncio only
            if call.error is not None:  # asyncio only
                raise_failure([call])  # asyncio only
        deadline = asyncio.get_running_loop().time() + timeout_s
        calls = (call,)
        sessions = self._sessions if isinstance(call, WriteCall) else None
        if sessions is not None:
            sessions.lend(calls, timeout_s)
        try:
            await self._transport.exchange(calls, timeout_s, deadline)
            if call.state is not CallState.DONE:
                deadline = self._transport.moved_deadline(deadline, timeout_s)  # asyncio only
                await self._drive(
                    calls,
                    timeout_s,
                    deadline,
                    None,
                    queued,  # asyncio only
                )
        except asyncio.CancelledError:  # asyncio only
            if queued is not None:  # asyncio only
                queued.leave(calls, is_cancelled=True)  # asyncio only
            raise  # asyncio only
        finally:
            windows.free_bytes += cost  # asyncio only
            if queued is not None:  # asyncio only
                queued.leave(calls)  # asyncio only
            if sessions is not None:
                sessions.take_back(calls)

    async def _run(self, calls: Sequence[ClientCall], timeout: float | None, *, first: Exchange | None = None) -> None:
        """Send `calls` and retry them until all are done. Raises the worst of their errors.

        `first`: the exchange to use for the first window of calls. Default: the transport's.
        """
        self._check_open()
        if RUNNING.get():
            check_nested_calls(self._scope, calls)
        timeout_s = self._timeout_s if timeout is None else to_timeout_s(timeout, self._timeout_s)
        deadline = asyncio.get_running_loop().time() + timeout_s
        await self._drive(calls, timeout_s, deadline, first or self._transport.exchange)

    async def _drive(
        self,
        calls: Sequence[ClientCall],
        timeout_s: float,
        deadline: float,
        exchange: Exchange | None,
        queued: QueuedRequests | None = None,  # asyncio only
    ) -> None:
        """Implement `_run`, one window of calls at a time. `exchange`: for the first one; None: it was already sent."""
        attempts = Attempts(calls, self._sessions, timeout_s, deadline, self._overload_retry)
        queued = queued or QueuedRequests(self._transport.running_windows, timeout_s)  # asyncio only
        try:
            if exchange == self._transport.exchange:  # asyncio only
                await queued.wait(attempts)  # asyncio only
            else:  # asyncio only
                queued.note_begun()  # asyncio only
            while now := attempts.window():
                if exchange is not None:
                    await exchange(now, timeout_s, attempts.deadline)
                self._transport.revive_held_up(now, attempts.deadline - timeout_s)  # asyncio only
                queued.note_exchanged(now, attempts)  # asyncio only
                exchange = self._transport.exchange
                pause_s = attempts.on_exchanged(now, asyncio.get_running_loop().time())
                if pause_s:
                    await asyncio.sleep(pause_s)
                    attempts.on_paused(asyncio.get_running_loop().time())
                await queued.wait(attempts)  # asyncio only
        except asyncio.CancelledError:  # asyncio only
            queued.leave(calls, is_cancelled=True)  # asyncio only
            raise  # asyncio only
        finally:
            queued.leave(calls)  # asyncio only
            if self._sessions is not None:
                self._sessions.take_back(calls)
        try:
            raise_failure(calls)
        except ReadOnly as error:
            if error.detail.get("role") != "frozen":
                self._transport.look_for_successor(error.detail)
            raise

    async def _pages(self, plan: ScanPlan, timeout: float | None) -> AsyncGenerator[Page]:
        ahead = self._transport.ahead()
        prefetched: ClientCall | None = None
        first = True
        try:
            while not plan.finished:
                call = prefetched or plan.call()
                is_separate = prefetched is None
                is_separate = first  # an overload must not refuse a scan that has begun  # asyncio only
                if is_separate:
                    await self._run([call], timeout)
                else:
                    await self._run([call], timeout, first=ahead.complete)
                page: Page = call.result
                plan.take(page)
                prefetched = None
                if not (first or plan.finished or plan.with_ttl):  # after a second page the rest is likely wanted, too
                    prefetched = plan.call()
                    ahead.send(prefetched, to_timeout_s(timeout, self._timeout_s))
                first = False
                yield page
        finally:
            await ahead.drop()

    def _check_open(self) -> None:
        if self._closed:
            raise closed_error()
