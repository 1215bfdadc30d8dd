"""Whether a split would divide the load of a shard, and where, judged by a sample of its calls. Pure.

A bound only counts if it divides both the older and the newer half of the sample. The median of ascending keys divides
the past, but all further calls would go to one side of it.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise, starmap
from typing import Any, NamedTuple

from shardkv.topology.documents import TopologyBound
from shardkv.wire.spans import separator

ONE_KEY = "key"
"""Most calls are for one key, tag or log, or for one short range."""
MOVING_KEYS = "ascending"
"""The requested keys keep rising, or falling."""
WIDE_CALLS = "wide"
"""Most calls would cross any bound, as those of a table with indexes do."""
PASSING = "passing"
"""No split helps, but the load may end by itself: it has just begun, or it is a long scan."""

SAMPLES_MIN = 40
"""Tokens needed in each half. With fewer, an even load would too often look uneven."""
SIDE_SHARE_MIN = 0.2
"""Share of the load that the quieter side must get for a split to help."""
SIDE_SHARE_LEEWAY = 0.08
"""By how much a bound may be less even than the best one, if fewer calls cross it."""


class SampledCall(NamedTuple):
    """A few tokens of one call. Their number is its weight."""

    tokens: Sequence[Any]
    stored: Sequence[Any]
    """The tokens of keys that the call has found or written."""
    is_whole: bool = False
    """Whether it costs as much on each side of a bound that it crosses, as a transaction or a short scan does."""
    is_scan: bool = False


class LoadSplit(NamedTuple):
    """The verdict on a shard. Both fields are empty if the sample shows neither."""

    middle: TopologyBound | None = None
    """The first token of the upper half."""
    obstacle: str = ""
    """Why no split helps."""


class _Spans:
    """Counts the spans of tokens on each side of a bound."""

    def __init__(self, spans: list[tuple[Any, Any]]) -> None:
        self.spans = spans
        self._lows, self._highs = sorted(low for low, _ in spans), sorted(high for _, high in spans)

    def quieter_share(self, bound: Any) -> float:
        count = len(self.spans)
        return min(bisect_left(self._highs, bound), count - bisect_left(self._lows, bound)) / count

    def crossing(self, bound: Any) -> int:
        return bisect_left(self._lows, bound) - bisect_left(self._highs, bound)


def find_load_split(older: Sequence[SampledCall], newer: Sequence[SampledCall]) -> LoadSplit:
    """Judge a shard by its calls in two consecutive periods.

    A bound is the shortest one between two stored keys. So it shows no more of a key than it must, and is never in
    the end of a log, which has no keys (T52).
    """
    before, after, calls = _load_of(older), _load_of(newer), [*older, *newer]
    if min(len(before.spans), len(after.spans)) < SAMPLES_MIN:
        return LoadSplit()

    def share_at(bound: TopologyBound) -> float:
        return min(before.quieter_share(bound), after.quieter_share(bound))

    if max(map(share_at, {token for call in calls for token in call.tokens})) < SIDE_SHARE_MIN:
        return LoadSplit(obstacle=_obstacle(newer, after))
    stored = sorted({token for call in calls for token in call.stored})
    shares = {bound: share_at(bound) for bound in starmap(_between, pairwise(stored))}
    share_min = max(SIDE_SHARE_MIN, max(shares.values(), default=0) - SIDE_SHARE_LEEWAY)
    bounds = {bound: share for bound, share in shares.items() if share >= share_min}
    spans = _Spans([(min(call.tokens), max(call.tokens)) for call in calls])

    def rank(bound: TopologyBound) -> tuple[int, int, float]:
        # A short bound lies between prefixes, such as two users. Calls that were not sampled rarely cross it.
        return spans.crossing(bound), len(bound) if isinstance(bound, bytes) else 0, -bounds[bound]

    return LoadSplit(middle=min(bounds, key=rank, default=None))


def _load_of(calls: Sequence[SampledCall]) -> _Spans:
    """Return a span for each token: the token itself, or all of a call that is whole."""
    spans: list[tuple[Any, Any]] = []
    for tokens, _, is_whole, _ in calls:
        spans += [(min(tokens), max(tokens))] * len(tokens) if is_whole else zip(tokens, tokens, strict=True)
    return _Spans(spans)


def _between(below: Any, above: Any) -> TopologyBound:
    return separator(below, above) if isinstance(above, bytes) else int(above)


def _obstacle(calls: Sequence[SampledCall], load: _Spans) -> str:
    # A token with less than half of the load leaves a quarter or more on one of its sides.
    [(_, count)] = Counter(load.spans).most_common(1)
    if 2 * count >= len(load.spans):
        return ONE_KEY
    if 2 * max(load.crossing(high) for _, high in load.spans) >= len(load.spans):
        return WIDE_CALLS
    scanned = sum(len(call.tokens) for call in calls if call.is_scan)
    return PASSING if 2 * scanned > len(load.spans) else MOVING_KEYS
