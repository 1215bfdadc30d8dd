"""`StoredChanges`: the series in a location, as of one listing: what they can restore, and what they no longer need.

Invariant: versions decide which objects a backup needs, never clocks. Times only select a mark.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby

from shardkv.backup.changes import CHANGES, Change, Header, Mark, Stored, Versions, decode_header, decode_object
from shardkv.backup.format import DAMAGED, PART, Damage, Manifest, Missing, number_of
from shardkv.backup.objects import Objects, Outage
from shardkv.backup.repository import Repository
from shardkv.backup.results import Period
from shardkv.errors import StorageError, UnsupportedFormat


@dataclass(frozen=True)
class Moment:
    """A mark, with the backup and the objects that restore it. The last object has the mark."""

    manifest: Manifest
    objects: Sequence[Stored]
    mark: Mark

    @property
    def taken_ms(self) -> int:
        return self.objects[-1].taken_ms


@dataclass(frozen=True)
class Stretch:
    """Marks that can all be restored, without a gap in time, and the unbroken run of objects that has them."""

    header: Header
    marks: list[Stored]
    run: list[Stored]

    def has(self, at_ms: int) -> bool:
        return self.marks[0].taken_ms <= at_ms <= self.marks[-1].taken_ms


class StoredChanges:
    """All methods raise StorageError."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self.location = objects.location
        self.sizes: dict[Stored, int] = {}
        self.damaged: set[Stored] = set()
        self.unfinished: set[Stored] = set()
        """The files that a killed `follow` was writing."""
        for name, size in objects.sizes(CHANGES).items():
            if stored := Stored.parse(name):
                self.sizes[stored] = size
                if size != stored.size:
                    self.damaged.add(stored)
            elif stored := Stored.parse(name.removesuffix(DAMAGED)):
                self.damaged.add(stored)
            elif stored := Stored.parse(name.removesuffix(PART)):
                self.unfinished.add(stored)
        self.damaged &= self.sizes.keys()
        by_series = defaultdict[str, list[Stored]](list)
        for stored in sorted(self.sizes, key=lambda each: (number_of(each.series), each)):
            by_series[stored.series].append(stored)
        self.series = dict(by_series)
        """The objects of each series. Both are in order."""
        self._headers: dict[Stored, Header] = {}
        self._unusable: dict[Stored, Damage] = {}
        """The objects whose headers were found damaged or missing since the listing."""

    # Reading

    def header(self, stored: Stored) -> Header:
        if stored not in self._headers:
            try:
                self._headers[stored] = decode_header(self._objects.read(stored.name), stored.name, self.location)[0]
            except Damage as error:
                self._unusable[stored] = error
                raise
        return self._headers[stored]

    def _mark(self, stored: Stored) -> Mark:
        mark = self.header(stored).mark
        assert mark is not None
        return mark

    def read(self, stored: Stored) -> tuple[Header, Iterable[tuple[str, list[Change]]]]:
        """Check and return a whole object. Damage leaves a mark beside it, and a success removes that."""
        try:
            found = decode_object(self._objects.read(stored.name), stored.name, self.location)
        except Missing:
            raise
        except Damage:
            with suppress(StorageError):
                self._objects.write(stored.name + DAMAGED, [])
            raise
        if stored in self.damaged:
            with suppress(StorageError):
                self._objects.delete([stored.name + DAMAGED])
            self.damaged.discard(stored)
        return found

    def any_header(self, series: str) -> Header | None:
        """Return a header of a series; None: those at both ends are unusable."""
        for stored in (self.series[series][-1], self.series[series][0]):
            with suppress(Damage, UnsupportedFormat):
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
                runs.append([twins[0]])
        return [run[::-1] for run in reversed(runs)]

    # What can be restored

    def _first_needed(self, manifest: Manifest, run: list[Stored]) -> int | None:
        """Return the number of the first object with changes that a backup may lack; None: it is before this run."""
        saved = {keyspace.name: Versions.of_backup(keyspace) for keyspace in manifest.keyspaces}

        def is_later(stored: Stored) -> bool:
            marked = self._mark(stored).keyspaces
            return not all(name in saved and saved[name].includes(versions) for name, versions in marked.items())

        marks = [stored for stored in run if stored.taken_ms]
        earlier = bisect_left(marks, 1, key=is_later)
        first = self._mark(marks[earlier - 1]).first if earlier else 1
        return first if first >= run[0].number else None

    def _bases(self, repository: Repository, run: list[Stored]) -> Iterator[Manifest]:
        header = self.header(run[-1])
        return bases_of(repository, run[-1].series, header.cluster_id, header.cursors)

    def continuable(self, repository: Repository, cluster_id: str) -> Stored | None:
        """Return the last object of a cluster's newest series, if a mark after it could be restored."""
        for series in reversed(self.series):
            if (header := self.any_header(series)) is not None and header.cluster_id == cluster_id:
                with suppress(Damage, UnsupportedFormat):
                    for run in self.runs(series)[-1:]:
                        self.read(run[-1])
                        is_last = run[-1].number == self.series[series][-1].number
                        if is_last and any(self._first_needed(each, run) for each in self._bases(repository, run)):
                            return run[-1]
                return None
        return None

    def stretches(self, repository: Repository, problems: list[str]) -> list[Stretch]:
        """Return the times that can be restored. Adds to `problems` why others cannot."""
        found: list[Stretch] = []
        problems += [f"{self.location}/{stored.name} is damaged." for stored in sorted(self.damaged)]
        for series in self.series:
            try:
                found += self._stretches_of(repository, series, problems)
            except Outage:
                raise
            except StorageError as error:
                problems.append(error.message)
        return found

    def _stretches_of(self, repository: Repository, series: str, problems: list[str]) -> Iterator[Stretch]:
        """A header that turns out to be unusable splits its run, as if it were known to be damaged."""
        runs = self.runs(series)[::-1]
        while runs:
            run = runs.pop()
            try:
                marks = self._restorable(repository, run)
                yield from [Stretch(self.header(some[0]), some, run) for some in _without_gaps(marks)]
            except Damage as error:
                at = next(at for at, stored in enumerate(run) if self._unusable.get(stored) is error)
                if isinstance(error, Missing):  # `prune` is running, and has deleted the earlier ones too
                    runs.append(run[at + 1 :])
                else:
                    problems.append(error.message)
                    runs += [run[at + 1 :], run[:at]]

    def lost_starts(self, repository: Repository) -> Iterator[str]:
        """Yield a message for each series that lacks the first changes after the oldest backup that it builds on."""
        for objects in self.series.values():
            with suppress(Damage, UnsupportedFormat):  # it is reported where the object is read
                marks = [stored for stored in objects if stored.taken_ms]
                base = next(self._bases(repository, objects), None) if marks else None
                is_used = base is not None and number_of(self._mark(marks[-1]).backup) >= number_of(base.id)
                if base is not None and is_used and self._first_needed(base, objects) is None:
                    yield f"Changes are missing between backup {base.id} and {self.location}/{objects[0].name}."

    def _restorable(self, repository: Repository, run: list[Stored]) -> list[Stored]:
        marks = [stored for stored in run if stored.taken_ms]
        if marks and self._mark(marks[0]).first < run[0].number:
            del marks[0]
        for manifest in self._bases(repository, run) if marks else ():
            if self._first_needed(manifest, run) is not None:
                return self._marks_after(manifest, marks)
        return []

    def _marks_after(self, manifest: Manifest, marks: list[Stored]) -> list[Stored]:
        number = number_of(manifest.id)
        return marks[bisect_left(marks, number, key=lambda stored: number_of(self._mark(stored).backup)) :]

    def period(self, stretch: Stretch) -> Period:
        first, last = stretch.marks[0], stretch.marks[-1]
        start = self._mark(first).first
        size = sum(self.sizes[stored] for stored in stretch.run if start <= stored.number <= last.number)
        header = stretch.header
        return Period(
            first.taken_ms, last.taken_ms, header.cluster_id, sorted(header.cursors), len(stretch.marks), size
        )

    def moment(self, repository: Repository, stretch: Stretch, at_ms: int, id: str | None = None) -> Moment | None:
        """Return the last mark up to a time, on top of backup `id` or the newest possible one. None: there is none."""
        last = [stored for stored in stretch.marks if stored.taken_ms <= at_ms][-1]
        mark, run = self._mark(last), [stored for stored in stretch.run if stored.number <= last.number]
        for manifest in reversed([*self._bases(repository, run)]):
            is_earlier = manifest.id == mark.backup or (
                number_of(manifest.id) < number_of(mark.backup) and _includes(mark, manifest)  # numbers can be reused
            )
            if is_earlier and id in (None, manifest.id) and (first := self._first_needed(manifest, run)) is not None:
                return Moment(manifest, run[first - run[0].number :], mark)
        return None

    # What can be deleted

    def obsolete(self, kept: list[Manifest], removed_clusters: set[str]) -> dict[str, int]:
        """Return the name and size of each object that none of these backups needs, each series from its start.

        `removed_clusters`: those that lose a backup now.
        """
        headers = {series: header for series in self.series if (header := self.any_header(series)) is not None}
        newest = {header.cluster_id: series for series, header in headers.items()}
        sizes: dict[str, int] = {}
        for series, header in headers.items():
            own = [manifest for manifest in kept if manifest.cluster_id == header.cluster_id]
            first: float = 0
            if not own:
                first = float("inf") if header.cluster_id in removed_clusters else 0
            elif number_of(own[0].id) > number_of(series):
                with suppress(Damage, UnsupportedFormat):
                    first = self._first_kept(series, own[0], has_ended=newest[header.cluster_id] != series)
            for stored in [each for each in self.series[series] if each.number < first]:
                sizes |= {stored.name + DAMAGED: 0} if stored in self.damaged else {}
                sizes[stored.name] = self.sizes[stored]
        return sizes

    def _first_kept(self, series: str, oldest: Manifest, *, has_ended: bool) -> float:
        runs = self.runs(series)
        later = self._marks_after(oldest, [stored for run in runs for stored in run if stored.taken_ms])
        if has_ended and not later:
            return float("inf")
        first = max((self._first_needed(oldest, run) or 0 for run in runs), default=0)
        return min(first, self._mark(later[0]).first) if later else first  # without writes, they equal the backup


def bases_of(repository: Repository, series: str, cluster_id: str, keyspaces: Collection[str]) -> Iterator[Manifest]:
    """Yield the usable backups that were taken after the watches of a series had started, oldest first."""
    for id, manifest in repository.readable_manifests().items():
        is_later = manifest.cluster_id == cluster_id and (id == series or number_of(id) > number_of(series))
        has_all = {each.name for each in manifest.keyspaces} >= {*keyspaces}
        if is_later and has_all and not any(map(repository.known_error, manifest.files.values())):
            yield manifest


def _includes(mark: Mark, manifest: Manifest) -> bool:
    saved = [keyspace for keyspace in manifest.keyspaces if keyspace.name in mark.keyspaces]
    return all(mark.keyspaces[keyspace.name].includes(Versions.of_backup(keyspace)) for keyspace in saved)


def _without_gaps(marks: list[Stored]) -> Iterator[list[Stored]]:
    start = 0
    for index in range(1, len(marks) + 1):
        if index == len(marks) or not marks[index - 1].taken_ms <= marks[index].taken_ms <= marks[index - 1].until_ms:
            yield marks[start:index]
            start = index
