"""The state of a Redis connection. The commands that change it are in client.py, multi.py and subscriber.py."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf

from shardkv.errors import AuthError
from shardkv.limits import Limits
from shardkv.topics.format import span_of_name
from shardkv.transport.address import format_address
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.redis.multi import Multi
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.pending_changes import PendingChange
from shardkv_router.protocols.redis.server import RedisServer
from shardkv_router.protocols.redis.subscriptions import KEYSPACE, SubscriberSet
from shardkv_router.protocols.text_connection import TextConnection

Name = tuple[bool, bytes]
"""Whether it is a pattern, and its text."""


class RedisConnectionState:
    """What a connection has selected, announced and subscribed to."""

    link: TextConnection

    def __init__(self, server: RedisServer, limits: Limits, login: PeerLogin) -> None:
        self.login = login
        self.server = server
        self.id = next(server.connection_ids)
        self.db = Database(server, limits, login, 0)
        self.multi = Multi(limits)
        self.protocol = 2
        self.labels = {b"name": b"", b"lib-name": b"", b"lib-ver": b""}
        self.has_quit = False
        self.channels: dict[bytes, SubscriberSet] = {}
        self.patterns: dict[bytes, SubscriberSet] = {}
        self.changes: deque[PendingChange] = deque()
        """The connection's commands that change subscriptions, and have not ended."""
        self.rounds: dict[Name, tuple[SubscriberSet, asyncio.Task[None]]] = {}
        """The waits for feeds that precede those changes."""
        self.checked_rights: object = None
        """The rights that were last found to cover all subscriptions."""

    @property
    def subscription_count(self) -> int:
        return len(self.channels) + len(self.patterns)

    @property
    def only_listens(self) -> bool:
        """Whether it is subscribed in RESP2, where the reply to another command would look like a message."""
        return self.subscription_count > 0 and self.protocol == 2

    def description(self) -> bytes:
        """Return the line of CLIENT INFO and CLIENT LIST."""
        link, multi = self.link, self.multi
        fields = {
            "id": self.id,
            "addr": format_address(*link.remote_address),
            "laddr": format_address(*link.local_address),
            "name": self.labels[b"name"].decode(),
            "age": int(link.age_s),
            "idle": int(link.idle_s),
            "flags": ("P" * link.is_subscribed + "x" * multi.is_open) or "N",
            "db": self.db.number,
            "sub": len(self.channels),
            "psub": len(self.patterns),
            "multi": multi.queued_count if multi.is_open else -1,
            "user": self.login.user or "default",
            "resp": self.protocol,
            "lib-name": self.labels[b"lib-name"].decode(),
            "lib-ver": self.labels[b"lib-ver"].decode(),
            "router": self.server.me().name,
        }
        return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"

    # For its subscriber sets

    def push(self, by_protocol: Callable[[int], bytes]) -> None:
        if self._may_read():
            self.link.push(by_protocol(self.protocol))
        else:
            self.disconnect("subscriber_lost_right")

    def _may_read(self) -> bool:
        login = self.login
        rights = login.rights
        if rights is not None and rights is not self.checked_rights:
            with suppress(AuthError):
                for subscribers in (*self.channels.values(), *self.patterns.values()):
                    login.check_read(KEYSPACE, subscribers.subscription.span)
                self.checked_rights = rights
        return rights is not None and rights is self.checked_rights

    def disconnect(self, event: str) -> None:
        self.unsubscribe_all()
        self.link.abort(event)

    def unsubscribe_all(self) -> None:
        self.end_changes(before=inf)
        self.drop_rounds([*self.rounds])
        for table in (self.channels, self.patterns):
            while table:
                self.server.subscriptions.leave(table.popitem()[1], self)

    def drop_rounds(self, names: Iterable[Name]) -> None:
        for name in names:
            if name in self.rounds:
                subscribers, task = self.rounds.pop(name)
                task.cancel()
                if self in subscribers.joining:
                    self.server.subscriptions.leave(subscribers, self)

    # For the PUBLISH commands of other connections

    def add_change(self, words: Words, place: int) -> None:
        if len(words) - 1 <= self.db.limits.operations_max:  # else it will be refused
            self.changes.append(self.server.pending_changes.add(self, words, place))

    def end_changes(self, *, before: float) -> None:
        """End the changes before this place among its commands."""
        while self.changes and self.changes[0].place < before:
            change = self.changes.popleft()
            self.drop_rounds(names_in(change.words))
            self.server.pending_changes.end(change)

    @property
    def is_stuck(self) -> bool:
        awaited = (subscribers for subscribers, task in self.rounds.values() if not task.done())
        return not self.link.writable or any(subscribers.feed.problem for subscribers in awaited)

    def may_get(self, channel: bytes) -> bool:
        with suppress(AuthError):
            self.login.check_read(KEYSPACE, span_of_name(channel))
            return True
        return False

    def gets(self, channel: bytes) -> bool:
        return channel in self.channels or any(each.subscription.matches(channel) for each in self.patterns.values())


def names_in(words: Words) -> list[Name]:
    """Return the channels or patterns that a change of subscriptions names."""
    is_pattern = words[0][:1] in b"Pp"
    return [(is_pattern, text) for text in words[1:]]
