"""Keeps keys within the bounds of their shard, whatever shard a request names. Pure.

A node refuses to write a key to another shard than its own. Releases up to 0.2.0 stored such *stray* keys, so scans
also skip them: a stray key would move the frontier of a page past other shards, or hide the real key of that name.
"""

from collections.abc import Sequence
from typing import Any

from shardkv.errors import WrongShard
from shardkv.topology.documents import ShardDocument
from shardkv.topology.tokens import are_within, has_one_tag, hash_token, hash_tokens
from shardkv.topology.view import Topology
from shardkv.wire.frames import EPOCH_BITS


def check_routed(topology: Topology, keys: Sequence[bytes], routes: Sequence[int]) -> None:
    """Raise WrongShard if a key is outside the shard that its route names. Unknown shards are left to the caller."""
    first = topology.shards.get(routes[0] >> EPOCH_BITS)
    if first is not None and len(keys) == 1:
        if _contains(first, keys[0]):
            return
    elif first is not None:
        view = topology.keyspaces.get(first.keyspace)
        if view is not None and view.routes_of(keys) == routes:
            return
    for key, route in zip(keys, routes, strict=True):
        shard = topology.shards.get(route >> EPOCH_BITS)
        if shard is not None and not _contains(shard, key):
            raise WrongShard(
                f"The key {key[:40]!r} does not belong in shard {shard.id}.",
                detail={"shard": shard.id},
                hint="Fetch the routes again, or send the request to a router.",
            )


def _contains(shard: Any, key: bytes) -> bool:
    token = key if type(shard.start) is bytes else hash_token(key)
    within: bool = token >= shard.start and (shard.stop is None or token < shard.stop)
    return within


def documents_of(topology: Topology, shards: Sequence[int]) -> list[ShardDocument | None]:
    """Return the documents of at least one shard; None for an unknown one."""
    first = topology.shards.get(shards[0])
    siblings = {} if first is None else topology.shards.by_keyspace[first.keyspace]
    return [siblings.get(shard) or topology.shards.get(shard) for shard in shards]


def clip(shard: ShardDocument, start: bytes, stop: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the part of [start, stop) that a shard can have. In a hash keyspace, that is all of it."""
    if isinstance(shard.start, bytes):
        start = max(start, shard.start)
    if isinstance(shard.stop, bytes):
        stop = shard.stop if stop is None else min(stop, shard.stop)
    return start, stop


def owns_tag(shard: ShardDocument, start: bytes, stop: bytes | None) -> bool:
    """Return whether all keys in [start, stop) have one {tag}, which is in this hash shard. Then none is stray."""
    return has_one_tag(start, stop) and _contains(shard, start)


def own_rows(shards: Sequence[Any], runs: Sequence[Sequence[bytes]]) -> dict[int, list[int]]:
    """Check runs of at least one key, each against its `ShardDocument` or None.

    Returns the runs with stray keys, by index: the positions of their other keys.
    """
    result = {}
    for index, (shard, keys) in enumerate(zip(shards, runs, strict=True)):
        if shard is None:
            continue
        start, stop = shard.start, shard.stop
        is_hashed = type(start) is int
        if is_hashed and are_within(keys, start, stop):
            continue
        tokens: Sequence[Any] = [*hash_tokens(keys)] if is_hashed else keys
        if min(tokens) < start or (stop is not None and max(tokens) >= stop):
            result[index] = [row for row, one in enumerate(tokens) if one >= start and (stop is None or one < stop)]
    return result
