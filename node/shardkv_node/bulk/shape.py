"""The shards of a loaded keyspace (B11). Pure."""

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from shardkv.base.sizing import RANGE_SPLIT_BYTES_MIN, range_split_size, split_size
from shardkv.control.state.shard_sizes import splits_early
from shardkv.limits import SHARDS_MAX
from shardkv.topology.documents import ControllerSettings, Partition
from shardkv.topology.tokens import tag_range
from shardkv.wire.spans import separator


def shard_count(
    size: int, settings: ControllerSettings, *, nodes: int, replicas: int, partition: Partition = "hash"
) -> int:
    """Return how many shards of half the split size hold `size` bytes. They can double before they are split.

    Each node gets at least one, unless this is a range keyspace that is too small to be split.
    """
    node_bytes = size * replicas // nodes
    split_bytes = split_size(settings.split_bytes, node_bytes, settings.split_node_parts or 0)
    if partition == "hash" or not splits_early(settings):
        return min(max(nodes, math.ceil(2 * size / max(1, split_bytes))), SHARDS_MAX)
    if size < min(split_bytes, RANGE_SPLIT_BYTES_MIN):
        return 1
    split_bytes = range_split_size(split_bytes, node_bytes, size, has_grown=split_bytes > settings.split_bytes)
    return min(nodes * math.ceil(2 * size / max(1, split_bytes) / nodes), SHARDS_MAX)


def even_bounds(weighted: Sequence[tuple[bytes, float]], shards: int, *, cuts_tags: bool) -> list[bytes]:
    """Return shortest bounds that divide the weight of a sample evenly. With few keys, some are equal or missing.

    Without `cuts_tags`, a `{tag}` that is too large for one shard is split once it is loaded.
    """
    if not cuts_tags:
        weighted = [(tag[0] if (tag := tag_range(key)) else key, weight) for key, weight in weighted]
    keys = sorted({key for key, _ in weighted})
    if len(keys) < 2:
        return []
    lasts = quantiles(weighted, [number / shards for number in range(1, shards)])
    places = (min(bisect_left(keys, last), len(keys) - 2) for last in lasts)
    return [separator(keys[at], keys[at + 1]) for at in places]


def quantiles(weighted: Sequence[tuple[bytes, float]], shares: Sequence[float]) -> list[bytes]:
    """Return the keys below which these shares of the total weight are. Requires: each share is below 1."""
    ordered = sorted(weighted)
    totals = list(accumulate(weight for _, weight in ordered))
    return [ordered[bisect_left(totals, share * totals[-1])][0] for share in shares]
