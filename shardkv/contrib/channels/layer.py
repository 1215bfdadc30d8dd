"""`ShardKVChannelLayer`: checks the arguments of Channels' calls, and passes them to its I/O thread."""

import asyncio
import os
import threading
import weakref
from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer
from django.core.exceptions import ImproperlyConfigured

from shardkv.base.forks import call_on_fork, notice_fork
from shardkv.client.aio.client import AsyncClient
from shardkv.contrib.channels.format import LayerKeys, decode_message, encode_message, process_of
from shardkv.contrib.channels.io_thread import ChannelIOThread
from shardkv.errors import ClientClosed, ConfigError, InvalidArgument, ValueTooLarge

CLIENT_OPTIONS = ("keyspace", "timeout", "user", "password", "ca_file", "cluster_id", "client_name", "direct", "limits")
OWN_OPTIONS = ("location", "prefix", "expiry", "group_expiry", "capacity", "channel_capacity")

_inherited: list[ChannelIOThread] = []
"""Stations of the parent process. Finalizing their loops would disturb the selector that both processes share."""


class ShardKVChannelLayer(BaseChannelLayer):
    """A channel layer with groups, on a keyspace. Any thread and event loop may use it, and so may a forked child.

    `CONFIG` can have these settings. Others are refused.

    - `location`: a URL or a list of routers, in place of `hosts` in channels_redis. Default: as for `Client`.
    - `prefix`: the start of the layer's keys and topics. Give each site its own. Default: `"asgi"`.
    - `expiry`: seconds after which an unread message is dropped. Default: 60.
    - `group_expiry`: seconds after the last `group_add` at which a channel leaves the group. Default: 86400.
    - `capacity`: the number of unread messages at which a channel is full. Default: 100.
    - `channel_capacity`: a dict of capacities, by the pattern or regular expression of the channel's name.
    - `keyspace`, `timeout`, `user`, `password`, `ca_file`, `cluster_id`, `client_name`, `direct`, `limits`: as for
    `Client`.

    With users, grant `write` on the prefixes `asgi:` and `topic:{asgi:`. Each process has one thread and one set of
    connections for the layer. `await layer.close()` ends them.

    A message is received at most once, and a `receive` that is cancelled loses none. Messages are stored as msgpack,
    never as pickles. One that is larger than a value raises `MessageTooLarge`. There are two kinds of channels:

    - A consumer's channel, from `new_channel`, is read by the process that created it. Its messages pass through a
      topic for that process, in the order of the calls of `send` and `group_send`. `expiry` counts from their arrival
      in the process. They count against `capacity` only after waiting for a second, so a burst is not lost. When the
      channel is full, the process drops new messages.
    - A normal channel, as for `runworker`, can have any readers, and one of them gets each message. Each message is a
      key, and those of one sending process stay in order. `expiry` counts from the `send`. When the channel is full,
      `send` raises `ChannelFull`, and `group_send` drops the message. Concurrent senders can exceed `capacity`.

    The logger `shardkv.contrib.channels` warns of dropped messages with `channel_full`. A `group_send` reads the
    members, and writes once for each process that has any. `flush` deletes all groups and messages, except those for
    the consumers of other processes.

    In an outage, `receive` keeps waiting, and it misses nothing in a failover. Other calls raise an error after
    `timeout`. If a process cannot read its topic for longer than `expiry`, it may lose messages, and logs
    `channel_messages_missed`.
    """

    extensions = ["groups", "flush"]
    ChannelFull = ChannelFull
    MessageTooLarge = MessageTooLarge

    def __init__(
        self,
        location: str | Sequence[str] | None = None,
        *,
        prefix: str = "asgi",
        expiry: float = 60,
        group_expiry: float = 86400,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        **client_options: Any,
    ) -> None:
        if unknown := sorted(set(client_options) - set(CLIENT_OPTIONS)):
            raise ImproperlyConfigured(
                f"The CONFIG of a shardkv channel layer has no {unknown[0]!r}. "
                f"Use {', '.join(OWN_OPTIONS + CLIENT_OPTIONS)}."
            )
        if not isinstance(prefix, str) or not prefix or "{" in prefix:
            raise ImproperlyConfigured(
                f"The prefix of a channel layer must be a string without braces, got {prefix!r}."
            )
        _check_positive("expiry", expiry, int | float)
        _check_positive("group_expiry", group_expiry, int | float)
        for each in (capacity, *(channel_capacity or {}).values()):
            _check_positive("capacity", each, int)
        super().__init__(expiry=expiry, capacity=capacity)
        self.channel_capacity = self.compile_capacities(channel_capacity or {})
        self.group_expiry = group_expiry
        self._keys = LayerKeys(prefix)
        self._new_client = partial(AsyncClient, location, **client_options)
        try:
            self._new_client()  # it does not connect
        except (InvalidArgument, ConfigError) as error:
            raise ImproperlyConfigured(f"The CONFIG of a shardkv channel layer is invalid: {error}") from error
        self._started: tuple[ChannelIOThread, weakref.finalize[Any, Any]] | None = None
        self._starting = threading.Lock()
        call_on_fork(self)

    def on_fork(self) -> None:
        """Start over in a forked child, which has neither the thread nor the channels of its parent."""
        if self._started is not None:
            _inherited.append(self._started[0])
            self._started[1].detach()
        self._started = None
        self._starting = threading.Lock()

    @property
    def _io_thread(self) -> ChannelIOThread:
        notice_fork()
        with self._starting:
            if self._started is None or self._started[0].is_closed:  # the latter if its thread has died
                # The I/O thread must not refer to the layer: Channels drops its layers when the settings change.
                capacities = BaseChannelLayer(capacity=self.capacity, channel_capacity=self.channel_capacity)
                io_thread = ChannelIOThread(self._new_client(), self._keys, self.expiry, capacities.get_capacity)
                stop = weakref.finalize(self, io_thread.stop)
                stop.atexit = False
                self._started = io_thread, stop
            return self._started[0]

    async def close(self) -> None:
        """End the thread and the connections, and with them the channels of this process. A later call starts again."""
        notice_fork()
        with self._starting:
            started = self._started
            self._started = None
        if started is not None:
            io_thread, stop = started
            stop()
            await asyncio.shield(asyncio.wrap_future(io_thread.ended))

    # Channels

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a channel that only this process can read. From now on, it gets its messages."""
        io_thread = self._io_thread
        channel = f"{prefix.removesuffix('.')}.{io_thread.process}!{os.urandom(12).hex()}"
        self.require_valid_channel_name(channel)
        if not io_thread.is_listening:
            await io_thread.run(io_thread.listen())
        return channel

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Raises MessageTooLarge, and ChannelFull for a normal channel."""
        self.require_valid_channel_name(channel)
        io_thread = self._io_thread
        if not await _sent(io_thread, io_thread.send(channel, _encoded(message))):
            raise ChannelFull(channel)

    async def receive(self, channel: str) -> Any:
        """Wait for the next message of a channel. Raises ValueError for a channel of another process."""
        self.require_valid_channel_name(channel)
        io_thread = self._io_thread
        process = process_of(channel)
        if process not in (None, io_thread.process):
            raise ValueError(
                f"The channel {channel!r} belongs to another process or layer. Use one from new_channel()."
            )
        while (data := io_thread.mailboxes.take(channel)) is None:
            if io_thread.is_closed:
                raise ClientClosed("The channel layer was closed.")
            if process is None:
                await io_thread.run(io_thread.fetch(channel))
            elif io_thread.is_listening:
                await io_thread.mailboxes.wait(channel, lambda: io_thread.is_listening)
            else:
                await io_thread.run(io_thread.listen_or_pause())
        return decode_message(data)

    # Groups

    async def group_add(self, group: str, channel: str) -> None:
        """Make a channel a member of a group, for `group_expiry` seconds from now."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        io_thread = self._io_thread
        await io_thread.run(io_thread.add_member(group, channel, self.group_expiry))

    async def group_discard(self, group: str, channel: str) -> None:
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        io_thread = self._io_thread
        await io_thread.run(io_thread.remove_member(group, channel))

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to each member of a group that is not full. Raises MessageTooLarge."""
        self.require_valid_group_name(group)
        io_thread = self._io_thread
        await _sent(io_thread, io_thread.send_to_group(group, _encoded(message)))

    async def flush(self) -> None:
        """Delete all groups and messages, except the messages for the channels of other processes."""
        io_thread = self._io_thread
        await io_thread.run(io_thread.flush())


def _check_positive(name: str, value: Any, kind: Any) -> None:
    if isinstance(value, bool) or not isinstance(value, kind) or not value > 0:
        wanted = "an integer" if kind is int else "a number of seconds"
        raise ImproperlyConfigured(f"The {name} of a channel layer must be {wanted} above 0, got {value!r}.")


def _encoded(message: object) -> bytes:
    if not isinstance(message, dict):
        raise TypeError(f"A message of a channel layer must be a dict, not {type(message).__name__}.")
    return encode_message(message)


async def _sent[Result](io_thread: ChannelIOThread, sending: Coroutine[Any, Any, Result]) -> Result:
    try:
        return await io_thread.run(sending)
    except ValueTooLarge as error:
        raise MessageTooLarge(str(error)) from error
