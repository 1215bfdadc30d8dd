"""`Watch`: sends the calls of a `WatchPlan` over a connection of its own, outside the pool of its client (W16).

It has no thread: it works only while the program waits for events.

Invariant: only the reader uses the connection, except while it sleeps on it. Then `catch_up` in another thread may send
calls, whose answers wake the reader. `_lock` guards that handover.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from math import inf
from typing import Self

from shardkv.base.units import Ttl, to_wait_s
from shardkv.client.blocking.connection import BlockingConnection, reason_of
from shardkv.client.blocking.transport import BlockingTransport
from shardkv.client.core.connecting import closed_error
from shardkv.client.core.watch import Event, WatchPlan
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.client.core.watch_state import FIRST_ANSWERS_S, WatchState, closed_watch_error
from shardkv.errors import Draining, RouterUnavailable, ShardKVError
from shardkv.public import public
from shardkv.wire.checks import check_limit
from shardkv.wire.frames import Refused, Reply
from shardkv.wire.messages import NOTHING, Op
from shardkv.wire.watch import WatchPage

CONNECT_TIMEOUT_S = 3.0
"""The timeout of one attempt to reconnect. A poll may take this much longer than its `wait`."""
REPLACEABLE_SILENCE_S = 2.0
"""The silence timeout in place of `silence_timeout_ms`, if another router could answer."""


@public("shardkv")
class Watch[Key, Value](WatchState):
    """An iterator over the changes of keys: see `Client.watch`. One thread at a time may read it.

    - `incr`, `expire` and `persist` are reported as puts. A delete is reported even if the key did not exist. An expiry
      has a new version, and may concern a key that the watch never showed.
    - A batch or transaction is one write in each shard, whose keys arrive in order. If it writes a key twice, the last
      write counts.
    - Opening a watch from a cursor waits up to 2 seconds for the first events, so that `poll(0)` returns them.
    - If a key or value cannot be decoded, the read raises the codec's error. You can continue with the next event.
    - If the right `read` is revoked, the watch ends with AuthError.
    - When a shard has been `missing` for 2 seconds, the logger "shardkv.client.watch" warns `watch_not_served`. A watch
      notices this only while you read it, and a frozen server only after about 10 seconds.

    With asyncio, await every method except `catch_up`.
    """

    def __init__(self, plan: WatchPlan, transport: BlockingTransport) -> None:
        super().__init__(plan)
        self._transport = transport
        self._connection: BlockingConnection | None = None
        self._pid = os.getpid()
        self._calls: dict[int, WatchGroup] = {}
        self._silence_s = transport.routers.limits.silence_timeout_ms / 1000
        self._patience_s = self._silence_s
        """The silence after which it leaves its router."""
        self._pinged_at: float | None = None
        self._is_waiting = False
        self._lock = threading.RLock()
        self._listens_on: BlockingConnection | None = None
        """The connection on which the reader sleeps now."""

    def start(self, timeout_s: float) -> None:
        """Wait until the watch has started. Only the client calls this."""
        plan, deadline = self._plan, time.monotonic() + timeout_s
        self._transport.watches.add(self)
        try:
            self._connect(timeout_s)
            self._wait(deadline, lambda: plan.has_started)
            if self._closed:
                raise closed_error()
            if not plan.has_started:
                raise plan.start_error(timeout_s)
            self._wait(min(deadline, time.monotonic() + FIRST_ANSWERS_S), lambda: plan.has_first_answers)
            plan.is_opening = False
        except BaseException:
            self.close()
            raise

    def poll(self, wait: Ttl | None = None, *, limit: int | None = None) -> list[Event[Key, Value]]:
        """Return the events that have arrived. Without any, wait for this many seconds; by default until there is one.

        The list is empty after that time, or if the watch has caught up or was closed in the meantime. `limit`: return
        at most this many. Raises CursorExpired.
        """
        limit = check_limit(limit)
        self._read(time.monotonic() + to_wait_s(wait))
        return [] if self._closed else self._plan.events(time.monotonic(), limit)

    def pages(self, wait: Ttl | None = None) -> list[WatchPage]:
        """Like `poll`, but return undecoded pages. For shardkv's own tools; do not mix it with events."""
        self._read(time.monotonic() + to_wait_s(wait))
        return [] if self._closed else self._plan.pages()

    def __iter__(self) -> Iterator[Event[Key, Value]]:
        return self

    def __next__(self) -> Event[Key, Value]:
        if self._waiters:
            self._release_waiters()
        while not self._closed and not self._plan.has_events:
            self._read(inf)
        if self._closed:
            raise closed_error() if self._transport.routers.closed else StopIteration
        return self._plan.next_event(time.monotonic())

    def catch_up(self) -> None:
        """Request all writes so far from every shard: see `is_caught_up`. Any thread may call this."""
        self._start_round(None)

    def wait_caught_up(self, timeout: Ttl) -> None:
        """Wait until the thread that reads the watch has handled every write that was acknowledged before this call.

        An event is handled once that thread asks for the next. Raises DeadlineExceeded after `timeout` seconds,
        ClientClosed, and the error that has ended the watch.
        """
        timeout_s, woken = to_wait_s(timeout, "timeout"), threading.Event()
        try:
            number = self._start_round(woken.set)
            if not self._closed and self._plan.error is None:
                woken.wait(min(timeout_s, threading.TIMEOUT_MAX))
        finally:
            self._waiters.pop(woken.set, None)
        self._require_handled(number, timeout_s)

    def _start_round(self, wake: Callable[[], None] | None) -> int:
        """Ask for a round of catching up, and return its number. `wake` is called once the reader has handled it."""
        with self._lock:
            number = self._plan.catch_up()
            if wake is not None:
                self._waiters[wake] = number
            if (connection := self._listens_on) is not None and self._pid == os.getpid():
                try:
                    self._send(connection)
                except BaseException as error:
                    connection.interrupt()  # the reader then connects again
                    if not isinstance(error, OSError | ShardKVError):
                        raise
            return number

    def close(self) -> None:
        """End the watch, and the iteration over it. Any thread may call this. The cursor stays valid."""
        self._closed = True
        self._transport.watches.discard(self)
        if not self._is_waiting:
            self._disconnect()
        elif (connection := self._connection) is not None and self._pid == os.getpid():
            connection.interrupt()
        if self._pid == os.getpid():
            self._release_waiters()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._disconnect()

    def _read(self, until: float) -> None:
        """Wait until there are events, the watch has caught up, or that time has come."""
        if self._closed:
            raise closed_watch_error()
        self._release_waiters()
        if not self._plan.has_events:
            self._wait(until, self._has_news())

    def _wait(self, until: float, is_done: Callable[[], bool]) -> None:
        """Exchange calls and answers, at least once, until a condition holds or that time has come."""
        plan = self._plan
        self._is_waiting = True
        try:
            while not self._closed and not is_done():
                if plan.error is not None:
                    self._release_waiters()
                    raise plan.error
                self._exchange(until)
                if time.monotonic() >= until and plan.error is None:
                    break
                if plan.is_behind:
                    self._exchange(None)
        finally:
            self._is_waiting = False
            if self._closed:
                self._disconnect()

    def _exchange(self, until: float | None) -> None:
        """Send the calls that are due, and wait for some answers. `until` None: only send."""
        try:
            if self._pid != os.getpid():
                self._pid, self._lock, self._listens_on = os.getpid(), threading.RLock(), None
                raise RouterUnavailable("The process was forked.")
            if self._connection is None:
                self._reconnect(until)
            if (connection := self._connection) is not None and not self._closed:
                if connection.hello.cluster_id in self._transport.routers.left_clusters:
                    raise RouterUnavailable("The client has continued in another cluster.")
                if until is None:
                    self._send(connection)
                else:
                    self._send_and_receive(connection, until)
        except BaseException as error:
            self._disconnect()
            reason = reason_of(error) if isinstance(error, OSError) else "it was interrupted"
            lost = RouterUnavailable(f"The connection to the router broke: {reason}.")
            self._plan.on_error(error if isinstance(error, ShardKVError) else lost, time.monotonic())
            if not isinstance(error, OSError | ShardKVError):
                raise

    def _send(self, connection: BlockingConnection) -> None:
        for group, request in self._plan.calls(time.monotonic()):
            self._calls[connection.post(Op.WATCH, request, self._silence_s)] = group

    def _send_and_receive(self, connection: BlockingConnection, until: float) -> None:
        check_at = (self._pinged_at or connection.used_at) + self._patience_s / 2
        try:
            with self._lock:
                self._send(connection)
                self._listens_on, until = connection, min(until, check_at, self._plan.next_call_at())
            has_data = connection.wait_for_data(until - time.monotonic())
        finally:
            with self._lock:
                self._listens_on = None
        self._receive(connection, connection.collect(0) if has_data else [])

    def _reconnect(self, until: float | None) -> None:
        now, due_at = time.monotonic(), self._plan.next_call_at()
        if due_at <= now:
            self._connect(CONNECT_TIMEOUT_S if self._plan.has_started or until is None else max(until - now, 0.01))
        elif until is not None:
            time.sleep(max(0.0, min(until, due_at) - now))

    def _connect(self, timeout_s: float) -> None:
        connection = self._transport.routers.uncounted(timeout_s, time.monotonic() + timeout_s)
        self._connection = connection  # `close` in another thread may reset it at once
        self._patience_s = min(self._silence_s, REPLACEABLE_SILENCE_S if connection.replaceable else inf)
        connection.replaceable, self._pinged_at = False, None

    def _receive(self, connection: BlockingConnection, replies: list[Reply]) -> None:
        """Take the answers. Ping a silent router, and leave it if it does not answer that either."""
        now = time.monotonic()
        for reply in replies:
            if isinstance(reply, Refused) and reply.code == Draining.code:
                raise reply.error()
            if (group := self._calls.pop(reply.id, None)) is not None:
                self._plan.take(group, reply, now)
        if self._pinged_at is not None and connection.used_at >= self._pinged_at:
            self._pinged_at = None
        elif now >= (self._pinged_at or connection.used_at) + self._patience_s / 2:
            if self._pinged_at is not None:
                raise ConnectionResetError("it fell silent")
            connection.post(Op.PING, NOTHING, self._silence_s)
            self._pinged_at = now

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._calls.clear()
        if connection is not None:
            connection.close()
