"""`RangeIndex`: finds the ranges that contain a key. Pure.

Every key of a range starts with the common prefix of its two ends. So the ranges are grouped by that prefix, and a
search visits only the groups of the key's own prefixes.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter

from shardkv.transactions.footprint import contains
from shardkv.wire.transactions import Range


def _by_start(span: Range) -> tuple[bytes, bool, bytes | None]:
    return span[0], span[1] is None, span[1]


def _by_stop(span: Range) -> tuple[bool, bytes, bytes]:
    return span[1] is None, span[1] or b"", span[0]


def _prefix_of(span: Range) -> bytes:
    start, stop = span[0], span[1] or b""
    for index, (left, right) in enumerate(zip(start, stop, strict=False)):
        if left != right:
            return start[:index]
    return start[: len(stop)]


class RangeIndex:
    """A set of ranges."""

    def __init__(self) -> None:
        self._groups: dict[int, dict[bytes, tuple[list[Range], list[Range]]]] = {}
        """By the length of a prefix, and by that prefix: its ranges, sorted by start and by stop."""

    def add(self, span: Range) -> None:
        prefix = _prefix_of(span)
        starts, stops = self._groups.setdefault(len(prefix), {}).setdefault(prefix, ([], []))
        insort(starts, span, key=_by_start)
        insort(stops, span, key=_by_stop)

    def remove(self, span: Range) -> None:
        prefix = _prefix_of(span)
        groups = self._groups[len(prefix)]
        starts, stops = groups[prefix]
        del starts[bisect_left(starts, _by_start(span), key=_by_start)]
        del stops[bisect_left(stops, _by_stop(span), key=_by_stop)]
        if not starts:
            del groups[prefix]
        if not groups:
            del self._groups[len(prefix)]

    def containing(self, key: bytes) -> Iterator[Range]:
        """Yield the ranges that contain a key."""
        for length, groups in self._groups.items():
            if (group := groups.get(key[:length])) is None:
                continue
            starts, stops = group
            started = range(bisect_right(starts, key, key=itemgetter(0)))
            unended = range(bisect_left(stops, (False, key + b"\0", b""), key=_by_stop), len(stops))
            spans, places = (starts, started) if len(started) < len(unended) else (stops, unended)
            yield from (spans[at] for at in places if contains(spans[at], key))
