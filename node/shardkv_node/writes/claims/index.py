"""`ClaimIndex`: claims in the order of their places, which can be searched by key and range. Pure.

A *line* is a list of claims in that order. A search only finds candidates, and `Claim.clash` decides.
Invariant: while a claim is in an index, its place and its keys do not change.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from operator import attrgetter, itemgetter

from shardkv.transactions.footprint import contains
from shardkv.wire.transactions import Range
lazy from shardkv_node.writes.claims.queue import Claim

UNINDEXED_MAX = 24
"""Up to this many claims, comparing their sets of keys costs less than filing each key."""

Place = tuple[int, ...]
"""A position in a line. There is always another one between two places."""
type Line = list[Claim]

place_of = attrgetter("place")


def place_at(line: Line, at: int) -> Place:
    """Return a place for a claim that is inserted at this index."""
    if at == len(line):
        return (line[-1].place[0] + 1,) if line else (0,)
    before, after = line[at - 1].place if at else (), line[at].place
    if after[: len(before)] == before:
        return (*before, after[len(before)] - 1)
    kept = 1 + next(depth for depth, number in enumerate(before) if number != after[depth])
    return (*before[:kept], before[kept] + 1 if kept < len(before) else 0)


def count_before(line: Line, claim: Claim) -> int:
    """Return how many claims of a line have an earlier place."""
    return bisect_left(line, claim.place, key=place_of)


def discard(line: Line, claim: Claim) -> bool:
    """Remove a claim from a line, and return whether it was there."""
    at = bisect_left(line, claim.place, key=place_of)
    if is_there := at < len(line) and line[at] is claim:
        del line[at]
    return is_there


class ClaimIndex:
    """A set of claims with different places."""

    __slots__ = ("_filed", "line")

    def __init__(self) -> None:
        self.line: Line = []
        self._filed: tuple[_Lines, _Lines] | None = None
        """The claims by their own keys, and by those that they lock elsewhere. None while there are few."""

    def add(self, claim: Claim) -> None:
        insort(self.line, claim, key=place_of)
        if self._filed is not None:
            self._file(claim)
        elif len(self.line) > UNINDEXED_MAX:
            self._filed = _Lines(), _Lines()
            for each in self.line:
                self._file(each)

    def _file(self, claim: Claim) -> None:
        assert self._filed is not None
        self._filed[0].add(claim, claim)
        if claim.elsewhere:
            self._filed[1].add(claim, claim.elsewhere)

    def discard(self, claim: Claim) -> None:
        if not discard(self.line, claim) or self._filed is None:
            return
        self._filed[0].remove(claim, claim)
        if claim.elsewhere:
            self._filed[1].remove(claim, claim.elsewhere)
        if len(self.line) <= UNINDEXED_MAX // 4:
            self._filed = None

    def against(self, claim: Claim) -> Iterable[Claim]:
        """Return the claims that may clash with a claim, some of them repeatedly. The newest of a key come first."""
        if self._filed is not None:
            return chain.from_iterable(map(reversed, self._lines_against(claim)))
        if claim.ranges or not self.line:
            return self.line[::-1]
        shared, exclusive = claim.shared, claim.exclusive
        return [
            other
            for other in reversed(self.line)
            if not shared.isdisjoint(other.exclusive)
            or not exclusive.isdisjoint(other.exclusive)
            or not exclusive.isdisjoint(other.shared)
            or (other.ranges and exclusive)
        ]

    def ahead_of(self, claim: Claim) -> Iterator[Claim]:
        """Yield the claims of `against` that have earlier places. The nearest tend to come first."""
        walk = _backward_from(self.line, claim)
        if self._filed is None:
            yield from walk
            return
        # Either search is complete, so the shorter one ends both. A range may cover thousands of lines behind it.
        lines = (chain(_backward_from(line, claim), [None]) for line in self._lines_against(claim))
        for neighbor, found in zip(walk, chain.from_iterable(lines), strict=False):
            yield neighbor
            if found is not None:
                yield found

    def second_against(self, write: Claim) -> Claim | None:
        """Return the second of the claims that clash with a plain write."""
        if self._filed is None:
            return next(islice(filter(write.clash, self.line), 1, None), None)
        walk, walked, heads = iter(self.line), 0, set["Claim"]()
        for line in self._lines_against(write):  # two searches, as in `ahead_of`
            heads.update(line[:2])
            if (other := next(walk, None)) is None or (walked := walked + bool(write.clash(other))) == 2:
                return other
        return sorted(heads, key=place_of)[1] if len(heads) > 1 else None

    def adding_with(self, lock: Claim) -> list[Claim]:
        """Return claims that add to the same keys as a lock: at least one for each such key."""
        if self._filed is None:
            return [other for other in self.line if not lock.added.isdisjoint(other.added)]
        adders = self._filed[0].adders
        return [adders[key][0] for key in lock.added if key in adders]

    def _lines_against(self, claim: Claim) -> Iterator[Line]:
        assert self._filed is not None
        yield from self._filed[0].against(claim)
        if claim.elsewhere:
            yield from self._filed[1].against(claim.elsewhere)


def _backward_from(line: Line, claim: Claim) -> Iterator[Claim]:
    return map(line.__getitem__, reversed(range(count_before(line, claim))))


class _Lines:
    """A line for each key and range, and for each way to use it. `keys`: the claim itself, or its `elsewhere`."""

    def __init__(self) -> None:
        self._readers: dict[bytes, Line] = {}
        self._writers: dict[bytes, Line] = {}
        self.adders: dict[bytes, Line] = {}
        self._scanners: dict[Range, Line] = {}
        self._ranges = RangeIndex()
        self._written: list[bytes] | None = None
        """The keys of the writers and of the adders, sorted. None until a range is searched."""

    def add(self, claim: Claim, keys: Claim) -> None:
        _enter(self._readers, keys.shared - keys.exclusive, claim)
        new = _enter(self._writers, keys.exclusive - keys.added, claim) + _enter(self.adders, keys.added, claim)
        if self._written is not None:
            for key in new:
                insort(self._written, key)
        for span in _enter(self._scanners, {*keys.ranges}, claim) if keys.ranges else ():
            self._ranges.add(span)

    def remove(self, claim: Claim, keys: Claim) -> None:
        _leave(self._readers, keys.shared - keys.exclusive, claim)
        unused = _leave(self._writers, keys.exclusive - keys.added, claim) + _leave(self.adders, keys.added, claim)
        if self._written is not None:
            for key in unused:
                del self._written[bisect_right(self._written, key) - 1]
        for span in _leave(self._scanners, {*keys.ranges}, claim) if keys.ranges else ():
            self._ranges.remove(span)

    def against(self, keys: Claim) -> Iterator[Line]:
        """Yield the lines whose use of a key excludes that of `keys`."""
        covered = keys.exclusive | keys.shared
        uses = (self._writers, covered), (self.adders, covered - keys.added), (self._readers, keys.exclusive)
        for lines, wanted in uses:
            if lines:
                yield from map(lines.__getitem__, sorted(filter(lines.__contains__, wanted)))
        if len(self._scanners) < len(keys.exclusive):
            yield from (line for span, line in self._scanners.items() if keys.exclusive_key_in(*span))
        else:
            for key in sorted(keys.exclusive):
                yield from map(self._scanners.__getitem__, self._ranges.containing(key))
        for span in keys.ranges:
            yield from self._written_in(*span)

    def _written_in(self, start: bytes, stop: bytes | None) -> Iterator[Line]:
        if self._written is None:
            self._written = sorted([*self._writers, *self.adders])
        written = self._written
        for at in range(bisect_left(written, start), len(written) if stop is None else bisect_left(written, stop)):
            yield from filter(None, (self._writers.get(written[at]), self.adders.get(written[at])))


def _enter[Name: (bytes, Range)](lines: dict[Name, Line], names: Iterable[Name], claim: Claim) -> list[Name]:
    """Add a claim to these lines, and return the names of those that are new."""
    new = []
    for name in names:
        if name in lines:
            insort(lines[name], claim, key=place_of)
        else:
            lines[name] = [claim]
            new.append(name)
    return new


def _leave[Name: (bytes, Range)](lines: dict[Name, Line], names: Iterable[Name], claim: Claim) -> list[Name]:
    """Remove a claim from these lines, and return the names of those that end."""
    ended = []
    for name in names:
        if len(lines[name]) > 1:
            discard(lines[name], claim)
        else:
            last = lines.pop(name)[0]
            assert last is claim, "the keys of an indexed claim have changed"
            ended.append(name)
    return ended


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
    """A set of ranges, which finds those that contain a key.

    Every key of a range starts with the common prefix of its two ends. So the ranges are grouped by that prefix, and a
    search visits only the groups of the key's own prefixes.
    """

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
