"""Generated from client/aio/runner.py by `python -m tests.make_client`: change that file."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn, Self, cast

from shardkv.base.units import DEFAULT_TIMEOUT_S, to_timeout_s
from shardkv.client.blocking.transport import BlockingTransport
from shardkv.client.core import requests
from shardkv.client.core.calls import CallState, ClientCall, WriteCall, raise_failure
from shardkv.client.core.connecting import closed_error
from shardkv.client.core.long_task_retry import OverloadRetry
from shardkv.client.core.nested_calls import check_nested_calls
from shardkv.client.core.retries import Attempts, SessionPool
from shardkv.client.core.scan import ScanPlan
from shardkv.errors import ReadOnly
from shardkv.transactions.inner_writes import RUNNING
from shardkv.wire.messages import Page

Exchange = Callable[[Sequence[ClientCall], float, float], None]
"""Sends calls and completes them. Takes the calls, their timeout in seconds, and their deadline."""


class BlockingRunner:
    """Sends calls, and retries them until they are done. Base of the client, which creates them."""

    def __init__(self, transport: BlockingTransport, *, keyspace: str, timeout: float, retry_writes: bool) -> None:
        self.keyspace = keyspace
        self._transport = transport
        self._scope = (transport.addresses, keyspace)
        """A value that is equal for clients that are known to share their keys."""
        self._timeout_s = to_timeout_s(timeout, DEFAULT_TIMEOUT_S)
        self._sessions = SessionPool() if retry_writes else None
        self._overload_retry: OverloadRetry | None = None
        """Set by a task whose calls must outlast an overload."""
        self._closed = False

    def close(self) -> None:
        """Close all connections. Later calls raise ClientClosed; closing again has no effect."""
        self._closed = True
        self._transport.close()

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __repr__(self) -> str:
        closed = " closed" if self._closed else ""
        return f"<{type(self).__name__} of {self._transport.addresses}, keyspace {self.keyspace!r}{closed}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A client holds open connections and cannot be pickled. Create one in each process.")

    # The cluster

    def ping(self, *, timeout: float | None = None) -> float:
        """Measure the round trip to a router, in milliseconds."""
        started = time.perf_counter()
        self._run_one(requests.ping(), timeout)
        return (time.perf_counter() - started) * 1000

    def status(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the state of the cluster as a router sees it."""
        call = requests.status()
        self._run_one(call, timeout)
        return cast(dict[str, Any], call.result)

    # Running calls

    def _run_one(self, call: ClientCall, timeout: float | None) -> None:
        """Like `_run`, for a call with a single request. Fast path: nearly all complete with their first exchange."""
        if self._closed:
            raise closed_error()
        if RUNNING.get():
            check_nested_calls(self._scope, [call])
        timeout_s = self._timeout_s if timeout is None else to_timeout_s(timeout, self._timeout_s)
        deadline = time.monotonic() + timeout_s
        calls = (call,)
        sessions = self._sessions if isinstance(call, WriteCall) else None
        if sessions is not None:
            sessions.lend(calls, timeout_s)
        try:
            self._transport.exchange(calls, timeout_s, deadline)
            if call.state is not CallState.DONE:
                self._drive(
                    calls,
                    timeout_s,
                    deadline,
                    None,
                )
        finally:
            if sessions is not None:
                sessions.take_back(calls)

    def _run(self, calls: Sequence[ClientCall], timeout: float | None, *, first: Exchange | None = None) -> None:
        """Send `calls` and retry them until all are done. Raises the worst of their errors.

        `first`: the exchange to use for the first window of calls. Default: the transport's.
        """
        self._check_open()
        if RUNNING.get():
            check_nested_calls(self._scope, calls)
        timeout_s = self._timeout_s if timeout is None else to_timeout_s(timeout, self._timeout_s)
        deadline = time.monotonic() + timeout_s
        self._drive(calls, timeout_s, deadline, first or self._transport.exchange)

    def _drive(
        self,
        calls: Sequence[ClientCall],
        timeout_s: float,
        deadline: float,
        exchange: Exchange | None,
    ) -> None:
        """Implement `_run`, one window of calls at a time. `exchange`: for the first one; None: it was already sent."""
        attempts = Attempts(calls, self._sessions, timeout_s, deadline, self._overload_retry)
        try:
            while now := attempts.window():
                if exchange is not None:
                    exchange(now, timeout_s, attempts.deadline)
                exchange = self._transport.exchange
                pause_s = attempts.on_exchanged(now, time.monotonic())
                if pause_s:
                    time.sleep(pause_s)
                    attempts.on_paused(time.monotonic())
        finally:
            if self._sessions is not None:
                self._sessions.take_back(calls)
        try:
            raise_failure(calls)
        except ReadOnly as error:
            if error.detail.get("role") != "frozen":
                self._transport.look_for_successor(error.detail)
            raise

    def _pages(self, plan: ScanPlan, timeout: float | None) -> Iterator[Page]:
        ahead = self._transport.ahead()
        prefetched: ClientCall | None = None
        first = True
        try:
            while not plan.finished:
                call = prefetched or plan.call()
                is_separate = prefetched is None
                if is_separate:
                    self._run_one(call, timeout)
                else:
                    self._run([call], timeout, first=ahead.complete)
                page: Page = call.result
                plan.take(page)
                prefetched = None
                if not (first or plan.finished or plan.with_ttl):  # after a second page the rest is likely wanted, too
                    prefetched = plan.call()
                    ahead.send(prefetched, to_timeout_s(timeout, self._timeout_s))
                first = False
                yield page
        finally:
            ahead.drop()

    def _check_open(self) -> None:
        if self._closed:
            raise closed_error()
