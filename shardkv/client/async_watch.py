"""`AsyncWatch`: sends the calls of a `WatchPlan` over the channel that all watches of a client share (W16).

It has no task: it sends calls only while the program waits for events.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from math import inf
from typing import Any, Generic, Self

from shardkv.client.async_transport import AsyncTransport
from shardkv.client.blocking_connection import CTX
from shardkv.client.connection_pool import closed_error
from shardkv.client.watch import Event, Group, Key, Value, WatchPlan, WatchState, closed_watch_error, to_wait_s
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.transport.channel import Channel
from shardkv.units import Ttl
from shardkv.wire.checks import check_limit
from shardkv.wire.frames import Call, Reply
from shardkv.wire.messages import Op
from shardkv.wire.watch import WatchPage


class AsyncWatch(WatchState, Generic[Key, Value]):
    """An asynchronous iterator over the changes of keys: see `AsyncClient.watch`. One task at a time may read it."""

    def __init__(self, plan: WatchPlan, transport: AsyncTransport) -> None:
        self._plan, self._transport = plan, transport
        self._loop = asyncio.get_running_loop()
        self._channel: Channel | None = None
        self._calls: dict[Group, int] = {}
        self._woken: asyncio.Future[None] | None = None

    async def start(self, timeout_s: float) -> None:
        """Wait until the watch has started. Only the client calls this."""
        deadline = self._loop.time() + timeout_s
        self._transport.watches.add(self)
        try:
            self._channel = await self._transport.watch_channel(timeout_s, deadline)
            await self._wait(deadline, until_started=True)
            if not self._plan.has_started:
                raise self._plan.start_error(timeout_s)
        except BaseException:
            await self.close()
            raise

    async def poll(self, wait: Ttl | None = None, *, limit: int | None = None) -> list[Event[Key, Value]]:
        """Return the events that have arrived. Without any, wait for this many seconds; by default until there is one.

        The list is empty after that time, or if the watch was closed in the meantime. `limit`: return at most this
        many. Raises CursorExpired.
        """
        check_limit(limit)
        await self._wait(self._loop.time() + to_wait_s(wait))
        return [] if self._closed else self._plan.events(self._loop.time(), limit)

    async def pages(self, wait: Ttl | None = None) -> list[WatchPage]:
        """Like `poll`, but return undecoded pages. For shardkv's own tools; do not mix it with events."""
        await self._wait(self._loop.time() + to_wait_s(wait))
        return [] if self._closed else self._plan.pages()

    def __aiter__(self) -> AsyncIterator[Event[Key, Value]]:
        return self

    async def __anext__(self) -> Event[Key, Value]:
        if not self._closed and not self._plan.has_events:
            await self._wait(inf)
        if self._closed:
            raise closed_error() if self._transport.closed else StopAsyncIteration
        return self._plan.next_event(self._loop.time())

    async def close(self) -> None:
        """End the watch, and the iteration over it. Any task may call this. The cursor stays valid."""
        self._closed = True
        self._transport.watches.discard(self)
        while self._calls and self._channel is not None:
            self._channel.forget(self._calls.popitem()[1])
        self._wake()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def _wait(self, until: float, *, until_started: bool = False) -> None:
        """Send calls and wait for answers, at least once, until there are events or that time has come."""
        plan = self._plan
        if self._closed:
            raise closed_watch_error()
        if self._woken is not None or asyncio.get_running_loop() is not self._loop:
            raise InvalidArgument("Only one task at a time can read a watch, in the event loop that started it.")
        while not self._closed and not (plan.has_started if until_started else plan.has_events):
            if plan.error is not None:
                raise plan.error
            was_caught_up = plan.is_caught_up
            self._send()
            await self._sleep(min(until, plan.next_call_at()))
            if (self._loop.time() >= until and plan.error is None) or plan.is_caught_up > was_caught_up:
                break
            if plan.is_behind and not until_started and not self._closed:
                self._send()

    def _send(self) -> None:
        channel, now = self._channel, self._loop.time()
        assert channel is not None
        for group, request in self._plan.calls(now):
            message: Any = request
            try:
                call = Call(0, 0, CTX, None, Op.WATCH, message)
                self._calls[group] = channel.send(call, partial(self._on_reply, group))
            except ShardKVError as error:
                is_refused = not channel.connected and not channel.last_problem.retriable
                self._plan.take(group, channel.last_problem if is_refused else error, now)
                self._loop.call_soon(self._wake)

    def _on_reply(self, group: Group, reply: Reply | ShardKVError) -> None:
        self._calls.pop(group, None)
        self._plan.take(group, reply, self._loop.time())
        self._wake()

    async def _sleep(self, until: float) -> None:
        self._woken = self._loop.create_future()
        timer = None if until == inf else self._loop.call_at(until, self._wake)
        try:
            await self._woken
        finally:
            self._woken = None
            if timer is not None:
                timer.cancel()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
