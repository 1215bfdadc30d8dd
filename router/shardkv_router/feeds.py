"""`Feed`: a watch that the router itself runs, on behalf of its Redis subscribers.

It follows the same `WatchPlan` as a client, and hands the calls to `WatchForwarder` as if it were a connection.

Invariant: it reports each write after its start once and in the order of its key, or ends with an error.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from math import inf
from types import SimpleNamespace
from typing import Any, cast

from shardkv.client.core.arguments import as_given
from shardkv.client.core.watch import WatchCursor, WatchPlan
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv.transport.security.access import Rights
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Call, RawAnswer, Reply
from shardkv.wire.messages import Op, raw
from shardkv.wire.spans import Span
from shardkv.wire.watch import WatchPart
from shardkv_router.watching import WatchForwarder

KEEP_MS = 60_000
"""A feed never waits for its subscribers, so it falls behind only while it cannot reach a node."""


class Feed:
    """Watches a range. `on_puts` gets keys and values; `on_end` gets the error after which nothing follows."""

    handshake = SimpleNamespace(rights=Rights(everywhere=["read"]))
    """For the guard. The rights of each subscriber are checked where it gets its messages."""

    def __init__(
        self,
        watching: WatchForwarder,
        topology: Callable[[], Topology],
        keyspace: str,
        span: Span,
        *,
        on_puts: Callable[[list[tuple[bytes, bytes]]], None],
        on_end: Callable[[ShardKVError], None],
    ) -> None:
        self._watching = watching
        self._topology = topology
        self._keyspace = keyspace
        self._on_puts = on_puts
        self._on_end = on_end
        first = WatchCursor(None, keyspace, *span, keep_ms=KEEP_MS, is_ready_due=False, parts=[WatchPart(None, None)])
        self._plan = WatchPlan(first, keys_only=False, decode=as_given, decode_value=as_given)
        self._plan.is_opening = False
        self._loop = asyncio.get_running_loop()
        self._ids = count(1)
        self._calls: dict[int, WatchGroup] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._progressed = asyncio.Event()
        self._is_closed = False
        self._send()

    @property
    def error(self) -> ShardKVError | None:
        """The reason why it has ended."""
        return self._plan.error

    @property
    def problem(self) -> ShardKVError | None:
        """The reason why it cannot read one of its shards now."""
        missing = self._plan.missing
        return missing[0].error if missing else None

    async def wait_started(self) -> None:
        """Wait until all shards record its keys, or it has ended."""
        await self._wait(lambda: self._plan.has_started)

    async def catch_up(self) -> None:
        """Wait until it has reported every write that was acknowledged before this call, or has ended."""
        await self.wait_started()
        number = self._plan.catch_up()
        self._send()
        await self._wait(lambda: self._plan.taken_round >= number)

    def close(self) -> None:
        self._is_closed = True
        self._progressed.set()
        self._watching.on_closed(cast(ServerConnection, self))
        if self._timer is not None:
            self._timer.cancel()

    async def _wait(self, is_done: Callable[[], bool]) -> None:
        while not self._is_closed and not is_done():
            self._progressed.clear()
            await self._progressed.wait()

    def _send(self) -> None:
        """Send the calls that are due, and set the timer for the next one."""
        if self._is_closed:
            return
        for group, request in self._plan.calls(self._loop.time()):
            call = Call(next(self._ids), 0, 0, None, Op.WATCH, raw(request))
            self._calls[call.id] = group
            try:
                self._watching.handle(cast(ServerConnection, self), call, self._topology().keyspace(self._keyspace))
            except ShardKVError as error:
                self.fail(call.id, error)
        if self._timer is not None:
            self._timer.cancel()
        due_at = self._plan.next_call_at()
        self._timer = None if due_at == inf else self._loop.call_at(due_at, self._send)

    def _take(self, request_id: int, outcome: Reply | ShardKVError) -> None:
        if self._is_closed:
            return
        plan = self._plan
        now = self._loop.time()
        plan.take(self._calls.pop(request_id), outcome, now)
        if puts := [(event.key, event.value) for event in plan.events(now, None) if event.kind == "put"]:
            self._on_puts(puts)
        self._progressed.set()
        if plan.error is None:
            self._send()
        elif not self._is_closed:
            self.close()
            self._on_end(plan.error)

    # What `WatchForwarder` uses of a connection. It may answer inside `handle`, so each outcome waits for the next
    # tick.

    def reply(self, request_id: int, payload: Any) -> None:
        self._loop.call_soon(self._take, request_id, RawAnswer(request_id, 0, raw(payload)))

    def fail(self, request_id: int, error: ShardKVError) -> None:
        self._loop.call_soon(self._take, request_id, error)

    def let_wait(self, request_id: int) -> None:
        """Do nothing: a feed has no limit on its calls in flight."""
