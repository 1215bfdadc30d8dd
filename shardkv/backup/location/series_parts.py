"""Lists only the parts of series that `follow` and a standby need. With a moment each second, two weeks of a keyspace
are 1.2 million objects, which take half a gigabyte as a `StoredChanges`.

Invariant: no function here lists the objects of a series before its newest usable backup, beyond one batch.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress

from shardkv.backup.location.changes_format import CHANGES, Stored
from shardkv.backup.location.format import BackupDamage
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Repository, unless_outage
from shardkv.backup.location.series import NUMBER_MAX, StoredChanges, list_numbers
from shardkv.backup.location.series_ends import read_ends
from shardkv.errors import UnsupportedFormat

TAIL_OBJECTS = 200
"""How many of the last objects of each series are listed at once. A page of a listing on S3 has 1,000."""


def series_in(objects: Objects) -> list[str]:
    """Return the names of all series. Some may have no object."""
    names = (folder.removeprefix(f"{CHANGES}/") for folder in objects.folders(CHANGES))
    return [name for name in names if Stored.parse(Stored(name, 1).name)]


def last_changes(objects: Objects) -> StoredChanges:
    """List the last objects of every series. Raises StorageError."""
    last: dict[str, int] = {}
    with unless_outage():  # the result has the error
        last = {end.stored.series: end.stored.number for end in read_ends(objects)}
    names = series_in(objects)
    last = {series: last.get(series) or _near_end(objects, series) for series in names}
    changes = StoredChanges(objects, {series: _tail(number, NUMBER_MAX) for series, number in last.items()})
    if lost := [series for series in names if last[series] > TAIL_OBJECTS and series not in changes.series]:
        last |= {series: _near_end(objects, series) for series in lost}
        changes = StoredChanges(objects, {series: _tail(number, NUMBER_MAX) for series, number in last.items()})
    return changes


def changes_up_to(objects: Objects, lasts: Iterable[Stored]) -> StoredChanges:
    """List these objects of different series, and the last ones before them. Raises StorageError."""
    return StoredChanges(objects, {last.series: _around(last) for last in lasts})


def changes_to_restore(objects: Objects, repository: Repository, points: Collection[Stored]) -> StoredChanges:
    """List the objects that restore these points of different series from their newest backups. Raises StorageError."""
    tails, numbers = changes_up_to(objects, points), {}
    for point in points:
        with suppress(BackupDamage, UnsupportedFormat):
            if first := tails.first_to_restore(repository, point):
                numbers[point.series] = range(first, _around(point).stop)
    return StoredChanges(objects, numbers)


def _tail(number: int, stop: int) -> range:
    return range(max(0, number - TAIL_OBJECTS), stop)


def _around(last: Stored) -> range:
    """The next object shows which one counts, if two have the same number."""
    return _tail(last.number, last.number + 2)


def _near_end(objects: Objects, series: str) -> int:
    """Return a number at most TAIL_OBJECTS below the last one of a series, and not above it, by a binary search."""

    def reaches(number: int) -> bool:
        return any(Stored.parse(name) for name, _ in list_numbers(objects, {series: range(number, NUMBER_MAX)}))

    low, high = 0, TAIL_OBJECTS
    while reaches(high):
        low, high = high, 16 * high
    while high - low > TAIL_OBJECTS:
        middle = (low + high) // 2
        low, high = (middle, high) if reaches(middle) else (low, middle)
    return low
