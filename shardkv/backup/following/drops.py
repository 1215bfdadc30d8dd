"""Joins the drops of single shards, which a watch reports, into the drops of a restore point (F14). Pure.

A drop takes no version, so versions cannot tell whether it came before a barrier. The ids of shards can: it replaces
each shard by a child with a higher one.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from shardkv.backup.location.changes_format import ShardDrop, StoredDrop, Versions
from shardkv.errors import ShardUnavailable
from shardkv.topology.documents import KeyRange, Partition


def drops_up_to(point_versions: Versions, parts: Iterable[ShardDrop]) -> dict[KeyRange, list[ShardDrop]]:
    """Return by range the parts that came before a barrier. Raises ShardUnavailable if that is unknown for one."""
    by_range = defaultdict[KeyRange, list[ShardDrop]](list)
    for part in parts:
        shard = point_versions.shard_at(part.low)
        if shard >= part.child:
            by_range[part.start, part.stop].append(part)
        elif shard > part.parent:  # it was replaced again before it had a history of its own
            raise ShardUnavailable(f"Shard {shard} was being replaced during the write barrier.")
    return by_range


def joined(partition: Partition, parts: list[ShardDrop]) -> StoredDrop:
    """Return the drop that consists of these parts of one range. If a token has several, the last one counts."""
    starts: list[Any] = [0 if partition == "hash" else b""]
    states = [(0, 0)]
    for part in sorted(parts, key=lambda each: each.child):
        first = bisect_left(starts, part.low)
        if part.high is None:
            starts[first:], states[first:] = [part.low], [(part.version, part.child)]
        else:
            stop = bisect_right(starts, part.high)
            states[first:stop] = [(part.version, part.child), states[stop - 1]]
            starts[first:stop] = [part.low, part.high]
    versions = Versions(partition, starts, [version for version, _ in states], [child for _, child in states])
    return StoredDrop(parts[0].start, parts[0].stop, versions, min(part.first for part in parts))
