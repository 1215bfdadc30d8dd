"""SUBSCRIBE, PSUBSCRIBE, UNSUBSCRIBE and PUNSUBSCRIBE: the subscriptions of one connection.

Invariant: it gets exactly the messages that are published between the confirmation of a subscription and the command
that ends it, as long as its user may read them, or it is closed. A feed is shared and may lag. So a connection joins or
leaves only once the feed has caught up.

A command also starts those rounds to the nodes for the commands right behind it. So a pipeline of them costs what one
command with all their names costs, while each still succeeds or fails by itself.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import Any

from shardkv.errors import BatchTooLarge, DeadlineExceeded, ShardKVError
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import Encoded, RedisError, encode_pushes
from shardkv_router.protocols.redis.state import Name, RedisConnectionState, names_in
from shardkv_router.protocols.redis.subscriptions import KEYSPACE, SubscriberSet, SubscriptionKey
from shardkv_router.protocols.steps import Steps, wait_for

FEEDS_PER_STEP = 128
"""Number of feeds that one command starts or catches up at a time. Each costs as much as a call."""


def subscribe(client: RedisConnectionState, words: Words) -> Steps[Encoded]:
    """SUBSCRIBE channel [channel ...]; PSUBSCRIBE pattern [pattern ...]. After an error, it has joined none."""
    _check_count(client, words)
    new = [name for name in dict.fromkeys(names_in(words)) if _subscribers_of(client, name) is None]
    try:
        for at in range(0, len(new), FEEDS_PER_STEP):
            some, started_before = new[at : at + FEEDS_PER_STEP], len(client.rounds)
            for name in some:
                _prepare_to_join(client, name)
            if len(client.rounds) > started_before:
                for name in islice(_names_behind(client, words), FEEDS_PER_STEP - len(some)):
                    with suppress(ShardKVError, RedisError):  # its own command meets that again
                        _prepare_to_join(client, name)
            if late := (yield from _wait_for_rounds(client, some)):
                timed_out = DeadlineExceeded("The subscription did not start in time.", hint="Retry later.")
                raise late[0].feed.problem or timed_out
        return _confirm(client, words, new)
    finally:
        client.drop_rounds(new)


def _prepare_to_join(client: RedisConnectionState, name: Name) -> None:
    """Start to wait until a feed has no message left that was published before now."""
    subscription = SubscriptionKey(name[1], is_pattern=name[0])
    client.login.check_read(KEYSPACE, subscription.span)
    if name not in client.rounds and _subscribers_of(client, name) is None:
        subscribers, is_new = client.server.subscriptions.open(subscription)
        subscribers.joining.add(client)
        wait = subscribers.feed.wait_started if is_new else subscribers.feed.catch_up
        client.rounds[name] = subscribers, asyncio.create_task(wait())


def _confirm(client: RedisConnectionState, words: Words, new: list[Name]) -> Encoded:
    joining = {name: client.rounds[name][0] for name in new}
    for subscribers in joining.values():
        if subscribers.feed.error is not None:
            raise subscribers.feed.error
    confirmations = []
    for name in names_in(words):
        if name in joining:
            subscribers = _table_of(client, name)[name[1]] = joining.pop(name)
            subscribers.members[client] = None
            subscribers.joining.remove(client)
        confirmations.append([words[0].lower(), name[1], client.subscription_count])
    client.checked_rights = None  # they may have changed during the wait
    return _replies(client, confirmations)


def unsubscribe(client: RedisConnectionState, words: Words) -> Steps[Encoded]:
    """UNSUBSCRIBE [channel ...]; PUNSUBSCRIBE [pattern ...]. It does not wait for a shard that is unavailable."""
    _check_count(client, words)
    kind = words[0].lower()
    names = names_in(words) or names_in([kind, *(client.patterns if kind == b"punsubscribe" else client.channels)])
    try:
        for at in range(0, len(names), FEEDS_PER_STEP):
            some, started_before = names[at : at + FEEDS_PER_STEP], len(client.rounds)
            for name in some:
                _prepare_to_leave(client, name)
            if len(client.rounds) > started_before:
                for name in islice(_names_behind(client, words), FEEDS_PER_STEP - len(some)):
                    _prepare_to_leave(client, name)
            client.drop_rounds([name for name in some if name in client.rounds and client.rounds[name][0].feed.problem])
            if (yield from _wait_for_rounds(client, some)):
                break
    finally:
        client.drop_rounds(names)
    confirmations: list[list[Any]] = []
    for name in names:
        if subscribers := _table_of(client, name).pop(name[1], None):
            client.server.subscriptions.leave(subscribers, client)
        confirmations.append([kind, name[1], client.subscription_count])
    return _replies(client, confirmations or [[kind, None, client.subscription_count]])


def _prepare_to_leave(client: RedisConnectionState, name: Name) -> None:
    """Start to wait until a feed has delivered the messages that were published before now."""
    if name not in client.rounds and (subscribers := _subscribers_of(client, name)) and not subscribers.feed.problem:
        client.rounds[name] = subscribers, asyncio.create_task(subscribers.feed.catch_up())


def _table_of(client: RedisConnectionState, name: Name) -> dict[bytes, SubscriberSet]:
    return client.patterns if name[0] else client.channels


def _subscribers_of(client: RedisConnectionState, name: Name) -> SubscriberSet | None:
    return _table_of(client, name).get(name[1])


def _names_behind(client: RedisConnectionState, words: Words) -> Iterator[Name]:
    """Yield the names in the commands that directly follow this one, as long as all subscribe, or all unsubscribe."""
    if client.changes and client.changes[0].words is words:
        for before, change in pairwise(client.changes):
            if change.place != before.place + 1 or change.is_leaving != before.is_leaving:
                return
            yield from names_in(change.words)


def _check_count(client: RedisConnectionState, words: Words) -> None:
    limit = client.db.limits.operations_max
    if len(words) - 1 > limit:
        raise BatchTooLarge(
            f"The command has {len(words) - 1} names; the limit is {limit}.", hint="Split it into several commands."
        )


def _wait_for_rounds(client: RedisConnectionState, names: list[Name]) -> Steps[list[SubscriberSet]]:
    """Return the subscriber sets whose round has not ended within the timeout of a command."""
    rounds = [client.rounds[name] for name in names if name in client.rounds]
    if tasks := [task for _, task in rounds if not task.done()]:
        yield from wait_for(partial(asyncio.wait, tasks, timeout=client.db.backend.options.command_timeout_ms / 1000))
    return [subscribers for subscribers, task in rounds if not task.done()]


def _replies(client: RedisConnectionState, confirmations: list[list[Any]]) -> Encoded:
    client.link.is_subscribed = bool(client.subscription_count)
    return Encoded(encode_pushes(confirmations, client.protocol))
