"""The fences of a table: keys in all shards that change with its indexes (TABLES.md: fence). Pure.

A commit that checks any one fence is safe. Choosing the one beside its record only keeps the commit in one shard.
"""

from functools import cache
from itertools import count

from shardkv.topology.tokens import has_one_tag, hash_token

FENCE_BITS = 6
"""A table has 64 fences, one for each equal range of tokens. This is a stored format: never change it."""
_SHIFT = 64 - FENCE_BITS


@cache
def _suffixes() -> list[bytes]:
    """Return the end of the key for each range. Its tag is the lowest number whose token is in that range."""
    found: dict[int, bytes] = {}
    numbers = count()
    while len(found) < 1 << FENCE_BITS:
        suffix = b"!fence.{%d}" % next(numbers)
        found.setdefault(hash_token(suffix) >> _SHIFT, suffix)
    return [found[place] for place in sorted(found)]


def all_fences(prefix: bytes) -> list[bytes]:
    """Return the fences of the table with this prefix."""
    return [*map(prefix.__add__, _suffixes())]


def fences_for(prefix: bytes, start: bytes, stop: bytes) -> list[bytes]:
    """Return fences of which each node that scans [start, stop) in a hash keyspace most likely has one."""
    if not (has_one_tag(start, stop) or stop == start + b"\0"):
        return all_fences(prefix)
    place, suffixes = hash_token(start) >> _SHIFT, _suffixes()
    return [prefix + suffixes[(place + step) % len(suffixes)] for step in (0, 1, -1)]  # a shard may end in its range


def tag_beside(key: bytes) -> bytes:
    """Return the {tag} of `fence_beside`."""
    return fence_beside(b"", key).removeprefix(b"!fence.")


def fence_beside(prefix: bytes, key: bytes) -> bytes:
    """Return the fence that is most likely in the shard of a key."""
    return prefix + _suffixes()[hash_token(key) >> _SHIFT]
