"""`Watch`: sends the calls of a `WatchPlan` over a connection of its own, outside the pool of its client (W16).

It has no thread: it works only while the program waits for events.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from math import inf
from typing import Generic, Self

from shardkv.client.blocking_connection import BlockingConnection, reason_of
from shardkv.client.blocking_transport import BlockingTransport
from shardkv.client.connection_pool import closed_error
from shardkv.client.watch import Event, Group, Key, Value, WatchPlan, WatchState, closed_watch_error, to_wait_s
from shardkv.errors import Draining, RouterUnavailable, ShardKVError
from shardkv.units import Ttl
from shardkv.wire.checks import check_limit
from shardkv.wire.frames import Refused
from shardkv.wire.messages import NOTHING, Op
from shardkv.wire.watch import WatchPage

CONNECT_TIMEOUT_S = 3.0
"""For one attempt to reconnect. A poll may take this much longer than its `wait`."""


class Watch(WatchState, Generic[Key, Value]):
    """An iterator over the changes of keys: see `Client.watch`. One thread at a time may read it."""

    def __init__(self, plan: WatchPlan, transport: BlockingTransport) -> None:
        self._plan, self._transport = plan, transport
        self._connection: BlockingConnection | None = None
        self._pid = os.getpid()
        self._calls: dict[int, Group] = {}
        self._silence_s = transport.routers.limits.silence_timeout_ms / 1000
        self._pinged_at: float | None = None
        self._is_waiting = False

    def start(self, timeout_s: float) -> None:
        """Wait until the watch has started. Only the client calls this."""
        deadline = time.monotonic() + timeout_s
        self._transport.watches.add(self)
        try:
            self._connect(timeout_s)
            self._wait(deadline, until_started=True)
            if not self._plan.has_started:
                raise self._plan.start_error(timeout_s)
        except BaseException:
            self.close()
            raise

    def poll(self, wait: Ttl | None = None, *, limit: int | None = None) -> list[Event[Key, Value]]:
        """Return the events that have arrived. Without any, wait for this many seconds; by default until there is one.

        The list is empty after that time, or if the watch was closed in the meantime. `limit`: return at most this
        many. Raises CursorExpired.
        """
        check_limit(limit)
        self._wait(time.monotonic() + to_wait_s(wait))
        return [] if self._closed else self._plan.events(time.monotonic(), limit)

    def pages(self, wait: Ttl | None = None) -> list[WatchPage]:
        """Like `poll`, but return undecoded pages. For shardkv's own tools; do not mix it with events."""
        self._wait(time.monotonic() + to_wait_s(wait))
        return [] if self._closed else self._plan.pages()

    def __iter__(self) -> Iterator[Event[Key, Value]]:
        return self

    def __next__(self) -> Event[Key, Value]:
        if not self._closed and not self._plan.has_events:
            self._wait(inf)
        if self._closed:
            raise closed_error() if self._transport.routers.closed else StopIteration
        return self._plan.next_event(time.monotonic())

    def close(self) -> None:
        """End the watch, and the iteration over it. Any thread may call this. The cursor stays valid."""
        self._closed = True
        self._transport.watches.discard(self)
        if not self._is_waiting:
            self._disconnect()
        elif (connection := self._connection) is not None and self._pid == os.getpid():
            connection.interrupt()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._disconnect()

    def _wait(self, until: float, *, until_started: bool = False) -> None:
        """Exchange calls and answers, at least once, until there are events or that time has come."""
        plan = self._plan
        if self._closed:
            raise closed_watch_error()
        self._is_waiting = True
        try:
            while not self._closed and not (plan.has_started if until_started else plan.has_events):
                if plan.error is not None:
                    raise plan.error
                was_caught_up = plan.is_caught_up
                self._exchange(until)
                if (time.monotonic() >= until and plan.error is None) or plan.is_caught_up > was_caught_up:
                    break
                if plan.is_behind and not until_started:
                    self._exchange(None)
        finally:
            self._is_waiting = False
            if self._closed:
                self._disconnect()

    def _exchange(self, until: float | None) -> None:
        """Send the calls that are due, and wait for some answers. `until` None: only send."""
        try:
            if self._pid != os.getpid():
                self._pid = os.getpid()
                raise RouterUnavailable("The process was forked.")
            if self._connection is None:
                self._reconnect(until)
            if self._connection is not None and not self._closed:
                for group, request in self._plan.calls(time.monotonic()):
                    self._calls[self._connection.post(Op.WATCH, request, self._silence_s)] = group
                if until is not None:
                    self._receive(self._connection, min(until, self._plan.next_call_at()))
        except BaseException as error:
            self._disconnect()
            reason = reason_of(error) if isinstance(error, OSError) else "it was interrupted"
            lost = RouterUnavailable(f"The connection to the router broke: {reason}.")
            self._plan.on_error(error if isinstance(error, ShardKVError) else lost, time.monotonic())
            if not isinstance(error, OSError | ShardKVError):
                raise

    def _reconnect(self, until: float | None) -> None:
        now, due_at = time.monotonic(), self._plan.next_call_at()
        if due_at <= now:
            self._connect(CONNECT_TIMEOUT_S if self._plan.has_started or until is None else max(until - now, 0.01))
        elif until is not None:
            time.sleep(max(0.0, min(until, due_at) - now))

    def _connect(self, timeout_s: float) -> None:
        self._connection = self._transport.routers.uncounted(timeout_s, time.monotonic() + timeout_s)
        self._connection.replaceable, self._pinged_at = False, None

    def _receive(self, connection: BlockingConnection, until: float) -> None:
        """Take the answers that arrive first. Ping a silent router, and leave it if it does not answer that either."""
        check_at = (self._pinged_at or connection.used_at) + self._silence_s / 2
        replies, now = connection.collect(min(until, check_at) - time.monotonic()), time.monotonic()
        for reply in replies:
            if isinstance(reply, Refused) and reply.code == Draining.code:
                raise reply.error()
            if (group := self._calls.pop(reply.id, None)) is not None:
                self._plan.take(group, reply, now)
        if self._pinged_at is not None and connection.used_at >= self._pinged_at:
            self._pinged_at = None
        elif now >= (self._pinged_at or connection.used_at) + self._silence_s / 2:
            if self._pinged_at is not None:
                raise ConnectionResetError("it fell silent")
            connection.post(Op.PING, NOTHING, self._silence_s)
            self._pinged_at = now

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._calls.clear()
        if connection is not None:
            connection.close()
