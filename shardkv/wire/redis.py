"""The payloads of the call REDIS, by which the routers of a cluster act as one Redis server."""

from typing import Annotated

import msgspec

from shardkv.wire.frames import Message

SCRIPTS_PER_CALL_MAX = 16
SCRIPTS_OFF_ADVICE = (
    "To let every client run scripts, run `shardkv cluster down`, then `shardkv cluster up --lua`. If you start the "
    "routers yourself, restart them with `lua = true` in [router]."
)


class RedisRequest(Message):
    """A request to a router about its own Redis clients.

    verb       answer
    totals     RedisTotals
    clients    a list of [user, line of CLIENT LIST]
    channels   [a map of the number of subscribers of each channel, a list of the patterns with subscribers]
    scripts    a map of the text of each of `digests` that it has cached
    flush      nil, after it has emptied its cache of scripts
    """

    verb: str
    digests: Annotated[list[bytes], msgspec.Meta(max_length=SCRIPTS_PER_CALL_MAX)] = []


class RedisTotals(Message):
    """The Redis connections of one router: counters since its start, and current values."""

    connections: int = 0
    commands: int = 0
    hits: int = 0
    misses: int = 0
    """Keys that GET and MGET did not find."""
    refused_scripts: int = 0
    """Commands about scripts that were refused because of the setting `lua`."""
    clients: int = 0
    clients_max: int = 0
    resident_bytes: int = 0
    cpu_user_s: float = 0.0
    cpu_system_s: float = 0.0
    channels: int = 0
    patterns: int = 0
