"""Whether a split would divide the requests of a shard, judged by a sample of their tokens. Pure.

A token only counts if it divides both the older and the newer half of the sample. The median of ascending keys divides
the past, but all further requests would go to one side of it.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from shardkv.topology.documents import TopologyBound

ONE_KEY = "key"
"""Most requests are for one token: one key, or in a hash keyspace the keys of one tag."""
MOVING_KEYS = "ascending"
"""The requested keys keep rising, or falling."""

SAMPLES_MIN = 40
"""Tokens needed in each half. With fewer, an even load would too often look uneven."""
SIDE_SHARE_MIN = 0.2
"""Share of the requests that the quieter side must get for a split to help."""


class LoadSplit(NamedTuple):
    """The verdict on a shard. Without enough samples, both fields are empty."""

    middle: TopologyBound | None = None
    """The first token of the upper half."""
    obstacle: str = ""
    """Why no split helps."""


def find_load_split(older: Sequence[Any], newer: Sequence[Any]) -> LoadSplit:
    """Judge a shard by the tokens of its requests in two consecutive periods."""
    if min(len(older), len(newer)) < SAMPLES_MIN:
        return LoadSplit()
    periods = [sorted(older), sorted(newer)]

    def quieter_share(token: Any) -> float:
        below = [bisect_left(tokens, token) / len(tokens) for tokens in periods]
        return min(min(share, 1 - share) for share in below)

    best = max(periods[0], key=quieter_share)
    if quieter_share(best) >= SIDE_SHARE_MIN:
        return LoadSplit(middle=best)
    # A token with less than half of the requests leaves a quarter or more on one of its sides.
    [(_, count)] = Counter(newer).most_common(1)
    return LoadSplit(obstacle=ONE_KEY if 2 * count >= len(newer) else MOVING_KEYS)
