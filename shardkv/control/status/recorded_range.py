"""What `cluster history` lists."""

import builtins

import msgspec

from shardkv.public import public


@public("shardkv.admin")
class RecordedRange(msgspec.Struct, frozen=True):
    """Keys whose changes the nodes keep for watches."""

    id: str
    """The id to pass to `Admin.free_history`."""
    keyspace: str
    """The name of the keyspace."""
    start: builtins.bytes
    """The first key of the range."""
    stop: builtins.bytes | None
    """The key before which it ends; None: the end of the keyspace."""
    keep_ms: int
    """How long each change is kept, in milliseconds."""
    until_ms: int
    """When the recording ends, in ms since 1970. An open watch keeps postponing that."""
    bytes: int
    """Size of its changes in one replica, estimated if it is large. Overlapping ranges share changes."""
    shards: int
    """Number of shards that record it."""
    is_followed: bool = False
    """Whether `backup follow` uses it: it has all keys, and the `keep` that `follow` has last reported."""
