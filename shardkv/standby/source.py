"""`StandbySource`: the marks and changes of one cluster in a location (Y1).

While a standby keeps up, it reads the record of the ends and each new object once, and lists nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from shardkv.backup.background import read_ahead
from shardkv.backup.cluster import Cluster
from shardkv.backup.location.changes_format import (
    Change,
    ChangesHeader,
    Mark,
    Stored,
    decode_header,
    decode_object,
)
from shardkv.backup.location.ends import SeriesEnd, read_ends
from shardkv.backup.location.format import DAMAGED, BackupDamage, MissingObject, number_of
from shardkv.backup.location.repository import Location, open_objects
from shardkv.backup.location.series import SMALL_OBJECT_BYTES, list_numbers
from shardkv.errors import InvalidArgument, StorageError
from shardkv.limits import MIB

KEPT_BYTES_MAX = 64 * MIB
CHUNK_BYTES = MIB // 16
READ_AHEAD_BYTES = 32 * MIB
WALKED_MAX = 16
"""Each object names the one before it. To find more than this, a listing is quicker."""
REACH_OBJECTS = 3000
"""How far ahead a standby lists. That is more than one step applies."""


@dataclass(frozen=True)
class LastMarks:
    """What the record of the ends has of the source."""

    ends: dict[str, SeriesEnd]
    """By keyspace: that of its newest series. It also has deleted keyspaces."""
    newest: Mark
    taken_ms: int
    """That of `newest`."""


def stored_as(name: str) -> Stored:
    if (stored := Stored.parse(name)) is None:
        raise BackupDamage(f"{name!r} is not the name of stored changes.")
    return stored


class StandbySource:
    """`cluster`: the standby. `cluster_id`: the source; by default the only one. All methods raise StorageError."""

    def __init__(self, cluster: Cluster, location: Location, cluster_id: str = "") -> None:
        self.location = location
        self.objects = open_objects(location, cluster.on_progress)
        self.where = self.objects.location
        self.cluster_id = cluster_id
        self._limits = cluster.limits()
        self._headers: dict[str, ChangesHeader] = {}
        self._bodies: dict[str, bytes] = {}
        """The objects that were read in this round, as far as they fit."""
        self._checked: dict[str, Iterable[tuple[str, list[Change]]]] = {}
        """The same after `fetch`, still compressed."""
        self._body_bytes = 0
        self._lasting: set[str] = set()
        self._chains: dict[str, list[Stored]] = {}
        """By series: the newest result of `chain`."""

    def last_marks(self) -> LastMarks:
        """Raises InvalidArgument if the location has no moment of the source."""
        ends = sorted(read_ends(self.objects), key=lambda end: (number_of(end.stored.series), end.last_ms))
        self._lasting = {end.name for end in ends}
        for _ in read_ahead(self._try_header, [end.stored for end in ends if end.name not in self._headers], _share):
            pass
        ends = [end for end in ends if end.name in self._headers]
        clusters = sorted({self.header(end.name).cluster_id for end in ends})
        if len(clusters) == 1:
            self.cluster_id = self.cluster_id or clusters[0]
        own = [end for end in ends if self.header(end.name).cluster_id == self.cluster_id]
        if not own:
            wanted = f"cluster {self.cluster_id}" if self.cluster_id else "a single cluster"
            found = f"the moments of {', '.join(clusters)}, not of {wanted}" if clusters else "no stored moment"
            hint = "Check the location. The source must run `backup follow` into a location of its own."
            raise InvalidArgument(f"{self.where} has {found}.", hint=hint)
        newest = max(own, key=lambda end: end.last_ms)
        by_keyspace = {name: end for end in own for name in self.header(end.name).cursors}
        return LastMarks(by_keyspace, self.mark(newest.name), newest.last_ms)

    def _try_header(self, stored: Stored) -> None:
        with suppress(BackupDamage):  # `prune` deletes series that have ended. Any other keyspace falls behind
            self.header(stored.name)

    def header(self, name: str) -> ChangesHeader:
        if name not in self._headers:
            with self._noting_damage(name):
                self._headers[name] = decode_header(self._chunks(name), name, self.where)[0]
        return self._headers[name]

    def mark(self, name: str) -> Mark:
        if (mark := self.header(name).mark) is None:
            raise BackupDamage(f"{self.where}/{name} has no mark.")
        return mark

    def documents(self, mark: Mark) -> dict[str, bytes] | None:
        """Return the users and caches of a mark. None: an earlier release has stored it."""
        self._lasting.add(mark.documents_in)
        return self.mark(mark.documents_in).documents if mark.documents_in else mark.documents

    def _chunks(self, name: str) -> Iterator[bytes]:
        """The chunk with the header is copied several times, so it should be small."""
        body = self._body(name)
        return (body[at : at + CHUNK_BYTES] for at in range(0, len(body), CHUNK_BYTES))

    def _body(self, name: str) -> bytes:
        if (body := self._bodies.get(name)) is None:
            is_small = stored_as(name).size <= SMALL_OBJECT_BYTES
            body = self.objects.read_whole(name, SMALL_OBJECT_BYTES) if is_small else b"".join(self.objects.read(name))
            if self._body_bytes + len(body) <= KEPT_BYTES_MAX:
                self._bodies[name] = body
                self._body_bytes += len(body)
        return body

    @contextmanager
    def _noting_damage(self, name: str) -> Iterator[None]:
        """The note makes `follow` start over, which gives the standby a new copy."""
        try:
            yield
        except BackupDamage as error:
            self._bodies.pop(name, None)
            if not isinstance(error, MissingObject):
                with suppress(StorageError):
                    self.objects.write(name + DAMAGED, [])
            raise

    def chain(self, last: Stored, first: int) -> list[Stored]:
        """Return the objects from number `first` to this one. Raises BackupDamage for a gap."""
        known = {each.number: each for each in self._chains.get(last.series, ())}
        is_newest = last.number >= max(known, default=0)
        if sum(number not in known for number in range(first, last.number)) > WALKED_MAX:
            known = self._listed(last.series, range(first, last.number))
        chain = [last]
        for number in reversed(range(first, last.number)):
            chain.append(known.get(number) or stored_as(self.header(chain[-1].name).previous))
        if is_newest:
            self._chains[last.series] = chain[::-1]
        return chain[::-1]

    def within_reach(self, last: Stored, first: int) -> Stored:
        """Return this mark, or an earlier one if the chain from number `first` would take too much memory."""
        if last.number - first <= REACH_OBJECTS:
            return last
        listed = self._listed(last.series, range(first + REACH_OBJECTS // 2, first + REACH_OBJECTS))
        return max((each for each in listed.values() if each.taken_ms), default=last)

    def _listed(self, series: str, numbers: range) -> dict[int, Stored]:
        """Leaves out a number that two objects have: a write that had failed may have arrived after all."""
        listed = [each for name, _ in list_numbers(self.objects, {series: numbers}) if (each := Stored.parse(name))]
        counts = Counter(each.number for each in listed)
        return {each.number: each for each in listed if counts[each.number] == 1}

    def fetch(self, objects: Sequence[Stored], previous: str | None) -> None:
        """Check that the objects are intact and continue each other, and keep as many as fit in memory."""
        for stored, (header, frames) in zip(objects, read_ahead(self._decode, objects, _share), strict=True):
            if previous not in (None, header.previous):
                self._chains.pop(stored.series, None)
                raise BackupDamage(f"{self.where}/{stored.name} does not continue {previous}.")
            self._headers[stored.name] = header
            if self._bodies.pop(stored.name, None) is not None:
                self._checked[stored.name] = frames
            previous = stored.name

    def frames(self, objects: Sequence[Stored]) -> Iterator[tuple[Stored, list[Change]]]:
        again = read_ahead(self._decode, [each for each in objects if each.name not in self._checked], _share)
        for stored in objects:
            frames = self._checked.pop(stored.name) if stored.name in self._checked else next(again)[1]
            yield from ((stored, changes) for _, changes in frames)

    def _decode(self, stored: Stored) -> tuple[ChangesHeader, Iterable[tuple[str, list[Change]]]]:
        with self._noting_damage(stored.name):
            return decode_object(self._chunks(stored.name), stored.name, self.where, self._limits)

    def end_round(self, marks: Iterable[str]) -> None:
        """Free what it has read, except the headers of these marks and of the ends."""
        self._headers = {name: self._headers[name] for name in self._headers.keys() & {*marks, *self._lasting}}
        self._bodies = {}
        self._checked = {}
        self._body_bytes = 0


def _share(stored: Stored) -> float:
    return stored.size / READ_AHEAD_BYTES
