"""Finds the restore points that have arrived in a location that gets its objects late, and in any order (Y15).

All functions raise StorageError.
"""

from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.series import list_numbers

WINDOW_OBJECTS = 1000
"""One page of a listing on S3."""


def last_arrived(objects: Objects, missing: Stored) -> Stored | None:
    """Return the newest restore point before a missing one. Earlier objects may be missing too."""
    stop, size = missing.number, WINDOW_OBJECTS // 10
    while stop > 0:
        start = max(0, stop - size)
        if points := [each for each in _listed(objects, missing.series, range(start, stop)) if each.taken_ms]:
            return points[-1]
        stop, size = start, min(10 * size, 20 * WINDOW_OBJECTS)
    return None


def last_whole(objects: Objects, start: Stored, last: Stored) -> Stored | None:
    """Return the newest point up to `last` that follows `start` without a gap. None: `prune` has deleted `start`."""
    stop = min(last.number + 1, start.number + WINDOW_OBJECTS)
    listed = _listed(objects, start.series, range(start.number, stop))
    return _before_gap(listed) if start in listed else None


def before_gap(objects: Objects, last: Stored) -> Stored | None:
    """Return the newest point before the first of the recent gaps up to `last`. None: there is no such gap or point."""
    numbers = range(max(0, last.number - WINDOW_OBJECTS), last.number + 1)
    found = _before_gap(_listed(objects, last.series, numbers))
    return found if found is not None and found.number < last.number else None


def _listed(objects: Objects, series: str, numbers: range) -> list[Stored]:
    return sorted(each for name, _ in list_numbers(objects, {series: numbers}) if (each := Stored.parse(name)))


def _before_gap(listed: list[Stored]) -> Stored | None:
    found = None
    for before, stored in zip(listed[:1] + listed, listed, strict=False):
        if stored.number > before.number + 1:
            break
        found = stored if stored.taken_ms else found
    return found
