"""The changes of subscriptions that have reached this router, and are not applied yet. A PUBLISH waits for them.

Clients such as redis-py return from a subscribe before its reply, and publish on another connection. Redis applies
commands in the order of their arrival, so that works. Here a change takes a round to a node, and may wait behind other
commands of its connection.

Invariant: no PUBLISH waits for a change that arrived after one that waits for this PUBLISH. So there is no deadlock.
"""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import count
from typing import Protocol

from shardkv.errors import InvalidArgument
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import RedisError
from shardkv_router.protocols.redis.subscriptions import SubscriptionKey

CHANGING = (b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE")
STUCK_WAIT_S = 1.0
"""For how long a stuck connection holds up a PUBLISH. Otherwise one pattern that needs an unavailable shard, or one
client that reads no replies, would stop the channels of all others."""


class ChangingConnection(Protocol):
    """What a PUBLISH needs to know of another connection."""

    @property
    def is_stuck(self) -> bool:
        """Whether it waits for an unavailable shard, or for its peer to read."""

    def may_get(self, channel: bytes) -> bool:
        """Return whether its user may read a channel."""

    def gets(self, channel: bytes) -> bool:
        """Return whether one of its subscriptions covers a channel."""


class PendingChange:
    """One command. `place`: its position among all commands of its connection. `order`: among the router's changes."""

    def __init__(self, connection: ChangingConnection, words: Words, place: int, order: int) -> None:
        self.connection = connection
        self.words = words
        self.place = place
        self.order = order
        self.is_pattern = words[0][:1] in b"Pp"
        self.is_leaving = b"UN" in words[0].upper()
        self.arrived_at = asyncio.get_running_loop().time()
        self.ended = asyncio.Event()

    @property
    def channels(self) -> Words:
        return () if self.is_pattern else self.words[1:]

    def covers(self, channel: bytes) -> bool:
        """Requires: it names no channels. So it has patterns, or it ends all subscriptions of one kind."""
        if len(self.words) == 1:
            return self.connection.gets(channel)
        return any(subscription.matches(channel) for subscription in self._patterns)

    @cached_property
    def _patterns(self) -> list[SubscriptionKey]:
        patterns = []
        for text in self.words[1:]:
            with suppress(InvalidArgument, RedisError):  # the command reports that
                patterns.append(SubscriptionKey(text, is_pattern=True))
        return patterns


class PendingChanges:
    """The pending changes of one router. `timeout_s`: that of a command, after which none is waited for any more."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._orders = count()
        self._by_channel: dict[bytes, dict[PendingChange, None]] = {}
        self._without_channels: dict[PendingChange, None] = {}

    def add(self, connection: ChangingConnection, words: Words, place: int) -> PendingChange:
        change = PendingChange(connection, words, place, next(self._orders))
        for channel in change.channels:
            self._by_channel.setdefault(channel, {})[change] = None
        if not change.channels:
            self._without_channels[change] = None
        return change

    def end(self, change: PendingChange) -> None:
        """Forget a change that was applied or refused, or whose connection is closed."""
        change.ended.set()
        self._without_channels.pop(change, None)
        for channel in {*change.channels}:
            del self._by_channel[channel][change]
            if not self._by_channel[channel]:
                del self._by_channel[channel]

    async def wait_for_earlier(self, channels: Collection[bytes], own: Collection[PendingChange]) -> None:
        """Wait for the changes that concern these channels. `own`: those behind the PUBLISH in its connection.

        This runs as a task, so the router has read all that was in its sockets together with the PUBLISH.
        """
        now = asyncio.get_running_loop().time
        before = next(iter(own)).order if own else next(self._orders)
        while change := next(
            (each for each in self._concerning(channels) if self._holds_up(each, before, now())), None
        ):
            with suppress(TimeoutError):
                async with asyncio.timeout(STUCK_WAIT_S):
                    await change.ended.wait()

    def _concerning(self, channels: Collection[bytes]) -> Iterator[PendingChange]:
        for channel in channels:
            patterns = [each for each in self._without_channels if each.covers(channel)]
            for change in (*self._by_channel.get(channel, ()), *patterns):
                if change.connection.may_get(channel):
                    yield change

    def _holds_up(self, change: PendingChange, before: int, now: float) -> bool:
        age_s = now - change.arrived_at
        if change.order >= before or age_s >= self._timeout_s:
            return False
        return age_s < STUCK_WAIT_S or not change.connection.is_stuck
