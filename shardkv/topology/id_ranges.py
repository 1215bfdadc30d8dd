"""Sets of ids as sorted, half-open ranges that do not touch: `[(1, 4), (7, 8)]` is {1, 2, 3, 7}."""

from bisect import bisect_right
from collections.abc import Iterable

IdRanges = list[tuple[int, int]]


def contains(ranges: IdRanges, number: int) -> bool:
    position = bisect_right(ranges, number, key=lambda each: each[0])
    return position > 0 and number < ranges[position - 1][1]


def united(ranges: IdRanges, more: Iterable[tuple[int, int]]) -> IdRanges:
    """Return the union with `more`, which may be unsorted, empty or overlapping ranges."""
    result: IdRanges = []
    for start, stop in sorted([*ranges, *more]):
        if result and start <= result[-1][1]:
            result[-1] = result[-1][0], max(stop, result[-1][1])
        elif start < stop:
            result.append((start, stop))
    return result
