"""`AsyncTopicSubscription`: turns the events of a set of watches into messages. It has no task or thread."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from math import inf
from typing import Any, Self

from shardkv.base.units import Ttl, to_seconds
from shardkv.errors import ClientClosed, CursorExpired, InvalidArgument, MessagesMissed, ShardKVError, UnsupportedFormat
from shardkv.layers.aio import AsyncRawClient
from shardkv.public import public
from shardkv.topics.format import decode_value
from shardkv.topics.payloads import TopicMessage, decode_message
from shardkv.topics.selection import TopicSelection
from shardkv.value_codec import CheckedCodec
from shardkv.wire.checks import check_limit
lazy from shardkv.client.core.partial import Missing


@public("shardkv")
class AsyncTopicSubscription[Published = Any]:
    """An iterator over the messages of some topics: see `AsyncClient.subscribe`. One caller at a time may read it.

    A subscription has no thread, so it works only while you read it, and `poll(0)` returns only the answers to earlier
    polls. It ends with its process. To add a topic, open another subscription. Each name, prefix and pattern costs as
    much as a watch.

    If a message cannot be decoded, the read raises InvalidArgument or UnsupportedFormat, and you can continue with the
    next one. A read that is cancelled loses no message.
    """

    def __init__(self, watches: Any, selection: TopicSelection, codec: CheckedCodec | None) -> None:
        self._watches = watches
        self._selection = selection
        self._codec = codec
        self._arrived: deque[TopicMessage[Published] | ShardKVError] = deque()
        """An error stands in the place of the messages that it is about, and is raised once."""
        self._closed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._watches!r}>"

    @property
    def missing(self) -> list[Missing]:
        """The shards that the last attempt could not read, each with the reason. Their messages follow later."""
        return list(self._watches.missing)

    async def poll(self, wait: Ttl | None = None, *, limit: int | None = None) -> list[TopicMessage[Published]]:
        """Return the messages that have arrived. Without any, wait this many seconds; by default until there is one.

        The list is empty after that time, or if the subscription was closed in the meantime. `limit`: return at most
        this many. Raises MessagesMissed, after which you can continue to read.
        """
        limit = check_limit(limit)
        seconds = inf if wait is None else to_seconds(wait)
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0:
            raise InvalidArgument(f"`wait` must be a number of seconds >= 0, got {wait!r}.")
        if self._closed:
            raise _closed_error()
        await self._receive(seconds)
        messages: list[TopicMessage[Published]] = []
        while self._arrived and len(messages) != limit and not self._closed:
            if messages and isinstance(self._arrived[0], ShardKVError):
                break
            messages.append(self._take())
        return messages

    def __aiter__(self) -> AsyncIterator[TopicMessage[Published]]:
        return self

    async def __anext__(self) -> TopicMessage[Published]:
        if not self._arrived:
            await self._receive(inf)
        if self._closed:
            raise StopAsyncIteration
        return self._take()

    async def close(self) -> None:
        """End the subscription, and the iteration over it. Any caller may do this, also while another one reads."""
        self._closed = True
        await self._watches.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def _take(self) -> TopicMessage[Published]:
        first = self._arrived.popleft()
        if isinstance(first, ShardKVError):
            raise first
        return first

    async def _receive(self, wait_s: float) -> None:
        """Wait until something has arrived, for at most this long. Events that are no messages do not end the wait."""
        deadline = asyncio.get_running_loop().time() + wait_s
        while not self._arrived and not self._closed:
            try:
                events = await self._watches.poll(wait_s)
            except ClientClosed:
                if self._closed:
                    return
                raise _closed_error() from None
            for event in events:
                self._add(event)
            wait_s = deadline - asyncio.get_running_loop().time()
            if wait_s <= 0:
                return

    def _add(self, event: Any) -> None:
        if isinstance(event, CursorExpired):
            self._arrived.append(_missed_error(event))
            return
        topic = self._selection.topic_of(event.key) if event.kind == "put" else None
        if topic is None:
            return
        try:
            messages = decode_value(event.key, event.value)
        except UnsupportedFormat as error:
            self._arrived.append(error)
            return
        for stored in messages:
            try:
                self._arrived.append(decode_message(topic, stored, self._codec))
            except InvalidArgument as error:
                self._arrived.append(error)


async def open_subscription(
    db: AsyncRawClient, selection: TopicSelection, codec: CheckedCodec | None, *, keep: Ttl, timeout: float | None
) -> AsyncTopicSubscription[Any]:
    watches = await db._watch_set(selection.spans(), keep=keep, timeout=timeout)
    return AsyncTopicSubscription(watches, selection, codec)


def _missed_error(expired: CursorExpired) -> MessagesMissed:
    reason = expired.message.partition(": ")[2] or expired.message
    return MessagesMissed(
        f"The subscription may have missed messages of the keys that start with {expired.detail['start']!r}: {reason}",
        hint="It continues with new messages. If it has fallen behind, read it sooner, or pass a longer keep.",
    )


def _closed_error() -> ClientClosed:
    return ClientClosed("This subscription, or its client, was closed.", hint="Subscribe again.")
