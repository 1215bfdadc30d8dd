"""Keeps the keys of a memtable sorted, in steps that take no longer than a few milliseconds.

Keys arrive unordered in a young run. When it is full it is closed, and two closed runs of the same size are merged into
one of the next size (by timsort, in C), up to `RUN_KEYS * 2 ** SIZE_MAX` keys. So each key is moved only a few times,
and a scan merges a handful of runs. Each closed run causes at most one merge, the smallest one possible. That is enough
to keep up, and limits the time of a call.

Invariants: every run is sorted; no key is in two runs; closed runs are ordered by age, and their sizes never increase.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from itertools import chain

RUN_KEYS = 4096
"""Number of keys at which a young run is closed, and the maximum for one call of `add`."""
SIZE_MAX = 3
"""Runs of RUN_KEYS * 2 ** SIZE_MAX keys are not merged further: comparing keys far apart in memory takes 0.15 us."""

_SPAN_KEYS_MIN = 4
_INSERT_RATIO = 16
"""Keys are inserted individually if the young run is more than this many times longer than the added keys."""


class KeyRuns:
    """A sorted set of keys. Owned by one thread at a time."""

    __slots__ = ("_closed", "_sizes", "_young")

    def __init__(self) -> None:
        self._closed: list[list[bytes]] = []
        self._sizes: list[int] = []
        self._young: list[bytes] = []

    def __len__(self) -> int:
        return sum(map(len, self._closed)) + len(self._young)

    def add(self, keys: Sequence[bytes]) -> None:
        """Add up to `RUN_KEYS` new keys, in any order. Requires: none of them is here yet."""
        young = self._young
        if len(keys) * _INSERT_RATIO < len(young):
            for key in keys:
                insort(young, key)
        else:
            young += keys
            young.sort()
        if len(young) >= RUN_KEYS:
            self._close(young)

    def _close(self, run: list[bytes]) -> None:
        self._young = []
        closed, sizes = self._closed, self._sizes
        closed.append(run)
        sizes.append(0)
        for younger in range(len(sizes) - 1, 0, -1):
            size = sizes[younger]
            if size == SIZE_MAX:
                return
            if sizes[younger - 1] == size:
                merged = closed[younger - 1] + closed[younger]
                merged.sort()
                closed[younger - 1 : younger + 1] = [merged]
                sizes[younger - 1 : younger + 1] = [size + 1]
                return

    def read(self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int) -> tuple[list[bytes], bytes | None]:
        """Return about `rows` keys of [start, stop), sorted: the first ones, or the last ones if `reverse`.

        Returns also the end of the range that they cover; see `Span`.
        """
        spans, count = [], 0
        for run in (*self._closed, self._young):
            low = bisect_left(run, start)
            high = len(run) if stop is None else bisect_left(run, stop, low)
            if low < high:
                spans.append((run, low, high))
                count += high - low
        if count <= rows:
            keys = list(chain.from_iterable([run[low:high] for run, low, high in spans]))
            if len(spans) > 1:
                keys.sort()
            return keys, None
        share = max(rows // len(spans), _SPAN_KEYS_MIN)
        return _take_last(spans, share) if reverse else _take_first(spans, share)

    def runs(self) -> list[list[bytes]]:
        """Return the runs, which must not be changed."""
        return [*self._closed, self._young]

    def drop_run(self) -> bool:
        """Free one run, which takes a few milliseconds. Returns False if none is left."""
        if self._closed:
            self._closed.pop()
            self._sizes.pop()
        else:
            self._young = []
        return bool(self._closed)


_Span = tuple[list[bytes], int, int]
"""The part [low, high) of a run; never empty."""


def _take_first(spans: list[_Span], share: int) -> tuple[list[bytes], bytes | None]:
    """Return the first keys of all spans, sorted, with at most `share` from each; and the first key after them."""
    edge = min([run[low + share] for run, low, high in spans if low + share < high], default=None)
    keys: list[bytes] = []
    for run, low, high in spans:
        keys += run[low : high if edge is None else bisect_left(run, edge, low, min(low + share, high))]
    if len(spans) > 1:
        keys.sort()
    return keys, edge


def _take_last(spans: list[_Span], share: int) -> tuple[list[bytes], bytes | None]:
    """Return the last keys of all spans, sorted, with at most `share` from each; and the first of their range."""
    edge = max([run[high - share] for run, low, high in spans if high - share > low], default=None)
    keys: list[bytes] = []
    for run, low, high in spans:
        keys += run[low if edge is None else bisect_left(run, edge, max(low, high - share), high) : high]
    if len(spans) > 1:
        keys.sort()
    return keys, edge
