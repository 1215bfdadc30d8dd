"""`SpanSet`: a union of key ranges, in which a lookup is a bisection."""

from bisect import bisect_left, bisect_right

from shardkv.wire.spans import Span

_Bound = tuple[bool, bytes]
"""Whether it is the end of all keys, and otherwise a key."""


class SpanSet:
    def __init__(self) -> None:
        self._bounds: list[_Bound] = []
        """Starts and stops, in turn."""

    def __len__(self) -> int:
        return len(self._bounds) // 2

    def covers(self, span: Span) -> bool:
        start, stop = _bounds_of(span)
        at = bisect_right(self._bounds, start)
        return bool(at & 1) and stop <= self._bounds[at]

    def add(self, span: Span) -> None:
        self._set(span, parity=0)

    def remove(self, span: Span) -> None:
        self._set(span, parity=1)

    def _set(self, span: Span, parity: int) -> None:
        start, stop = _bounds_of(span)
        low, high = bisect_left(self._bounds, start), bisect_right(self._bounds, stop)
        self._bounds[low:high] = [bound for bound, at in ((start, low), (stop, high)) if at & 1 == parity]


def _bounds_of(span: Span) -> tuple[_Bound, _Bound]:
    return (False, span[0]), (span[1] is None, span[1] or b"")
