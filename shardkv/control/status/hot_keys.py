"""The result of `cluster hot`: the hottest keys and prefixes in a sample. Pure."""

import re
from collections import Counter
from heapq import nlargest
from itertools import islice

import msgspec

from shardkv.public import public
from shardkv.wire.hot_keys import KeyLoad

DRAWS_MIN = 5
"""A key or prefix that was drawn less often is not listed: among many cold keys, some are drawn by chance."""
PREFIXES_PER_KEY = 12
PREFIX_BYTES_MAX = 256
_SEPARATOR = re.compile(rb"[^0-9A-Za-z\x80-\xff]")

Prefix = tuple[str, bytes]
"""With its keyspace."""


@public("shardkv.admin")
class HotKey(msgspec.Struct, frozen=True):
    """The load of one key, or of all keys with one prefix."""

    key: bytes
    """The whole key, or the prefix."""
    reads_s: float
    """Reads per second. Each key in a batch, and each row that a scan returns or a count finds, counts as one."""
    writes_s: float
    """Writes per second, including those whose condition fails. Each row of a range delete counts as one."""
    bytes_s: float
    """Bytes of keys and values that are read or written, per second."""
    shard: int | None = None
    """The id of the key's shard; None for a prefix."""
    keyspace: str = ""
    """The name of its keyspace."""


@public("shardkv.admin")
class KeyConflicts(msgspec.Struct, frozen=True):
    """The conflicts on one key."""

    key: bytes
    """The whole key."""
    conflicts_s: float
    """Attempts of transactions, and conditional writes, that fail because of this key, per second."""
    shard: int
    """The id of the key's shard."""
    keyspace: str = ""
    """The name of its keyspace."""


@public("shardkv.admin")
class HotKeys(msgspec.Struct, frozen=True):
    """The hottest keys and prefixes of a cluster, keyspace or shard, as far as the caller may read them."""

    keyspace: str
    """The name of the keyspace; empty if all were sampled."""
    seconds: float
    """For how long the nodes have sampled."""
    calls_s: float
    """Reads and writes per second, of all keys that the caller may read."""
    bytes_s: float
    """The bytes per second of these calls."""
    keys_by_calls: list[HotKey]
    """The keys with the most reads and writes, hottest first. Keys that were sampled only a few times are left out."""
    keys_by_bytes: list[HotKey]
    """The keys with the most bytes."""
    prefixes_by_calls: list[HotKey]
    """The prefixes of several keys with the most calls. Each ends with a separator, such as `:` or `/`, or is
    the one that the range of a count or a range delete has."""
    prefixes_by_bytes: list[HotKey]
    """The prefixes with the most bytes."""
    is_restricted: bool = False
    """Whether the caller may read only some keys, so that hotter ones may be missing."""
    silent: dict[str, str] = {}
    """For each node that has missed some or all of the sample: the reason."""
    conflicts_s: float = 0.0
    """Conflicts per second, on all keys that the caller may read."""
    keys_by_conflicts: list[KeyConflicts] = []
    """The keys with the most conflicts."""
    has_all_conflicts: bool = True
    """Always true: every server counts conflicts."""


def rank_loads(keyspace: str, loads: list[KeyLoad], seconds: float, threshold: float, limit: int) -> HotKeys:
    """Return the `limit` hottest of the loads of different keys. `threshold`: the weight that one draw stands for."""
    per_second = 1 / seconds if seconds else 0.0

    def ranked(candidates: list[KeyLoad], *, are_keys: bool) -> tuple[list[HotKey], list[HotKey]]:
        hot = [
            HotKey(
                load.key,
                load.reads * per_second,
                load.writes * per_second,
                load.size * per_second,
                load.shard if are_keys else None,
                load.keyspace,
            )
            for load in sorted(candidates, key=lambda load: (load.keyspace, load.key))
            if load.weight >= DRAWS_MIN * threshold
        ]
        by_calls = nlargest(limit, hot, key=lambda each: each.reads_s + each.writes_s)
        return by_calls, nlargest(limit, (each for each in hot if each.bytes_s), key=lambda each: each.bytes_s)

    return HotKeys(
        keyspace,
        seconds,
        sum(load.reads + load.writes for load in loads) * per_second,
        sum(load.size for load in loads) * per_second,
        *ranked([load for load in loads if not load.is_range], are_keys=True),
        *ranked(_prefix_loads(loads), are_keys=False),
    )


def with_conflicts(found: HotKeys, conflicts: list[KeyLoad], limit: int) -> HotKeys:
    """Add the ranking of the `conflicts` of a `SampleReply`."""
    if not found.seconds:
        return found
    keys = [KeyConflicts(load.key, load.writes / found.seconds, load.shard, load.keyspace) for load in conflicts]
    keys.sort(key=lambda each: (-each.conflicts_s, each.key))
    total = sum(load.writes for load in conflicts) / found.seconds
    return msgspec.structs.replace(found, conflicts_s=total, keys_by_conflicts=keys[:limit])


def _prefix_loads(loads: list[KeyLoad]) -> list[KeyLoad]:
    """Add up the loads by prefix. Of the prefixes that have the same keys, only the longest says something new."""
    sums: dict[Prefix, KeyLoad] = {}
    key_counts = Counter[Prefix]()
    parents: dict[Prefix, Prefix | None] = {}
    for load in loads:
        ends = [each.end() for each in islice(_SEPARATOR.finditer(load.key, 0, PREFIX_BYTES_MAX), PREFIXES_PER_KEY)]
        parent = None
        for end in sorted({*ends, len(load.key)}) if load.is_range else ends:
            prefix = load.keyspace, load.key[:end]
            if prefix not in sums:
                sums[prefix] = KeyLoad(load.key[:end], 0, 0.0, 0.0, 0.0, load.keyspace)
            sums[prefix].add(load)
            key_counts[prefix] += 2 if load.is_range else 1  # a range stands for several
            parents[prefix] = parent
            parent = prefix
    repeated = {parent for prefix, parent in parents.items() if parent and key_counts[parent] == key_counts[prefix]}
    return [load for prefix, load in sums.items() if key_counts[prefix] > 1 and prefix not in repeated]
