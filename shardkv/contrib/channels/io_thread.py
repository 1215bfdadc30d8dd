"""`ChannelIOThread`: the thread in which a channel layer talks to the cluster.

A layer is called from many event loops: `async_to_sync` creates one for each call in a view or a task. A client for
each would connect and log in every time, and no subscription could outlive its loop. So the I/O thread has a loop of
its own. Its coroutines run there, through `run`.
"""

import asyncio
import contextvars
import logging
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress
from typing import Any
from weakref import WeakValueDictionary

from shardkv.base.outages import PAUSE_MAX_S, OutagePolicy
from shardkv.base.retrying import next_pause_s
from shardkv.client.aio.client import AsyncClient
from shardkv.client.blocking.green_slots import threads_are_green
from shardkv.client.core.retries import overload_pause_s
from shardkv.contrib.channels.format import LayerKeys, decode_envelope, encode_envelope, process_of
from shardkv.contrib.channels.mailboxes import ChannelMailboxes
from shardkv.errors import (
    CursorExpired,
    MessagesMissed,
    Overloaded,
    ShardKVError,
    UnsupportedFormat,
)
from shardkv.topics.aio.subscription import AsyncTopicSubscription
from shardkv.wire.watch import KEEP_MS_MAX, KEEP_MS_MIN

log = logging.getLogger("shardkv.contrib.channels")


START_POLL_S = 0.001
WARNING_INTERVAL_S = 10.0
CANDIDATES = 16
"""Number of messages that a receiver of a normal channel tries, before it scans again. Others take some of them."""


def _start_loop(serve: Callable[[asyncio.AbstractEventLoop], None]) -> asyncio.AbstractEventLoop:
    """Create an event loop in a new thread of the operating system, and call `serve` with it there.

    A green thread would share the caller's thread, where only one loop can run at a time. And the selector of gevent
    works only in the thread that has created it.
    """
    created: Future[asyncio.AbstractEventLoop] = Future()

    def run() -> None:
        try:
            created.set_result(asyncio.new_event_loop())
        except OSError as error:
            created.set_exception(error)
        else:
            serve(created.result())

    if threads_are_green() and "gevent.monkey" in sys.modules:
        original = sys.modules["gevent.monkey"].get_original
        original("_thread", "start_new_thread")(run, ())
        while not created.done():  # a green lock would not be woken from that thread
            original("time", "sleep")(START_POLL_S)
    else:
        threading.Thread(target=run, name="shardkv-channels", daemon=True).start()
    return created.result()


