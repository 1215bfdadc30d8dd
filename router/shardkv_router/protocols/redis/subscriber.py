"""SUBSCRIBE, PSUBSCRIBE, UNSUBSCRIBE and PUNSUBSCRIBE: the subscriptions of one connection.

Invariant: it gets exactly the messages that are published between the confirmation of a subscription and the command
that ends it, as long as its user may read them, or it is closed. A feed is shared and may lag. So a connection joins or
leaves only once the feed has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from shardkv.errors import AuthError, BatchTooLarge, DeadlineExceeded
from shardkv_router.protocols.redis.audiences import KEYSPACE, Audience, Interest
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import Encoded, encode_pushes
from shardkv_router.protocols.steps import Steps, wait_for

if TYPE_CHECKING:
    from shardkv_router.protocols.redis.client import RedisConnectionState

FEEDS_PER_STEP = 128
"""Number of feeds that one command starts or catches up at a time. Each costs as much as a call."""
PUBLISH_WAIT_S = 1.0
"""For how long a SUBSCRIBE in progress holds up the PUBLISH commands for its channels."""


class RedisSubscriber:
    """The channels and patterns of a connection."""

    def __init__(self, client: RedisConnectionState) -> None:
        self._client = client
        self._audiences = client.server.audiences
        self.channels: dict[bytes, Audience] = {}
        self.patterns: dict[bytes, Audience] = {}
        self._joining: dict[bytes, Audience] = {}
        self._checked_rights: object = None
        """The rights that were last found to cover all subscriptions."""

    @property
    def count(self) -> int:
        return len(self.channels) + len(self.patterns)

    def subscribe(self, words: Words) -> Steps[Encoded]:
        """SUBSCRIBE channel [channel ...]; PSUBSCRIBE pattern [pattern ...]. After an error, it has joined none."""
        kind = words[0].lower()
        table = self.patterns if kind == b"psubscribe" else self.channels
        self._check_count(words)
        new = [text for text in dict.fromkeys(words[1:]) if text not in table]
        joined = asyncio.Event()
        timer = asyncio.get_running_loop().call_later(PUBLISH_WAIT_S, joined.set)
        try:
            for at in range(0, len(new), FEEDS_PER_STEP):
                interests = [
                    Interest(text, is_pattern=table is self.patterns) for text in new[at : at + FEEDS_PER_STEP]
                ]
                yield from self._prepare(interests, joined)
            return self._confirm(kind, words[1:], table)
        finally:
            self._stop_joining()
            timer.cancel()
            joined.set()

    def _prepare(self, interests: list[Interest], joined: asyncio.Event) -> Steps[None]:
        """Wait until the feeds have no message left that was published before now."""
        for interest in interests:
            self._client.login.check_read(KEYSPACE, interest.span)
        waits = {}
        for interest in interests:
            audience, is_new = self._audiences.open(interest)
            audience.joining[self] = joined
            self._joining[interest.text] = audience
            waits[audience] = audience.feed.wait_started if is_new else audience.feed.catch_up
        if late := (yield from wait_for(partial(self._wait_for_feeds, waits))):
            raise late[0].feed.problem or DeadlineExceeded(
                "The subscription did not start in time.", hint="Retry later."
            )

    def _confirm(self, kind: bytes, texts: Words, table: dict[bytes, Audience]) -> Encoded:
        for audience in self._joining.values():
            if audience.feed.error is not None:
                raise audience.feed.error
        confirmations = []
        for text in texts:
            if text not in table:
                audience = table[text] = self._joining.pop(text)
                audience.members[self] = None
                del audience.joining[self]
            confirmations.append([kind, text, self.count])
        self._checked_rights = None  # they may have changed during the wait
        return self._replies(confirmations)

    def unsubscribe(self, words: Words) -> Steps[Encoded]:
        """UNSUBSCRIBE [channel ...]; PUNSUBSCRIBE [pattern ...]. It does not wait for a shard that is unavailable."""
        kind = words[0].lower()
        table = self.patterns if kind == b"punsubscribe" else self.channels
        self._check_count(words)
        texts = words[1:] or list(table)
        leaving = [table[text] for text in dict.fromkeys(texts) if text in table]
        for at in range(0, len(leaving), FEEDS_PER_STEP):
            waits = {each: each.feed.catch_up for each in leaving[at : at + FEEDS_PER_STEP] if not each.feed.problem}
            if (yield from wait_for(partial(self._wait_for_feeds, waits))):
                break
        confirmations: list[list[Any]] = []
        for text in texts:
            if text in table:
                self._audiences.leave(table.pop(text), self)
            confirmations.append([kind, text, self.count])
        return self._replies(confirmations or [[kind, None, self.count]])

    def _check_count(self, words: Words) -> None:
        limit = self._client.db.limits.operations_max
        if len(words) - 1 > limit:
            raise BatchTooLarge(
                f"The command has {len(words) - 1} names; the limit is {limit}.", hint="Split it into several commands."
            )

    async def _wait_for_feeds(self, waits: dict[Audience, Callable[[], Coroutine[Any, Any, None]]]) -> list[Audience]:
        """Return the audiences whose wait has not ended within the timeout of a command."""
        if not waits:
            return []
        tasks = {audience: asyncio.create_task(wait()) for audience, wait in waits.items()}
        try:
            await asyncio.wait(tasks.values(), timeout=self._client.db.backend.options.command_timeout_ms / 1000)
            return [audience for audience, task in tasks.items() if not task.done()]
        finally:
            for task in tasks.values():
                task.cancel()

    def _replies(self, confirmations: list[list[Any]]) -> Encoded:
        self._client.link.is_subscribed = bool(self.count)
        return Encoded(encode_pushes(confirmations, self._client.protocol))

    # For its audiences

    def push(self, by_protocol: Callable[[int], bytes]) -> None:
        if self._may_read():
            self._client.link.push(by_protocol(self._client.protocol))
        else:
            self.disconnect("subscriber_lost_right")

    def _may_read(self) -> bool:
        login = self._client.login
        rights = login.rights
        if rights is not None and rights is not self._checked_rights:
            with suppress(AuthError):
                for audience in (*self.channels.values(), *self.patterns.values()):
                    login.check_read(KEYSPACE, audience.interest.span)
                self._checked_rights = rights
        return rights is not None and rights is self._checked_rights

    def disconnect(self, event: str) -> None:
        self.close()
        self._client.link.abort(event)

    def close(self) -> None:
        """Leave all audiences."""
        self._stop_joining()
        for table in (self.channels, self.patterns):
            while table:
                self._audiences.leave(table.popitem()[1], self)

    def _stop_joining(self) -> None:
        while self._joining:
            self._audiences.leave(self._joining.popitem()[1], self)
