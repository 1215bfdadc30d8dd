"""`StoredChanges`: the series in a location, as of one listing: what they can restore, and what they no longer need.

Invariant: versions decide which objects a backup needs, never clocks. Times only select a restore point.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby, pairwise

from msgspec.structs import replace

from shardkv.backup.background import read_ahead
from shardkv.backup.location.changes_format import (
    CHANGES,
    Change,
    ChangesHeader,
    Identity,
    RestorePoint,
    Stored,
    StoredDrop,
    Versions,
    decode_header,
    decode_object,
    first_backup_of,
)
from shardkv.backup.location.format import (
    DAMAGED,
    PART,
    BackupDamage,
    Manifest,
    MissingObject,
    SavedKeyspace,
    SavedShard,
    number_of,
)
from shardkv.backup.location.objects import Objects, Outage
from shardkv.backup.location.repository import Repository, unless_outage
from shardkv.backup.location.series_ends import SeriesEnd, read_ends
from shardkv.backup.results import Period
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.limits import DEFAULT_LIMITS, MIB, Limits
from shardkv.topology.start_history import kinship

SMALL_OBJECT_BYTES = 8 * MIB
"""An object up to this size is read with one request."""
BATCH_OBJECTS = 20_000
"""How many objects are listed at once in a search for the start of a run. They take about 10 MiB."""
NUMBER_MAX = 10**18
SORTED_NUMBER_MAX = 900_000_000
"""A name has nine digits for its number, so from a billion on, names no longer sort as their numbers do."""


@dataclass(frozen=True)
class RestorableMoment:
    """A restore point, with the backup and the objects that restore it. The last object has the restore point."""

    manifest: Manifest
    objects: Sequence[Stored]
    point: RestorePoint
    taken_ms: int
    """The time of the restore point, or a later one at which its keyspaces were still unchanged."""


@dataclass(frozen=True)
class RecoveryWindow:
    """Restore points that can all be restored, without a gap in time, and the unbroken run of objects that has them."""

    header: ChangesHeader
    points: list[Stored]
    run: list[Stored]
    to_ms: int
    """The last time that can be restored."""

    @property
    def cluster_id(self) -> str:
        return self.header.cluster_id

    @property
    def keyspaces(self) -> list[str]:
        return sorted(self.header.cursors)

    @property
    def identities(self) -> dict[str, Identity]:
        return self.header.identities

    @property
    def from_ms(self) -> int:
        return self.points[0].taken_ms

    @property
    def until_ms(self) -> int:
        """A `follow` that is running stores the next moment by this time."""
        return _deadline_ms(self.points[-1], self.to_ms)

    def has(self, at_ms: int) -> bool:
        return self.from_ms <= at_ms <= self.to_ms


def list_numbers(objects: Objects, numbers: Mapping[str, range]) -> Iterator[tuple[str, int]]:
    """Yield the name and size of everything that has one of these numbers in its series. Raises StorageError."""
    spans = {}
    for series, wanted in numbers.items():
        first = f"{wanted.start:09d}" if wanted.start < SORTED_NUMBER_MAX else "0"
        spans[f"{CHANGES}/{series}"] = first, f"{wanted.stop:09d}" if wanted.stop < SORTED_NUMBER_MAX else "a"
    for name, size in objects.sizes_within(spans):
        _, series, own_name = name.split("/")
        number = own_name.partition(".")[0].partition("-")[0]
        if number.isdecimal() and int(number) in numbers[series]:
            yield name, size


class StoredChanges:
    """`numbers`: list only these objects of these series (see series_parts.py). All methods raise StorageError."""

    def __init__(self, objects: Objects, numbers: Mapping[str, range] | None = None) -> None:
        self._objects = objects
        self._numbers = numbers
        self.location = objects.location
        self.ends: dict[str, SeriesEnd] = {}
        """By series. They are read first, so the listing has the objects that they name."""
        self.ends_error: StorageError | None = None
        try:
            self.ends = {end.stored.series: end for end in read_ends(objects)}
        except Outage:
            raise
        except StorageError as error:
            self.ends_error = error
        self.sizes: dict[Stored, int] = {}
        self.damaged: set[Stored] = set()
        self.unfinished: set[Stored] = set()
        """The files that a killed `follow` was writing."""
        for name, size in objects.sizes(CHANGES).items() if numbers is None else list_numbers(objects, numbers):
            if stored := Stored.parse(name):
                self.sizes[stored] = size
                if size != stored.size:
                    self.damaged.add(stored)
            elif stored := Stored.parse(name.removesuffix(DAMAGED)):
                self.damaged.add(stored)
            elif stored := Stored.parse(name.removesuffix(PART)):
                self.unfinished.add(stored)
        for end in self.ends.values():
            self._add_unlisted(end.stored)
        self.damaged &= self.sizes.keys()
        by_series = defaultdict[str, list[Stored]](list)
        for stored in sorted(self.sizes, key=lambda each: (number_of(each.series), each)):
            by_series[stored.series].append(stored)
        self.series = dict(by_series)
        """The objects of each series. Both are in order."""
        self._headers: dict[Stored, ChangesHeader] = {}
        self._unusable: dict[Stored, BackupDamage] = {}
        """The objects whose headers were found damaged or missing since the listing."""

    def _add_unlisted(self, last: Stored) -> None:
        """Add the last objects of a series that the listing omits, as SeaweedFS can in a bucket with versions."""
        wanted = range(NUMBER_MAX) if self._numbers is None else self._numbers.get(last.series, range(0))
        stored: Stored | None = last
        with unless_outage():  # it is really missing, or damaged
            while stored is not None and stored.number in wanted and stored not in self.sizes:
                header = decode_header(self._objects.read(stored.name), stored.name, self.location)[0]
                self.sizes[stored] = stored.size
                stored = Stored.parse(header.previous)

    # Reading

    def _chunks(self, stored: Stored) -> Iterator[bytes]:
        if self.sizes[stored] <= SMALL_OBJECT_BYTES:
            return iter([self._objects.read_whole(stored.name, SMALL_OBJECT_BYTES)])
        return self._objects.read(stored.name)

    def header(self, stored: Stored) -> ChangesHeader:
        if stored not in self._headers:
            try:
                self._headers[stored] = decode_header(self._chunks(stored), stored.name, self.location)[0]
            except BackupDamage as error:
                self._unusable[stored] = error
                raise
        return self._headers[stored]

    def _point(self, stored: Stored) -> RestorePoint:
        point = self.header(stored).point
        assert point is not None
        return point

    def read(
        self, stored: Stored, limits: Limits = DEFAULT_LIMITS
    ) -> tuple[ChangesHeader, Iterable[tuple[str, list[Change]]]]:
        """Check and return a whole object. Damage leaves a marker beside it, and a success removes that."""
        try:
            found = decode_object(self._chunks(stored), stored.name, self.location, limits)
        except MissingObject:
            raise
        except BackupDamage:
            with suppress(StorageError):
                self._objects.write(stored.name + DAMAGED, [])
            raise
        if stored in self.damaged:
            with suppress(StorageError):
                self._objects.delete([stored.name + DAMAGED])
            self.damaged.discard(stored)
        return found

    def any_header(self, series: str) -> ChangesHeader | None:
        """Return a header of a series; None: those at both ends are unusable."""
        for stored in (self.series[series][-1], self.series[series][0]):
            with suppress(BackupDamage, UnsupportedFormat):
                return self.header(stored)
        return None

    def runs(self, series: str) -> list[list[Stored]]:
        """Return the objects of a series, split where one is missing or known to be damaged."""
        intact = [stored for stored in self.series[series] if stored not in self.damaged]
        runs: list[list[Stored]] = []
        for _, group in groupby(reversed(intact), lambda stored: stored.number):
            twins = list(group)  # a write that had failed may have arrived after all
            if runs and runs[-1][-1].number == twins[0].number + 1:
                if len(twins) > 1:
                    twins.sort(key=lambda twin: twin.name != self.header(runs[-1][-1]).previous)
                runs[-1].append(twins[0])
            else:
                if len(twins) > 1 and series in self.ends:
                    twins.sort(key=lambda twin: twin != self.ends[series].stored)
                runs.append([twins[0]])
        return [run[::-1] for run in reversed(runs)]

    # What can be restored

    def _first_needed(self, manifest: Manifest, run: list[Stored]) -> int | None:
        """Return the number of the first object with changes that a backup may lack; None: it is before this run."""
        saved = {keyspace.name: Versions.of_backup(keyspace) for keyspace in manifest.keyspaces}

        def is_later(stored: Stored) -> bool:
            point_versions = self._point(stored).keyspaces
            return not all(
                name in saved and saved[name].includes(versions) for name, versions in point_versions.items()
            )

        points = [stored for stored in run if stored.taken_ms]
        earlier = bisect_left(points, 1, key=is_later)
        first = self._point(points[earlier - 1]).first if earlier else 1
        return first if first >= run[0].number else None

    def _bases(self, repository: Repository, run: list[Stored]) -> Iterator[Manifest]:
        header = self.header(run[-1])
        series = run[-1].series
        first_point = next((stored for stored in run if stored.taken_ms), None)
        if header.has_all_rows and first_point is not None:
            for id, manifest in repository.readable_manifests().items():
                if manifest.cluster_id == header.cluster_id and not is_during(series, id):
                    yield replace(manifest, keyspaces=[_empty_keyspace(self._point(first_point))])
        yield from bases_of(repository, series, header.cluster_id, header.cursors)

    def continuable(
        self, repository: Repository, series: str, *, up_to: Stored | None = None, trusts_unlisted: bool = False
    ) -> Stored | None:
        """Return the last object of a series, if a restore point after it could be restored.

        `up_to`: ignore later objects. `trusts_unlisted`: assume that those before the listed ones are intact.
        """
        if series not in self.series:
            return None
        with suppress(BackupDamage, UnsupportedFormat):
            if run := self._run_up_to(up_to or self.series[series][-1]):
                self.read(run[-1])
                bases = [*self._bases(repository, run)]
                if bases and ((trusts_unlisted and self._may_start_earlier(run)) or self._find_first(bases, run)):
                    return run[-1]
        return None

    def first_to_restore(self, repository: Repository, last: Stored) -> int | None:
        """Return the number of the first object that a point needs on top of its newest backup. None: some are lost."""
        if not (run := self._run_up_to(last)):
            return None
        point = self._point(last)
        return self._find_first([each for each in self._bases(repository, run) if _is_before(each, point)], run)

    def _run_up_to(self, last: Stored) -> list[Stored]:
        """Return the unbroken run that ends with the number of this object. Empty: it is missing or damaged."""
        runs = self.runs(last.series) if last.series in self.series else []
        found = next((run for run in runs if run[0].number <= last.number <= run[-1].number), [])
        return [stored for stored in found if stored.number <= last.number]

    def _may_start_earlier(self, run: list[Stored]) -> bool:
        return self._numbers is not None and 1 < run[0].number == self._numbers[run[0].series].start

    def _find_first(self, bases: list[Manifest], run: list[Stored]) -> int | None:
        """Return `_first_needed` of the newest backup that has one. Lists the earlier parts of the run in batches."""
        changes = self
        while bases and run:
            for manifest in reversed(bases):
                if first := changes._first_needed(manifest, run):
                    return first
            if not changes._may_start_earlier(run):
                break
            last = next((stored for stored in run if stored.taken_ms), run[0])  # its `first` may be in the next batch
            batch = range(max(0, run[0].number - BATCH_OBJECTS), last.number + 2)
            changes = StoredChanges(self._objects, {last.series: batch})
            run = changes._run_up_to(last)
        return None

    def windows(self, repository: Repository, problems: list[str]) -> list[RecoveryWindow]:
        """Return the times that can be restored, oldest series first. Adds to `problems` why others cannot."""

        def of_series(series: str) -> list[RecoveryWindow]:
            found: list[RecoveryWindow] = []
            try:
                found += self._windows_of(repository, series, problems)
            except Outage:
                raise
            except StorageError as error:
                problems.append(error.message)
            return found

        problems += [self.ends_error.message] if self.ends_error is not None else []
        problems += [f"{self.location}/{stored.name} is damaged." for stored in sorted(self.damaged)]
        if self.series:
            repository.readable_manifests()  # once, instead of in each thread
        return [window for found in read_ahead(of_series, self.series) for window in found]

    def _windows_of(self, repository: Repository, series: str, problems: list[str]) -> Iterator[RecoveryWindow]:
        """A header that turns out to be unusable splits its run, as if it were known to be damaged."""
        runs = self.runs(series)[::-1]
        while runs:
            run = runs.pop()
            try:
                points = self._restorable(repository, run)
                yield from [
                    RecoveryWindow(self.header(some[0]), some, run, to_ms) for some, to_ms in self._without_gaps(points)
                ]
            except BackupDamage as error:
                at = next(at for at, stored in enumerate(run) if self._unusable.get(stored) is error)
                if isinstance(error, MissingObject):  # `prune` is running, and has deleted the earlier ones too
                    runs.append(run[at + 1 :])
                else:
                    problems.append(error.message)
                    runs += [run[at + 1 :], run[:at]]

    def _without_gaps(self, points: list[Stored]) -> Iterator[tuple[list[Stored], int]]:
        """Split the last restore points of a run where one came late. Also yield the last time of each part."""
        start = 0
        for index, stored in enumerate(points, 1):
            following = points[index] if index < len(points) else None
            last_ms = max(stored.taken_ms, self.quiet_ms(stored) if following is None else following.quiet_ms)
            if following is None or not last_ms <= following.taken_ms <= _deadline_ms(stored, last_ms):
                yield points[start:index], last_ms
                start = index

    def quiet_ms(self, last: Stored) -> int:
        """Return until when nothing has changed since the last restore point of a series; 0: unknown."""
        end = self.ends.get(last.series)
        return end.quiet_ms if end is not None and end.stored == last else 0

    def lost_starts(self, repository: Repository) -> Iterator[str]:
        """Yield a message for each series that lacks the first changes after the oldest backup that it builds on."""
        for objects in self.series.values():
            with suppress(BackupDamage, UnsupportedFormat):  # it is reported where the object is read
                points = [stored for stored in objects if stored.taken_ms]
                base = next(self._bases(repository, objects), None) if points else None
                is_used = base is not None and number_of(self._point(points[-1]).backup) >= number_of(base.id)
                if base is not None and is_used and self._first_needed(base, objects) is None:
                    yield f"Changes are missing between backup {base.id} and {self.location}/{objects[0].name}."

    def _restorable(self, repository: Repository, run: list[Stored]) -> list[Stored]:
        points = [stored for stored in run if stored.taken_ms]
        if points and self._point(points[0]).first < run[0].number:
            del points[0]
        for manifest in self._bases(repository, run) if points else ():
            if self._first_needed(manifest, run) is not None:
                return self._points_after(manifest, points)
        return []

    def _points_after(self, manifest: Manifest, points: list[Stored]) -> list[Stored]:
        number = number_of(manifest.id)
        return points[bisect_left(points, number, key=lambda stored: number_of(self._point(stored).backup)) :]

    def point_of(self, window: RecoveryWindow, index: int) -> tuple[RestorePoint, int]:
        """Return one of the `window.points`, and the last time at which it was the state of its keyspaces."""
        stored = window.points[index]
        is_last = stored == window.points[-1]
        quiet_ms = window.to_ms if is_last else window.points[index + 1].quiet_ms
        return self._point(stored), max(stored.taken_ms, quiet_ms)

    def periods(self, windows: Iterable[RecoveryWindow]) -> list[Period]:
        """Describe recovery windows, oldest first. The keyspaces that have the same times share a period."""
        by_times = defaultdict[tuple[int, int, str], list[RecoveryWindow]](list)
        for window in windows:
            by_times[window.from_ms, window.to_ms, window.cluster_id].append(window)
        return [
            Period(
                *times,
                keyspaces=sorted({name for window in same for name in window.keyspaces}),
                moments=len({stored.taken_ms for window in same for stored in window.points}),
                bytes=sum(map(self._size, same)),
            )
            for times, same in sorted(by_times.items())
        ]

    def _size(self, window: RecoveryWindow) -> int:
        start = self._point(window.points[0]).first
        return sum(self.sizes[stored] for stored in window.run if start <= stored.number <= window.points[-1].number)

    def moment(
        self, repository: Repository, window: RecoveryWindow, at_ms: int, id: str | None = None
    ) -> RestorableMoment | None:
        """Return the last point up to a time, on top of backup `id` or the newest possible one. None: there is none.

        Requires: the recovery window has started by then.
        """
        count = bisect_right(window.points, at_ms, key=lambda stored: stored.taken_ms)
        last = window.points[:count][-1]
        point, last_ms = self.point_of(window, count - 1)
        run = window.run[: last.number - window.run[0].number + 1]
        for manifest in reversed([*self._bases(repository, run)]):
            is_possible = _is_before(manifest, point) and id in (None, manifest.id)
            is_possible = is_possible and kinship(manifest.starts, self.header(last).starts) != "forked"  # F17
            if is_possible and (first := self._first_needed(manifest, run)) is not None:
                return RestorableMoment(manifest, run[first - run[0].number :], point, min(at_ms, last_ms))
        return None

    def drops(self, moment: RestorableMoment) -> list[StoredDrop]:
        """Return the drops up to a moment that its backup may lack."""
        drops = [*moment.point.dropping]
        first, number = moment.objects[0].number, moment.objects[-1].number
        while number >= first:
            stored = moment.objects[number - first]
            header = self.header(stored)
            if header.point is None or header.last_drops >= number:
                raise BackupDamage(f"{self.location}/{stored.name} is invalid: it does not lead to the earlier drops.")
            drops += header.point.drops
            number = header.last_drops
        return drops

    def documents(self, moment: RestorableMoment) -> dict[str, bytes] | None:
        """Return the users and settings of a moment. None: an earlier release has stored it, without them."""
        if not moment.point.documents_in:
            return moment.point.documents
        stored = Stored.parse(moment.point.documents_in)
        if stored is None or not stored.taken_ms or stored not in self.sizes:
            raise MissingObject(f"{self.location}/{moment.point.documents_in} is missing.")
        return self._point(stored).documents

    # What can be deleted

    def obsolete(self, kept: list[Manifest], removed_clusters: set[str]) -> dict[str, int]:
        """Return the name and size of each object that none of these backups needs, each series from its start.

        `removed_clusters`: those that lose a backup now.
        """
        headers = {series: header for series in self.series if (header := self.any_header(series)) is not None}
        newest = {(header.cluster_id, name): series for series, header in headers.items() for name in header.cursors}
        sizes: dict[str, int] = {}
        for series, header in headers.items():
            own = [manifest for manifest in kept if manifest.cluster_id == header.cluster_id]
            oldest = next((manifest for manifest in own if _has_all(manifest, header.cursors)), None)
            first: float = 0
            has_ended = any(newest[header.cluster_id, name] != series for name in header.cursors)
            if header.has_all_rows and not all(is_during(series, manifest.id) for manifest in own):
                continue  # its first restore points build on an earlier backup
            if own and not has_ended and not any(stored.taken_ms for stored in self.series[series]):
                awaits_backup = any(name in own[-1].omitted for name in header.cursors)
                if awaits_backup or not is_during(series, own[-1].id):
                    continue  # `follow` may be waiting for the lock, to take its first backup
            if oldest is None:
                is_superseded = any(number_of(manifest.id) > number_of(series) for manifest in own)
                first = float("inf") if is_superseded or header.cluster_id in removed_clusters else 0
            elif number_of(oldest.id) > number_of(series):
                with suppress(BackupDamage, UnsupportedFormat):
                    first = self._first_kept(series, oldest, has_ended=has_ended)
            for stored in [each for each in self.series[series] if each.number < first]:
                sizes |= {stored.name + DAMAGED: 0} if stored in self.damaged else {}
                sizes[stored.name] = self.sizes[stored]
        return sizes

    def _first_kept(self, series: str, oldest: Manifest, *, has_ended: bool) -> float:
        runs = self.runs(series)
        later = self._points_after(oldest, [stored for run in runs for stored in run if stored.taken_ms])
        if has_ended and not later:
            return float("inf")
        first = max((self._first_needed(oldest, run) or 0 for run in runs), default=0)
        return min(first, self._point(later[0]).first) if later else first  # without writes, they equal the backup


def bases_of(repository: Repository, series: str, cluster_id: str, keyspaces: Collection[str]) -> Iterator[Manifest]:
    """Yield the usable backups that were taken after the watches of a series had started, oldest first."""
    for id, manifest in repository.readable_manifests().items():
        is_later = manifest.cluster_id == cluster_id and is_during(series, id)
        if is_later and _has_all(manifest, keyspaces) and not any(map(repository.known_error, manifest.files.values())):
            yield manifest


def is_during(series: str, backup: str) -> bool:
    """Return whether a backup is known to have been taken after the watches of a series had started."""
    return backup == first_backup_of(series) or number_of(backup) > number_of(series)


def _empty_keyspace(point: RestorePoint) -> SavedKeyspace:
    keyspace = point.definition
    assert keyspace is not None
    starts = point.keyspaces[keyspace.name].starts
    shards = [*(SavedShard.empty(*bounds) for bounds in pairwise(starts)), SavedShard.empty(starts[-1], None)]
    return SavedKeyspace(
        keyspace.name, keyspace.partition, keyspace.shards, keyspace.replicas, shards, keyspace.first_id
    )


def _has_all(manifest: Manifest, keyspaces: Iterable[str]) -> bool:
    return {each.name for each in manifest.keyspaces}.issuperset(keyspaces)


def _is_before(manifest: Manifest, point: RestorePoint) -> bool:
    return manifest.id == point.backup or (
        number_of(manifest.id) < number_of(point.backup) and _includes(point, manifest)  # numbers can be reused
    )


def _includes(point: RestorePoint, manifest: Manifest) -> bool:
    saved = [keyspace for keyspace in manifest.keyspaces if keyspace.name in point.keyspaces]
    return all(point.keyspaces[keyspace.name].includes(Versions.of_backup(keyspace)) for keyspace in saved)


def _deadline_ms(stored: Stored, last_ms: int) -> int:
    """Return until when a restore point stands, if its keyspaces were last seen unchanged at this time."""
    return last_ms + stored.until_ms - stored.taken_ms
