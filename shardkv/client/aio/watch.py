"""`AsyncWatch`: sends the calls of a `WatchPlan` over the channel that all watches of a client share (W16).

It has no task: it sends calls only while the program waits for events.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self

from shardkv.base.units import Ttl, to_wait_s
from shardkv.client.aio.flow.queued_requests import QueuedWatch
from shardkv.client.aio.transport import AsyncTransport
from shardkv.client.core.connecting import CTX, closed_error
from shardkv.client.core.watch import Event, WatchPlan
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.client.core.watch_state import FIRST_ANSWERS_S, WatchState, closed_watch_error
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.public import public
from shardkv.transport.channel import Channel
from shardkv.wire.checks import check_limit
from shardkv.wire.frames import Call, Reply
from shardkv.wire.messages import Op
from shardkv.wire.watch import WatchPage


@public("shardkv")
class AsyncWatch[Key, Value](WatchState):
    """An asynchronous iterator over the changes of keys: see `AsyncClient.watch`. One task at a time may read it."""

    def __init__(self, plan: WatchPlan, transport: AsyncTransport) -> None:
        super().__init__(plan)
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._channel: Channel | None = None
        self._calls: dict[WatchGroup, int] = {}
        self._woken: asyncio.Future[None] | None = None

    async def start(self, timeout_s: float) -> None:
        """Wait until the watch has started. Only the client calls this."""
        plan = self._plan
        self._transport.watches.add(self)
        try:
            async with QueuedWatch(self._transport.running_windows, timeout_s).acquire(*plan.first_span) as permit:
                deadline = permit.begins_at + timeout_s
                self._channel = await self._transport.watch_channel(timeout_s, deadline)
                await self._wait(deadline, lambda: plan.has_started or bool(plan.missing))
                if plan.missing:
                    permit.step_aside(b"")
                    await self._wait(deadline, lambda: plan.has_started)
                if self._closed:
                    raise closed_error()
                if not plan.has_started:
                    raise plan.start_error(timeout_s)
            await self._wait(min(deadline, self._loop.time() + FIRST_ANSWERS_S), lambda: plan.has_first_answers)
            plan.is_opening = False
        except BaseException:
            await self.close()
            raise

    async def poll(self, wait: Ttl | None = None, *, limit: int | None = None) -> list[Event[Key, Value]]:
        """Return the events that have arrived. Without any, wait for this many seconds; by default until there is one.

        The list is empty after that time, or if the watch has caught up or was closed in the meantime. `limit`: return
        at most this many. Raises CursorExpired.
        """
        limit = check_limit(limit)
        await self._read(self._loop.time() + to_wait_s(wait))
        return [] if self._closed else self._plan.events(self._loop.time(), limit)

    async def pages(self, wait: Ttl | None = None) -> list[WatchPage]:
        """Like `poll`, but return undecoded pages. For shardkv's own tools; do not mix it with events."""
        await self._read(self._loop.time() + to_wait_s(wait))
        return [] if self._closed else self._plan.pages()

    def __aiter__(self) -> AsyncIterator[Event[Key, Value]]:
        return self

    async def __anext__(self) -> Event[Key, Value]:
        if self._waiters:
            self._release_waiters()
        while not self._closed and not self._plan.has_events:
            await self._read(inf)
        if self._closed:
            raise closed_error() if self._transport.closed else StopAsyncIteration
        return self._plan.next_event(self._loop.time())

    def catch_up(self) -> None:
        """Request all writes so far from every shard: see `is_caught_up`. Any task or thread may call this."""
        self._plan.catch_up()
        if self._woken is not None:
            self._loop.call_soon_threadsafe(self._wake)

    async def wait_caught_up(self, timeout: Ttl) -> None:
        """Wait until the task that reads the watch has handled every write that was acknowledged before this call.

        An event is handled once that task asks for the next. Raises DeadlineExceeded after `timeout` seconds,
        ClientClosed, and the error that has ended the watch.
        """
        timeout_s, number, woken = to_wait_s(timeout, "timeout"), self._plan.catch_up(), asyncio.Event()
        self._waiters[woken.set] = number
        try:
            self._wake()
            if not self._closed and self._plan.error is None:
                with suppress(TimeoutError):
                    await asyncio.wait_for(woken.wait(), None if timeout_s == inf else timeout_s)
        finally:
            del self._waiters[woken.set]
        self._require_handled(number, timeout_s)

    async def close(self) -> None:
        """End the watch, and the iteration over it. Any task may call this. The cursor stays valid."""
        self._closed = True
        self._transport.watches.discard(self)
        while self._calls and self._channel is not None:
            self._channel.forget(self._calls.popitem()[1])
        self._wake()
        self._release_waiters()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def _read(self, until: float) -> None:
        """Wait until there are events, the watch has caught up, or that time has come."""
        plan = self._plan
        if self._closed:
            raise closed_watch_error()
        if self._woken is not None or asyncio.get_running_loop() is not self._loop:
            raise InvalidArgument("Only one task at a time can read a watch, in the event loop that started it.")
        self._release_waiters()
        if not plan.has_events:
            await self._wait(until, self._has_news())
            if plan.is_behind and not self._closed:
                self._send()

    async def _wait(self, until: float, is_done: Callable[[], bool]) -> None:
        """Send calls and wait for answers, at least once, until a condition holds or that time has come."""
        plan = self._plan
        while not self._closed and not is_done():
            if plan.error is not None:
                self._release_waiters()
                raise plan.error
            await self._send_and_sleep(until)
            if self._loop.time() >= until and plan.error is None:
                break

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

    def _on_reply(self, group: WatchGroup, reply: Reply | ShardKVError) -> None:
        self._calls.pop(group, None)
        self._plan.take(group, reply, self._loop.time())
        self._wake()

    async def _send_and_sleep(self, until: float) -> None:
        self._woken, timer = self._loop.create_future(), None  # first, so that no `catch_up` of a thread is overlooked
        try:
            self._send()
            until = min(until, self._plan.next_call_at())
            timer = None if until == inf else self._loop.call_at(until, self._wake)
            await self._woken
        finally:
            self._woken = None
            if timer is not None:
                timer.cancel()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
