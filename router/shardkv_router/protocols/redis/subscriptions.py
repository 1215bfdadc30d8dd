"""The channels and patterns to which the Redis clients of this router subscribe. Each has one feed, which they share.

A channel is a topic of the keyspace `default`, whatever database a connection has selected.

Invariant: a subscriber set exists only while a connection has joined it or is about to.
"""

import logging
from collections.abc import Callable
from typing import Protocol

from shardkv.errors import Overloaded, ShardKVError, UnsupportedFormat
from shardkv.limits import Limits
from shardkv.topics.format import check_length, decode_value, name_in, span_of_name, span_of_prefix
from shardkv.wire.spans import Span
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import encode_pushes
lazy from shardkv_router.feeds import Feed

log = logging.getLogger(__name__)

KEYSPACE = "default"


class SubscriberConnection(Protocol):
    """A connection."""

    def push(self, by_protocol: Callable[[int], bytes]) -> None:
        """Send messages."""

    def disconnect(self, event: str) -> None:
        """Close the connection. `event`: the name to log."""


class SubscriptionKey:
    """A channel or a pattern, with the range of its keys. Raises InvalidArgument and RedisError if it is too long."""

    def __init__(self, text: bytes, *, is_pattern: bool) -> None:
        self.text = check_length(text)
        self.pattern = Pattern(text) if is_pattern else None
        self.span: Span = span_of_name(text) if self.pattern is None else span_of_prefix(self.pattern.prefix)

    def matches(self, channel: bytes) -> bool:
        return channel == self.text if self.pattern is None else self.pattern.matches(channel)


class SubscriberSet:
    """The subscribers of one channel or pattern."""

    def __init__(self, subscription: SubscriptionKey, start_feed: Callable[..., Feed]) -> None:
        self.subscription = subscription
        self.members: dict[SubscriberConnection, None] = {}
        self.joining: set[SubscriberConnection] = set()
        """The connections that wait for the feed before they become members."""
        self.feed = start_feed(KEYSPACE, subscription.span, on_puts=self._deliver, on_end=self._on_end)

    def _deliver(self, puts: list[tuple[bytes, bytes]]) -> None:
        head = [b"message"] if self.subscription.pattern is None else [b"pmessage", self.subscription.text]
        pushes = []
        for key, value in puts:
            channel = name_in(key)
            if channel is None or not self.subscription.matches(channel):
                continue
            try:
                pushes += [[*head, channel, payload] for _, payload in decode_value(key, value)]
            except UnsupportedFormat as error:
                self._push(pushes)
                self._on_end(error)
                return
        self._push(pushes)

    def _push(self, pushes: list[list[bytes]]) -> None:
        encoded: dict[int, bytes] = {}

        def by_protocol(protocol: int) -> bytes:
            if protocol not in encoded:
                encoded[protocol] = encode_pushes(pushes, protocol)
            return encoded[protocol]

        for member in list(self.members) if pushes else ():
            member.push(by_protocol)

    def _on_end(self, error: ShardKVError) -> None:
        """A closed connection is the only way in which Redis tells a subscriber that it has missed messages."""
        if self.members:
            log.warning("messages_missed subscription=%.200r reason=%r", self.subscription.text, error.message)
        for member in list(self.members):
            member.disconnect("subscriber_missed_messages")


class Subscriptions:
    """All subscriber sets of a router."""

    start_feed: Callable[..., Feed]
    """Creates a `Feed` from its keyspace, range and callbacks. The process sets it."""

    def __init__(self, limits: Limits) -> None:
        self._count_max = limits.watches_max
        self.channels: dict[bytes, SubscriberSet] = {}
        self.patterns: dict[bytes, SubscriberSet] = {}

    def open(self, subscription: SubscriptionKey) -> tuple[SubscriberSet, bool]:
        """Return a subscriber set, and whether it is new. The caller joins it at once. Raises Overloaded."""
        table = self._table_of(subscription)
        subscribers = table.get(subscription.text)
        if subscribers is not None and subscribers.feed.error is None:
            return subscribers, False
        if len(self.channels) + len(self.patterns) >= self._count_max:
            raise Overloaded(f"This router has {self._count_max} channels and patterns, its limit (watches_max).")
        subscribers = table[subscription.text] = SubscriberSet(subscription, self.start_feed)
        return subscribers, True

    def leave(self, subscribers: SubscriberSet, member: SubscriberConnection) -> None:
        subscribers.members.pop(member, None)
        subscribers.joining.discard(member)
        if not subscribers.members and not subscribers.joining:
            subscribers.feed.close()
            table = self._table_of(subscribers.subscription)
            if table.get(subscribers.subscription.text) is subscribers:  # else it has ended, and was replaced
                del table[subscribers.subscription.text]

    def end_unreadable(self) -> None:
        """Disconnect the subscribers whose messages this router cannot read now."""
        for subscribers in [*self.channels.values(), *self.patterns.values()]:
            for member in list(subscribers.members) if subscribers.feed.problem is not None else ():
                member.disconnect("subscriber_sent_away")

    def of_channel(self, channel: bytes) -> list[SubscriberSet]:
        """Return those that get the messages of a channel."""
        found = [each for each in self.patterns.values() if each.subscription.matches(channel)]
        return [*found, self.channels[channel]] if channel in self.channels else found

    def summary(self) -> tuple[dict[bytes, int], list[bytes]]:
        """Return the number of subscribers of each channel, and the patterns that have any."""
        channels = {name: len(each.members) for name, each in self.channels.items() if each.members}
        return channels, [text for text, each in self.patterns.items() if each.members]

    def _table_of(self, subscription: SubscriptionKey) -> dict[bytes, SubscriberSet]:
        return self.channels if subscription.pattern is None else self.patterns
