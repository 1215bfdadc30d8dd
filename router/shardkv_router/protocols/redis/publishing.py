"""PUBLISH, which writes to a topic, and PUBSUB, which lists the subscriptions of all routers."""

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from shardkv.errors import AuthError, ShardKVError
from shardkv.topics.format import TTL_MS, VALUE_BYTES, check_length, encode_value, key_of, span_of_name
from shardkv.wire.checks import PUT, check_values
from shardkv.wire.frames import Write
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import RedisError
from shardkv_router.protocols.redis.state import RedisConnectionState
from shardkv_router.protocols.redis.subscriptions import KEYSPACE, SubscriptionKey
from shardkv_router.protocols.redis.workspace import Workspace
from shardkv_router.protocols.redis.workspace_execution import Commands
from shardkv_router.protocols.steps import Steps, checked, together, wait_for

GROUP_MAX = 256
"""Maximum number of PUBLISH commands that run together."""
COMMAND_BYTES = 32
"""What a command adds to a value, besides its message."""

RunMulti = Callable[[RedisConnectionState, Commands, Mapping[bytes, int]], Steps[list[Any] | None]]


def queued(workspace: Workspace, words: Words) -> None:
    """Stand for a PUBLISH in a MULTI. `execute_and_publish` runs it."""


def group_size(commands: list[Words], value_bytes_max: int) -> int:
    """Return the number of PUBLISH commands at the start of a list that can run together. Requires at least one."""
    room = min(VALUE_BYTES, value_bytes_max)
    for count, words in enumerate(commands[:GROUP_MAX]):
        if len(words) != 3 or words[0].upper() != b"PUBLISH":
            return count
        room -= len(words[2]) + COMMAND_BYTES
        if count and room < 0:
            return count
    return min(len(commands), GROUP_MAX)


def publish(client: RedisConnectionState, group: list[Words]) -> Steps[list[int | ShardKVError]]:
    """PUBLISH channel message. Return the result of each command. Those of one channel are one write."""
    by_channel: dict[bytes, list[bytes]] = {}
    for _, channel, message in group:
        by_channel.setdefault(channel, []).append(message)
    yield from wait_for(partial(client.server.pending_changes.wait_for_earlier, by_channel, client.changes))
    results = yield from together([_publish_to(client, *each) for each in by_channel.items()])
    result_of = dict(zip(by_channel, results, strict=True))
    return [result_of[words[1]] for words in group]


def _publish_to(client: RedisConnectionState, channel: bytes, messages: list[bytes]) -> Steps[int | ShardKVError]:
    """Return the number of subscriptions on this router that get the messages, or the error."""
    try:
        write = _write_of(client, channel, messages)
        receivers = sum(len(subscribers.members) for subscribers in client.server.subscriptions.of_channel(channel))
        checked((yield from client.db.other(0).send(write)))
    except ShardKVError as error:
        return error
    return receivers


def _write_of(client: RedisConnectionState, channel: bytes, messages: list[bytes]) -> Write:
    """Raises InvalidArgument, ValueTooLarge and AuthError."""
    keys = [key_of(check_length(channel))]
    values = [encode_value([("bytes", message) for message in messages])]
    check_values(values, client.db.limits)
    client.login.check_write(KEYSPACE, keys)
    return Write(0, 0, 0, None, None, 0, PUT, keys, values, ttl_ms=TTL_MS)


def execute_and_publish(
    run: RunMulti, client: RedisConnectionState, commands: Commands, watched: Mapping[bytes, int]
) -> Steps[list[Any] | None]:
    """Run the commands of a MULTI, and publish its messages once it has committed.

    They cannot be part of the commit, which is in another keyspace unless database 0 is selected.
    """
    places = [place for place, (function, _) in enumerate(commands) if function is queued]
    publications = [commands[place][1] for place in places]
    for _, channel, message in publications:
        _write_of(client, channel, [message])  # so that a refusal comes before any write
    results = yield from run(client, commands, watched)
    done = 0
    while results is not None and done < len(places):
        rest = publications[done : done + GROUP_MAX]
        for result in (yield from publish(client, rest[: group_size(rest, client.db.limits.value_bytes_max)])):
            results[places[done]] = RedisError(str(result)) if isinstance(result, ShardKVError) else result
            done += 1
    return results


def list_channels(client: RedisConnectionState, words: Words) -> Steps[list[bytes]]:
    """PUBSUB CHANNELS [pattern]: those that the user may read."""
    if len(words) > 3:
        raise RedisError("unknown subcommand or wrong number of arguments for 'CHANNELS'. Try PUBSUB HELP.")
    pattern = Pattern(words[2] if len(words) == 3 else b"*")
    channels, _ = yield from _all_subscriptions(client)
    return [
        each for each in pattern.select(sorted(channels)) if _may_read(client, SubscriptionKey(each, is_pattern=False))
    ]


def count_subscribers(client: RedisConnectionState, words: Words) -> Steps[list[bytes | int]]:
    """PUBSUB NUMSUB [channel ...]"""
    if len(words) - 2 > client.db.limits.operations_max:
        raise RedisError(f"PUBSUB NUMSUB takes up to {client.db.limits.operations_max} channels.")
    for channel in words[2:]:
        client.login.check_read(KEYSPACE, span_of_name(channel))
    channels, _ = yield from _all_subscriptions(client)
    return [item for channel in words[2:] for item in (channel, channels[channel])]


def count_patterns(client: RedisConnectionState, words: Words) -> Steps[int]:
    """PUBSUB NUMPAT: those that the user may read."""
    _, patterns = yield from _all_subscriptions(client)
    if b"" in client.login.prefixes("read", KEYSPACE):  # spare it the parsing of each pattern
        return len(patterns)
    return sum(_may_read(client, SubscriptionKey(each, is_pattern=True)) for each in patterns)


def _all_subscriptions(client: RedisConnectionState) -> Steps[tuple[Counter[bytes], set[bytes]]]:
    channels: Counter[bytes] = Counter()
    patterns: set[bytes] = set()
    for of_router, patterns_of_router in (yield from wait_for(client.server.all_subscriptions)):
        channels.update(of_router)
        patterns.update(patterns_of_router)
    return channels, patterns


def _may_read(client: RedisConnectionState, subscription: SubscriptionKey) -> bool:
    with suppress(AuthError):
        client.login.check_read(KEYSPACE, subscription.span)
        return True
    return False
