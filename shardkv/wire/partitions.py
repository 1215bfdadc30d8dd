"""The payloads of DIVIDE, which cuts a range into parts of similar size. See PROTOCOL.md."""

from typing import Annotated

import msgspec

from shardkv.wire.frames import Message

Tokens = tuple[int, int | None]
"""An interval of the tokens of a hash keyspace. None: to the end."""


class Divide(Message):
    """A router answers with a `RangeDivision`. A node answers for the shard of the route, with `SplitKeys`."""

    start: bytes
    stop: bytes | None
    size: Annotated[int, msgspec.Meta(ge=1)]
    """The wanted bytes of keys and values in each part."""
    first_token: Annotated[int, msgspec.Meta(ge=0)] = 0
    """In a hash keyspace: leave out the tokens below this."""


class SplitKeys(Message):
    keys: list[bytes]
    """Ascending, and strictly inside the range."""
    sizes: list[int]
    """The estimated bytes before each key, and after the last."""


class RangePart(msgspec.Struct, array_like=True, frozen=True):
    """The keys of [start, stop) that have one of `tokens`. nil: all of them."""

    start: bytes
    stop: bytes | None
    tokens: Tokens | None
    size: int
    shard: int
    nodes: tuple[str, ...]
    """The primary of the shard at that time, and then the node with the spare of a snapshot."""


class RangeDivision(Message):
    """The parts of the first shards."""

    parts: list[RangePart]
    rest: Divide | None
    """The request for the other shards."""
    origin: str
    """Differs between clusters, and after the keyspace was replaced."""