class ChannelIOThread:
    """The client, the subscription and the mailboxes of a layer in one process."""

    def __init__(
        self, db: AsyncClient[bytes], keys: LayerKeys, expiry_s: float, capacity_of: Callable[[str], int]
    ) -> None:
        self.process = os.urandom(12).hex()
        self.mailboxes = ChannelMailboxes(expiry_s, capacity_of)
        self.is_listening = False
        """Whether it gets the messages for the channels of this process."""
        self.is_closed = False
        self._db = db
        self._keys = keys
        self._expiry_s = expiry_s
        self._keep_s = min(max(expiry_s, KEEP_MS_MIN / 1000), KEEP_MS_MAX / 1000)
        self._capacity_of = capacity_of
        self._last_id_ns = 0
        self._dropped: Counter[str] = Counter()
        self._next_warning_at = 0.0
        self._subscribing = asyncio.Lock()
        self._listener: asyncio.Task[None] | None = None
        self._fetching: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._pops: dict[str, asyncio.Task[bool]] = {}
        """The pop in progress of each normal channel."""
        self.ended: Future[None] = Future()
        """Done once its thread has ended."""
        self._loop = _start_loop(self._serve)

    # In any thread

    async def run[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the I/O thread. Its context is empty, or it would count as part of a transaction."""
        return await asyncio.wrap_future(contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self._loop))

    def stop(self) -> None:
        """Cancel all calls, close the client, and end the thread."""
        self.is_closed = True
        with suppress(RuntimeError):  # its loop has died
            self._loop.call_soon_threadsafe(self._loop.stop)

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                try:
                    runner.get_loop().run_forever()
                finally:
                    self.is_closed = True
                    self.is_listening = False
                    self.mailboxes.wake_all()
                runner.run(self._db.close())
        finally:
            self.ended.set_result(None)

    # Sending

    async def send(self, channel: str, message: bytes) -> bool:
        """Return False if the channel is full."""
        if (process := process_of(channel)) is not None:
            await self._publish(process, [channel], message)
            return True
        if await self._db.count(prefix=self._keys.messages_of(channel)) >= self._capacity_of(channel):
            return False
        self._last_id_ns = max(time.time_ns(), self._last_id_ns + 1)  # the clock may step back
        key = self._keys.message_key(channel, self._last_id_ns, os.urandom(4))
        await self._db.put(key, encode_envelope([channel], message), ttl=self._expiry_s)
        return True

    async def _publish(self, process: str, channels: list[str], message: bytes) -> None:
        await self._db.topic(self._keys.topic_of(process)).publish(encode_envelope(channels, message))

    async def send_to_group(self, group: str, message: bytes) -> None:
        """Send to every member that can be reached, and then raise the first error."""
        prefix = self._keys.members_of(group).encode()
        by_process: dict[str | None, list[str]] = {}
        async for key in self._db.scan(prefix=prefix, keys_only=True):
            channel = key[len(prefix) :].decode(errors="replace")
            by_process.setdefault(process_of(channel), []).append(channel)
        sends = [self._send_or_drop(channel, message) for channel in by_process.get(None, ())]
        sends += [self._publish(process, each, message) for process, each in by_process.items() if process is not None]
        for result in await asyncio.gather(*sends, return_exceptions=True):
            if result is not None:
                raise result

    async def _send_or_drop(self, channel: str, message: bytes) -> None:
        if not await self.send(channel, message):
            self._note_dropped([channel])

    async def add_member(self, group: str, channel: str, ttl_s: float) -> None:
        await self._db.put(self._keys.members_of(group) + channel, b"", ttl=ttl_s)

    async def remove_member(self, group: str, channel: str) -> None:
        await self._db.delete(self._keys.members_of(group) + channel)

    # The channels of this process

    async def listen(self) -> None:
        """Subscribe to the topic of this process, unless that is done."""
        async with self._subscribing:
            if not self.is_listening:
                await self._subscribe()

    async def listen_or_pause(self) -> None:
        """Like `listen`, for a receiver that calls it again. An error would end its consumer."""
        try:
            await self.listen()
        except Overloaded as error:
            log.warning("channel_not_subscribed reason=%r", error.message)
            await asyncio.sleep(overload_pause_s(error))

    async def _subscribe(self) -> None:
        subscription = await self._db.subscribe(self._keys.topic_of(self.process), keep=self._keep_s)
        self._listener = asyncio.create_task(self._read(subscription))
        self._listener.add_done_callback(self._on_listener_done)
        self.is_listening = True

    def _on_listener_done(self, listener: asyncio.Task[None]) -> None:
        """Let the receivers subscribe again, or raise the error that prevents it."""
        error = None if listener.cancelled() else listener.exception()
        if error is not None and not self.is_closed:
            log.warning("channel_subscription_ended reason=%r", str(error))
        if listener is self._listener:
            self.is_listening = False
            self.mailboxes.wake_all()

    async def _read(self, subscription: AsyncTopicSubscription[Any]) -> None:
        async with subscription:
            sweep_at = time.monotonic() + self._keep_s
            while not self.is_closed:
                try:
                    messages = await subscription.poll(self._keep_s)
                except (MessagesMissed, UnsupportedFormat) as error:
                    log.warning("channel_messages_missed reason=%r", error.message)
                    continue
                self._deliver([message.payload for message in messages])
                if time.monotonic() >= sweep_at:
                    self.mailboxes.drop_expired()
                    sweep_at = time.monotonic() + self._keep_s

    def _deliver(self, envelopes: list[Any]) -> None:
        messages = []
        for data in envelopes:
            try:
                envelope = decode_envelope(data)
            except UnsupportedFormat as error:
                log.warning("channel_messages_missed reason=%r", str(error))
                continue
            messages += [(channel, envelope.message) for channel in envelope.channels]
        self._note_dropped(self.mailboxes.add(messages))

    def _note_dropped(self, channels: list[str]) -> None:
        self._dropped.update(channels)
        if self._dropped and time.monotonic() >= self._next_warning_at:
            [(worst, _)] = self._dropped.most_common(1)
            log.warning("channel_full dropped=%d channel=%.120r", self._dropped.total(), worst)
            self._dropped.clear()
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_S

    # Normal channels

    async def fetch(self, channel: str) -> None:
        """Wait until the mailbox of a normal channel has a message, also through an outage.

        Callers take turns. Otherwise one could wait for the cluster while a cancelled one leaves it a message here.
        """
        async with self._fetching.setdefault(channel, asyncio.Lock()):
            if channel in self._pops:
                await asyncio.wait([self._pops[channel]])
            policy = OutagePolicy()
            while channel not in self.mailboxes:
                try:
                    await self._fetch(channel)
                    return
                except ShardKVError as error:
                    pause_s = PAUSE_MAX_S if isinstance(error, CursorExpired) else next_pause_s(policy, error)
                    log.warning("channel_not_read channel=%r reason=%r", channel, error.message)
                    await asyncio.sleep(pause_s)

    async def _fetch(self, channel: str) -> None:
        prefix = self._keys.messages_of(channel)
        async with AsyncExitStack() as stack:
            watch = None
            while True:
                keys = [key async for key in self._db.scan(prefix=prefix, keys_only=True, limit=CANDIDATES)]
                for key in keys:
                    popping = self._pops[channel] = asyncio.create_task(self._pop(channel, key))
                    if await asyncio.shield(popping):
                        return
                if keys:
                    continue
                if watch is None:  # only now, so that a busy channel needs none. The next scan covers its start.
                    opening = self._db.watch(prefix=prefix, keys_only=True, keep=KEEP_MS_MIN / 1000)
                    watch = await stack.enter_async_context(opening)
                    continue
                while not any(event.kind == "put" for event in await watch.poll()):
                    pass

    async def _pop(self, channel: str, key: bytes) -> bool:
        """Take a message, unless another receiver was first. It reaches the mailbox even if its caller is cancelled."""
        try:
            data = await self._db.pop(key)
        finally:
            del self._pops[channel]
        if data is not None:
            self._deliver([data])
        return data is not None

    # Flushing

    async def flush(self) -> None:
        for prefix in (self._keys.groups, self._keys.channels):
            await self._db.delete_range(prefix=prefix)
        async with self._subscribing:
            listener = self._listener if self.is_listening else None
            if listener is not None:  # a new subscription leaves out the messages that are on their way
                listener.cancel()
                await asyncio.wait([listener])
            self.mailboxes.clear()
            if listener is not None:
                await self._subscribe()
