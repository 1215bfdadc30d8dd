"""What `cluster history` lists."""

from __future__ import annotations

import builtins

import msgspec


class RecordedRange(msgspec.Struct, frozen=True):
    """Keys whose changes the nodes keep for watches."""

    id: str
    """Names it for `free_history`."""
    keyspace: str
    start: builtins.bytes
    stop: builtins.bytes | None
    """None: the end of the keyspace."""
    keep_ms: int
    """For how long each change is kept."""
    until_ms: int
    """When the recording ends, in ms since 1970. An open watch keeps postponing that."""
    bytes: int
    """Size of its changes in one replica, estimated if it is large. Overlapping ranges share changes."""
    shards: int
    """Number of shards that record it."""
    is_followed: bool = False
    """Whether `backup follow` uses it: it has all keys, and the `keep` that `follow` has last reported."""
