"""Where the stored changes end. A gap shows that objects are lost, but only these records show it for the last ones.

    ends/all        "shardkv-ends 2 " sha256 "\\n" body      body: a `SeriesEnd` per series, as JSON; sha256: its hash
    ends/n<number>  with `follow --rotate-ends`: the same. The highest number counts, and ends/all has format 3
    ends/<backup>   only in format 1: a line with the name of the last object whose restore point has this backup

`follow` rewrites the first at each moment. That is all it stores for a keyspace without writes.

A bucket with versions keeps each rewrite, and MinIO then rewrites all of them. So a numbered record is retired after
REWRITES_MAX. A record of format 3 has an empty list, and means: look for the highest number.

Invariant: a record is written after the objects that it names, and `prune` keeps each of them or a later one for as
long as it keeps the backup of its restore point.
"""

import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from weakref import WeakKeyDictionary

import msgspec

from shardkv.backup.location.changes_format import ENDS, HEADER_BYTES_MAX, Stored
from shardkv.backup.location.format import ID, BackupDamage, MissingObject
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Repository, unless_outage
from shardkv.backup.times import format_time
from shardkv.errors import UnsupportedFormat

FORMAT, FORMAT_MOVED = 2, 3
REWRITES_MAX = 100
READ_ATTEMPTS = 3
ALL_ENDS = f"{ENDS}/all"
_FIRST_LINE = re.compile(rb"shardkv-ends ([1-9][0-9]{0,5}) ([0-9a-f]{64})\n")
_NUMBERED = re.compile(rf"{ENDS}/n([0-9]{{12}})")
_FORMAT_1_NAME = re.compile(rf"{ENDS}/{ID}(?:\.part)?")


