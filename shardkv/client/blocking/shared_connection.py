"""`SharedConnection`: one connection to a router for all threads of a `Client` that find no free one in its pool.

A pooled connection serves one call at a time, and that call may wait: for a transaction, or for a frozen node. This
connection carries any number of calls, and they are answered in any order. It is that of an `AsyncTransport`, on an
event loop in a background thread, which starts with the first such call.

Invariants: calls are changed only in their own thread. The background thread ends when the client is closed or
collected. A forked child starts its own.
"""

import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress

from shardkv.base.forks import call_on_fork
from shardkv.client.blocking import threads
from shardkv.client.blocking.dialer import Dialer
from shardkv.client.core.calls import ClientCall, complete
from shardkv.client.core.connecting import closed_error
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.errors import RouterUnavailable, ShardKVError
from shardkv.transport.address import format_address
from shardkv.wire.frames import Request
lazy from shardkv.client.aio.transport import AsyncTransport
lazy from shardkv.transport.loop import Tasks

LATE_S = 1.0
"""How long after its deadline a thread still waits for the event loop to report the timeout."""

_Result = list[Outcome] | ShardKVError


class SharedConnection:
    """The shared connection of one client."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._background: _Background | None = None
        self._stop: weakref.finalize[[], SharedConnection] | None = None
        self._lock = threading.RLock()
        call_on_fork(self)

    def on_fork(self) -> None:
        """Start over in a forked child: the thread and the connection belong to the parent."""
        if self._stop is not None:
            self._stop.detach()
        self._background, self._stop, self._lock = None, None, threading.RLock()

    def close(self) -> None:
        """End the connection and the thread, after the calls in flight. Requires that the dialer is closed."""
        with self._lock:
            if self._stop is not None:
                self._stop()

    def exchange(self, calls: Sequence[ClientCall], timeout_s: float, deadline: float) -> None:
        """Send the calls and complete them. Raises the errors of `Dialer.connect`: then none was sent."""
        background = self._background or self._start()
        results: threads.Handover[_Result] = threads.Handover()
        background.submit([call.request() for call in calls], timeout_s, deadline, results)
        result = results.get(max(0.0, deadline - time.monotonic()) + LATE_S)
        if result is None:
            where = ", ".join(format_address(*address) for address in self._dialer.addresses)
            result = [ConnectionLost(f"{where} did not answer in time.", sent=True, timed_out=True)] * len(calls)
        if isinstance(result, ShardKVError):
            raise result
        for call, outcome in zip(calls, result, strict=True):
            complete(call, outcome)

    def _start(self) -> _Background:
        with self._lock:
            if self._dialer.closed:
                raise closed_error()
            if self._background is None:
                try:
                    background = _Background(self._dialer)
                except (RuntimeError, OSError) as error:
                    raise RouterUnavailable(
                        f"All connections of this client are in use, and it cannot open its shared one: {error}.",
                        hint="Raise the limits of this process on threads and open files.",
                    ) from error
                self._stop = weakref.finalize(self, background.stop)
                self._stop.atexit = False  # exit handlers and daemon threads may still call the client
                self._background = background
            return self._background


class _Background:
    """The event loop and its transport. Any thread may call `submit` and `stop`."""

    def __init__(self, dialer: Dialer) -> None:
        self._transport = AsyncTransport(
            dialer.addresses,
            me=dialer.me,
            keyspace=dialer.keyspace,
            limits=dialer.limits,
            retry_writes=not dialer.patient,
            direct=False,
        )
        self._dialer = dialer
        self._tasks, self._closing = Tasks(), Tasks()
        self._is_stopping = False
        self._loop = threads.start_loop()

    def submit(
        self, requests: list[Request], timeout_s: float, deadline: float, results: threads.Handover[_Result]
    ) -> None:
        """Send requests, and put their outcomes into `results`, or the reason why none was sent."""

        async def send() -> None:
            self._transport.expects_router = self._dialer.has_connected
            try:
                results.put(await self._transport.send_to_router(requests, timeout_s, deadline))
            except ShardKVError as error:
                results.put(error)

        def start() -> None:
            if self._is_stopping:
                results.put(closed_error())
            else:
                self._tasks.start(send())

        try:
            self._loop.call_soon_threadsafe(start)
        except RuntimeError:  # the loop has ended
            raise closed_error() from None

    def stop(self) -> None:
        async def close() -> None:
            self._is_stopping = True
            await self._tasks.wait()
            await self._transport.close()
            self._loop.stop()

        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(lambda: self._closing.start(close()))
