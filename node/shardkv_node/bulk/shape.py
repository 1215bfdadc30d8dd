"""The shards of a loaded keyspace (B11). Pure."""

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from shardkv.limits import SHARDS_MAX
from shardkv.sizing import split_size
from shardkv.topology.documents import ControllerSettings


def shard_count(size: int, settings: ControllerSettings, *, nodes: int, replicas: int) -> int:
    """Return how many shards of half the split size hold `size` bytes. They can double before they are split."""
    split_bytes = split_size(settings.split_bytes, size * replicas // nodes, settings.split_node_parts or 0)
    return min(math.ceil(2 * size / max(1, split_bytes)), SHARDS_MAX)


def quantiles(weighted: Sequence[tuple[bytes, float]], shares: Sequence[float]) -> list[bytes]:
    """Return the keys below which these shares of the total weight are. Requires: each share is below 1."""
    ordered = sorted(weighted)
    totals = list(accumulate(weight for _, weight in ordered))
    return [ordered[bisect_left(totals, share * totals[-1])][0] for share in shares]