class SeriesEnd(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last restore point of a series."""

    name: str
    """The name of the object that has it."""
    backup: str
    """The backup that the restore point names."""
    quiet_ms: int = 0
    """The keyspace was still unchanged at this time."""
    source_ms: int | None = None
    """The `source_ms` of a restore point, for the last barrier. 0.8.0 stores neither this nor the next fields."""
    age_ms: int | None = 0
    """How old the data of that barrier was when this record was written, by a monotonic clock. None: unknown."""
    cluster_id: str = ""
    role_changes: int = 0
    """`cluster_id` and `role_changes` repeat the object, so a reader of only the role can tell when to fetch it."""
    is_undone: bool = False
    """The cluster has lost changes of this series without an accepted loss (F18)."""

    def __post_init__(self) -> None:
        if Stored.parse(self.name) is None:
            raise ValueError(f"{self.name!r} is not the name of stored changes")

    @property
    def stored(self) -> Stored:
        stored = Stored.parse(self.name)
        assert stored is not None
        return stored

    @property
    def last_ms(self) -> int:
        return max(self.stored.taken_ms, self.quiet_ms)

    @property
    def data_ms(self) -> int:
        """The time of the data. 0: it is that of a standby without a complete copy."""
        return self.last_ms if self.source_ms is None else self.source_ms

    def aged(self, data_at: float | None, now: float) -> SeriesEnd:
        """Return it with its `age_ms`. `data_at`: when its data was current; None: unknown."""
        return msgspec.structs.replace(self, age_ms=None if data_at is None else round(1000 * (now - data_at)))


_numbered_record: WeakKeyDictionary[Objects, str] = WeakKeyDictionary()
"""The one that was last read in a location. It saves a listing for each read."""


class EndsWriter:
    """Requires: the lock of `follow`, and `read_ends` was called. Its methods raise StorageError."""

    def __init__(self, objects: Objects, *, rotates: bool) -> None:
        self._objects = objects
        self._rotates = rotates
        self._name, self._rewrites = "", 0

    def write(self, ends: Iterable[SeriesEnd]) -> None:
        if self._name and not (self._rotates and self._rewrites >= REWRITES_MAX):
            write_ends(self._objects, ends, self._name)
            self._rewrites += 1
            return
        objects, earlier = self._objects, [self._name] * bool(self._name)
        if not earlier and (self._rotates or objects in _numbered_record):
            earlier = _numbered_records(objects)
        number = int(earlier[-1].rpartition("/n")[2]) + 1 if earlier else 1
        name = f"{ENDS}/n{number:012d}" if self._rotates else ALL_ENDS
        write_ends(objects, ends, name)
        # A kill may have left two that are not retired.
        for retired in [*earlier[-2:], *([ALL_ENDS] if self._rotates and not self._name else [])]:
            write_ends(objects, [], retired, FORMAT_MOVED)  # the keys may not be allowed to delete it
        with unless_outage():
            objects.delete(earlier)
        self._name, self._rewrites = name, 1


def write_ends(objects: Objects, ends: Iterable[SeriesEnd], name: str = ALL_ENDS, format: int = FORMAT) -> None:
    body = msgspec.json.encode([*ends]) + b"\n"
    objects.write(name, [f"shardkv-ends {format} {hashlib.sha256(body).hexdigest()}\n".encode() + body])


def _numbered_records(objects: Objects) -> list[str]:
    return sorted(filter(_NUMBERED.fullmatch, objects.sizes(ENDS)))


def read_ends(objects: Objects) -> list[SeriesEnd]:
    """Raises StorageError."""
    with suppress(MissingObject):
        if (name := _numbered_record.get(objects)) and (ends := _read_record(objects, name)) is not None:
            return ends
    for _ in range(READ_ATTEMPTS):  # `follow` may retire a record just now
        try:
            if (ends := _read_record(objects, ALL_ENDS)) is not None:
                _numbered_record.pop(objects, None)
                return ends
        except MissingObject:
            return []
        for name in _numbered_records(objects)[-1:]:
            _numbered_record[objects] = name
            with suppress(MissingObject):
                if (ends := _read_record(objects, name)) is not None:
                    return ends
    raise BackupDamage(f"{objects.location}/{ALL_ENDS} names a numbered record, but the current one is missing.")


def _read_record(objects: Objects, name: str) -> list[SeriesEnd] | None:
    """None: it has moved."""
    where, data = f"{objects.location}/{name}", objects.read_whole(name, HEADER_BYTES_MAX)
    first = _FIRST_LINE.match(data)
    if first is not None and int(first[1]) > FORMAT_MOVED:
        raise UnsupportedFormat(
            f"{where} has format {int(first[1])}, but this version reads only up to {FORMAT_MOVED}.",
            hint="Upgrade shardkv.",
        )
    if first is None or hashlib.sha256(data[first.end() :]).hexdigest().encode() != first[2]:
        raise BackupDamage(f"{where} is damaged: it does not match its checksum.")
    if int(first[1]) == FORMAT_MOVED:
        return None
    try:
        return msgspec.json.decode(data[first.end() :], type=list[SeriesEnd])
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise BackupDamage(f"{where} is invalid: {error}.") from None


def read_format_1_ends(objects: Objects, problems: list[str]) -> list[SeriesEnd]:
    """Adds to `problems` which records are damaged."""
    ends = []
    for name in sorted(objects.sizes(ENDS)):
        if (found := _FORMAT_1_NAME.fullmatch(name)) and name.endswith(found["id"]):
            try:
                with suppress(MissingObject):  # `prune` is running
                    ends.append(SeriesEnd(next(objects.read(name), b"").decode("latin-1").strip(), found["id"]))
            except ValueError:
                problems.append(f"{objects.location}/{name} is damaged.")
    return ends


def lost_ends(
    ends: Iterable[SeriesEnd], series: Mapping[str, Sequence[Stored]], repository: Repository
) -> dict[str, str]:
    """Return a message for each series that lacks its last objects.

    Requires: the arguments were read in this order, so that neither `follow` nor `prune` looks like a loss.
    """
    lost = {}
    for end in ends:
        last = end.stored
        is_there = any(stored.number >= last.number for stored in series.get(last.series, ())[-1:])
        if end.backup in repository.finished and not is_there:
            name = f"{repository.location}/{end.name}"
            until = format_time(end.last_ms)
            lost[last.series] = f"The last changes, up to {until}, are missing: {name} and perhaps earlier ones."
    return lost


def obsolete_ends(objects: Objects, kept: Collection[str]) -> list[str]:
    """Return the records that say nothing about these backups."""
    names = objects.sizes(ENDS)
    obsolete = [name for name in names if (found := _FORMAT_1_NAME.fullmatch(name)) and found["id"] not in kept]
    if ALL_ENDS in names:
        with unless_outage():
            try:
                _read_record(objects, ALL_ENDS)
            except BackupDamage:
                obsolete.append(ALL_ENDS)
    return sorted(obsolete)
