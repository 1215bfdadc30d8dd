"""`StandbySource`: the restore points and changes of one cluster in a location (Y1).

While a standby keeps up, it reads the record of the ends and each new object once, and lists nothing.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.backup.background import read_ahead
from shardkv.backup.cluster import Cluster
from shardkv.backup.location.changes_format import (
    Change,
    ChangesHeader,
    RecordedRole,
    RestorePoint,
    Stored,
    decode_header,
    decode_object,
)
from shardkv.backup.location.format import DAMAGED, BackupDamage, MissingObject, number_of
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Location, open_objects
from shardkv.backup.location.series import SMALL_OBJECT_BYTES, list_numbers
from shardkv.backup.location.series_ends import SeriesEnd, read_ends
from shardkv.errors import InvalidArgument, StorageError
from shardkv.limits import MIB
from shardkv.standby.late_objects import last_arrived
from shardkv.standby.replication_lag import ReplicationLag
from shardkv.topology.start_history import KnownStarts, kinship

KEPT_BYTES_MAX = 64 * MIB
CHUNK_BYTES = MIB // 16
READ_AHEAD_BYTES = 32 * MIB
LATE_POLL_SHARE, LATE_POLL_MIN_S = 0.1, 0.5
"""A missing object is looked for again after this share of the time for which it has been missing."""
WALKED_MAX = 16
"""Each object names the one before it. To find more than this, a listing is quicker."""
REACH_OBJECTS = 3000
"""How far ahead a standby lists. That is more than one step applies."""


@dataclass(frozen=True)
class LastPoints:
    """What the record of the ends has of the source."""

    ends: dict[str, SeriesEnd]
    """By keyspace: that of its newest series. It also has deleted keyspaces."""
    newest_end: SeriesEnd
    newest: RestorePoint
    """The restore point with the latest list of keyspaces, users and role."""
    taken_ms: int
    """The time of the latest data. 0: the source is a standby without a complete copy."""
    late: dict[str, int]
    """By keyspace: the time of a later moment, which has not arrived."""
    starts: KnownStarts | None = None
    """The node starts of the newest restore point."""
    undone: frozenset[str] = frozenset()
    """The series whose changes the source has lost (F18). `ends` has none of them."""

    @property
    def role(self) -> RecordedRole:
        return self.newest.role or RecordedRole()

    @property
    def stands_s(self) -> float:
        """A `follow` that runs stores its next moment within this time."""
        return (self.newest_end.stored.until_ms - self.newest_end.stored.taken_ms) / 1000


class _LateEnd(NamedTuple):
    """An end whose object was missing or damaged."""

    arrived: SeriesEnd | None
    since: float
    checked_at: float
    damage: str


def stored_as(name: str) -> Stored:
    if (stored := Stored.parse(name)) is None:
        raise BackupDamage(f"{name!r} is not the name of stored changes.")
    return stored


def stored_clusters(objects: Objects) -> set[str]:
    """Return the clusters that have moments in a location. Raises StorageError."""
    found = set()
    for end in read_ends(objects):
        with suppress(BackupDamage):  # the ends of 0.8.0 do not name their cluster
            found.add(end.cluster_id or _cluster_of(objects, end.stored))
    return found


def _cluster_of(objects: Objects, last: Stored) -> str:
    """In a location that lags, the last object of a series may never be there. An earlier one will do."""
    with suppress(MissingObject):
        return decode_header(iter(objects.read(last.name)), last.name, objects.location)[0].cluster_id
    name = (last_arrived(objects, last) or last).name
    return decode_header(iter(objects.read(name)), name, objects.location)[0].cluster_id


class StandbySource:
    """`cluster`: the standby. All methods raise StorageError.

    `cluster_id`: the source; by default the only one, or the one that has replaced the others.
    """

    def __init__(
        self, cluster: Cluster, location: Location, cluster_id: str = "", lag: ReplicationLag | None = None
    ) -> None:
        self.lag = lag or ReplicationLag()
        self._late: dict[str, _LateEnd] = {}
        """By the name of that object."""
        self.location = location
        self.objects = open_objects(location, cluster.on_progress)
        self.where = self.objects.location
        self.cluster_id = cluster_id
        self._limits = cluster.limits()
        self._headers: dict[str, ChangesHeader] = {}
        self._bodies: dict[str, bytes] = {}
        """The objects that were read in this round, as far as they fit."""
        self._checked: dict[str, Iterable[tuple[str, list[Change]]]] = {}
        """The objects that `fetch` has checked, still compressed."""
        self._body_bytes = 0
        self._lasting: set[str] = set()
        self._chains: dict[str, list[Stored]] = {}
        """By series: the newest result of `chain`."""

    def last_points(self) -> LastPoints:
        """Return the newest restore points that have arrived. Raises InvalidArgument if there is none of the source."""
        read_at = time.monotonic()
        recorded = sorted(self.read_ends(), key=lambda end: (number_of(end.stored.series), end.last_ms))
        self.lag.note_ends(recorded, read_at)
        unread = [end for end in recorded if end.name not in self._headers]
        found = dict(zip(unread, read_ahead(self.arrived, unread, lambda end: _share(end.stored)), strict=True))
        arrived = {each: end for end in recorded if (each := found.get(end, end)) is not None}
        self._lasting = {end.name for end in arrived}
        self.cluster_id = self.cluster_id or self._choose_cluster([*arrived])
        own = [end for end in arrived if self.header(end.name).cluster_id == self.cluster_id]
        if not own:
            raise self._no_source([*arrived])
        own = self._of_last_history(own)
        by_keyspace = {name: end for end in own for name in self.header(end.name).cursors}
        by_keyspace = {name: end for name, end in by_keyspace.items() if not end.is_undone}
        undone = frozenset(end.stored.series for end in recorded if end.is_undone)
        newest = self._newest(own)
        existing = self.point(newest.name).existing
        current = [end for name, end in by_keyspace.items() if existing is None or name in existing] or [newest]
        late = {name: arrived[end].data_ms for name, end in by_keyspace.items() if arrived[end] != end}
        taken_ms = 0 if newest.source_ms == 0 else max(current, key=self._recency).data_ms
        starts = self.header(newest.name).starts
        return LastPoints(by_keyspace, newest, self.point(newest.name), taken_ms, late, starts, undone)

    def _of_last_history(self, ends: list[SeriesEnd]) -> list[SeriesEnd]:
        """Leave out the series from before the source was put back (Y20). Their revisions may be the higher ones.

        Only the series that the last `follow` has written have an age.
        """
        last = max(ends, key=lambda end: (end.age_ms is not None, number_of(end.stored.series)))
        starts = self.header(last.name).starts
        return [end for end in ends if kinship(self.header(end.name).starts, starts) != "forked"]

    def read_ends(self) -> list[SeriesEnd]:
        """Return the record of the ends, and forget which objects of earlier ones were missing."""
        recorded = read_ends(self.objects)
        self._late = {end.name: self._late[end.name] for end in recorded if end.name in self._late}
        return recorded

    def arrived(self, end: SeriesEnd, pause_max_s: float = inf) -> SeriesEnd | None:
        """Return an end, or the newest earlier restore point if its object is missing, with the header read (Y15)."""
        now, late = time.monotonic(), self._late.get(end.name)
        if late is not None:
            pause_s = min(max(LATE_POLL_MIN_S, LATE_POLL_SHARE * (now - late.since)), pause_max_s)
            if now < late.checked_at + pause_s:
                return late.arrived
        arrived, damage = None, ""
        try:
            with suppress(MissingObject):
                self.header(end.name)
                self._late.pop(end.name, None)
                return end
            if stored := last_arrived(self.objects, end.stored):  # else `prune` has deleted a series that has ended
                point = self.point(stored.name)
                arrived = replace(end, name=stored.name, backup=point.backup, quiet_ms=0, source_ms=point.source_ms)
        except BackupDamage as error:  # that keyspace falls behind
            damage = "" if isinstance(error, MissingObject) else str(error)
        self._late[end.name] = _LateEnd(arrived, now if late is None else late.since, now, damage)
        return arrived

    def raise_damage(self, ends: Iterable[SeriesEnd]) -> None:
        """Raise BackupDamage if that is why `arrived` has found nothing for one of these."""
        for end in ends:
            if (late := self._late.get(end.name)) is not None and late.damage:
                raise BackupDamage(late.damage)

    def _newest(self, ends: list[SeriesEnd]) -> SeriesEnd:
        """Order restore points by the revision of the metadata (Y12), unless 0.8.0 has written the record."""
        has_revisions = any(end.cluster_id for end in ends)
        return max(ends, key=lambda end: (self.point(end.name).revision * has_revisions, self._recency(end)))

    def _recency(self, end: SeriesEnd) -> tuple[float, int]:
        """An end that was seen to arrive is later than one that was there before, whatever their times say."""
        current_at = self.lag.current_at(end.stored)
        return -inf if current_at is None else current_at, end.last_ms

    def _choose_cluster(self, ends: list[SeriesEnd]) -> str:
        """A rebuilt site may use the location of the lost cluster. Empty: it is not clear which cluster is meant."""
        clusters = {self.header(end.name).cluster_id for end in ends}
        replaced = set()
        for cluster_id in clusters if len(clusters) > 1 else ():
            newest = self._newest([end for end in ends if self.header(end.name).cluster_id == cluster_id])
            role = self.point(newest.name).role or RecordedRole()
            replaced |= {*role.ancestors, *(() if role.upstream is None else role.upstream.ancestors)} - {cluster_id}
        return (clusters - replaced).pop() if len(clusters - replaced) == 1 else ""

    def _no_source(self, ends: list[SeriesEnd]) -> InvalidArgument:
        clusters = sorted({self.header(end.name).cluster_id for end in ends})
        wanted = f"cluster {self.cluster_id}" if self.cluster_id else "a single cluster"
        found = f"the moments of {', '.join(clusters)}, not of {wanted}" if clusters else "no stored moment"
        hint = "Check the location. The source must run `backup follow` into it."
        if clusters and not self.cluster_id:
            hint = (
                "Choose one with `shardkv standby create LOCATION --source ID`. `cluster status` there prints its id."
            )
        return InvalidArgument(f"{self.where} has {found}.", hint=hint)

    def data_ms(self, name: str) -> int:
        """Return the time of the data of a restore point."""
        source_ms = self.point(name).source_ms
        return stored_as(name).taken_ms if source_ms is None else source_ms

    def header(self, name: str) -> ChangesHeader:
        if name not in self._headers:
            with self._noting_damage(name):
                self._headers[name] = decode_header(self._chunks(name), name, self.where)[0]
        return self._headers[name]

    def point(self, name: str) -> RestorePoint:
        if (point := self.header(name).point) is None:
            raise BackupDamage(f"{self.where}/{name} has no restore point.")
        return point

    def documents(self, point: RestorePoint) -> dict[str, bytes] | None:
        """Return the users and caches of a restore point. None: an earlier release has stored it."""
        self._lasting.add(point.documents_in)
        return self.point(point.documents_in).documents if point.documents_in else point.documents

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
        """Return this restore point, or an earlier one if the chain from number `first` would take too much memory."""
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

    def end_round(self, points: Iterable[str]) -> None:
        """Free what it has read, except the headers of these restore points and of the ends."""
        self._headers = {name: self._headers[name] for name in self._headers.keys() & {*points, *self._lasting}}
        self._bodies = {}
        self._checked = {}
        self._body_bytes = 0


def _share(stored: Stored) -> float:
    return stored.size / READ_AHEAD_BYTES
