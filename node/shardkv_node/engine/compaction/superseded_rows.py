"""Takes the rows that a saved state supersedes out of the input of a compaction (split_merge/underlay.py)."""

from bisect import bisect_left, bisect_right
from functools import partial
from itertools import compress
from operator import gt

from shardkv.topology.tokens import hash_tokens
from shardkv_node.engine.compaction.job import Superseded
from shardkv_node.engine.rows.columns import Columns, expand_u64
from shardkv_node.engine.rows.merge import take


def without_superseded(rows: Columns, superseded: Superseded) -> Columns:
    keys, count = rows.keys, len(rows)
    tokens = hash_tokens(keys) if isinstance(superseded.starts[0], int) else keys
    limits = map([0, *superseded.versions].__getitem__, map(partial(bisect_right, superseded.starts), tokens))
    stays = [*map(gt, expand_u64(rows.versions, count), limits, strict=True)]
    start, stop = superseded.keys
    low, high = bisect_left(keys, start), count if stop is None else bisect_left(keys, stop)
    return take(rows, [*range(low), *compress(range(low, high), stays[low:high]), *range(high, count)])
