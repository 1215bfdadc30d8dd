"""What `follow` does besides storing moments: it resumes, starts and checks series, and notices new backups."""

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from shardkv.backup.background import read_ahead
from shardkv.backup.cluster import RETRIED, Cluster
from shardkv.backup.consistent_snapshot import BarrierBudget, saved_keyspaces, take_snapshot_patiently
from shardkv.backup.create import create
from shardkv.backup.following.retention_holds import (
    READER_BYTES,
    Predecessor,
    end_holds,
    end_own_holds,
    first_tag_of,
    is_foreign,
)
from shardkv.backup.following.series_writer import (
    LATE_S,
    SeriesWriter,
    WriterContext,
    cluster_id_of,
    identity_of,
    why_no_proof,
)
from shardkv.backup.location.changes_format import is_format_1
from shardkv.backup.location.format import (
    BACKUPS,
    COMPLETE,
    DELETING,
    MANIFEST,
    OPEN,
    PART,
    RECORD_NAME,
    RECORDS,
    BackupDamage,
    Manifest,
    decode_manifest,
    name_in,
    new_id,
    number_of,
)
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Location, Repository, unless_outage
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.series import StoredChanges, is_during
from shardkv.backup.location.series_ends import SeriesEnd, lost_ends
from shardkv.backup.location.series_parts import changes_up_to, last_changes, series_in
from shardkv.backup.results import OnProgress, Progress
from shardkv.client.core.watch_cursor import decode_watch_cursor
from shardkv.errors import CursorExpired, ShardKVError, StoreLocked, UnknownKeyspace
from shardkv.topology.start_history import kinship
from shardkv.topology.view import Topology

S3_REFRESH_INTERVAL_S = 30.0
"""On S3, a listing costs as much as a write, and most locations get one backup a day."""
COPY_NOTICE = (
    "This location is a copy. If you give up the original, run `shardkv backup unfollow LOCATION` for that one, or "
    "the nodes keep its changes for up to twice `--keep`."
)


class BackupIndex:
    """The keyspaces of each complete backup. It reads each manifest once."""

    def __init__(self, objects: Objects, known: Iterable[Manifest]) -> None:
        self._objects = objects
        known = [*known]
        self._contents = {manifest.id: _contents_of(manifest) for manifest in known}
        self._starts = {manifest.id: manifest.starts for manifest in known}
        self.complete: list[str] = []
        """Oldest first."""
        self._interval_s = S3_REFRESH_INTERVAL_S if S3Address.parse(objects.location) else 0.0
        self._revision = -1
        self._due_at = 0.0

    def refresh(self, revision: int, *, awaits_backup: bool) -> None:
        """List the backups, if there is reason to expect a new one, or the last listing is old.

        `revision`: that of the metadata. It rises when a backup of all keyspaces has finished, so the restore points
        name that backup before a `prune` deletes the previous one.
        """
        if revision == self._revision and not awaits_backup and time.monotonic() < self._due_at:
            return
        self._list()
        self._revision = revision
        self._due_at = time.monotonic() + self._interval_s

    def _list(self) -> None:
        found = filter(None, map(RECORD_NAME.fullmatch, self._objects.sizes(RECORDS)))
        records = {(record["id"], record["kind"]) for record in found}
        complete = {id for id, kind in records if kind == COMPLETE}
        # `create` may have ended before its record. `prune` keeps that backup, and only the points that name it.
        complete |= {id for id, kind in sorted(records) if kind == OPEN and id not in complete and self._is_written(id)}
        complete -= {id for id, kind in records if kind == DELETING}
        self.complete = sorted(complete, key=lambda id: (number_of(id), id))
        self._contents = {id: contents for id, contents in self._contents.items() if id in complete}
        self._starts = {id: starts for id, starts in self._starts.items() if id in complete}
        for id in [id for id in self.complete if id not in self._contents]:
            name = name_in(id, MANIFEST)
            with unless_outage():
                try:
                    manifest = decode_manifest(b"".join(self._objects.read(name)), name)
                    self._contents[id], self._starts[id] = _contents_of(manifest), manifest.starts
                except BackupDamage:
                    self._contents[id] = {}

    def _is_written(self, id: str) -> bool:
        return id in self._contents or name_in(id, MANIFEST) in self._objects.sizes(f"{BACKUPS}/{id}")

    def newest_for(self, writer: SeriesWriter) -> str:
        """Return the newest backup that a series can build on. Empty: there is none."""
        for id in reversed(self.complete):
            has_rows = writer.keyspace in self._contents.get(id, {}).get(writer.cluster_id, ())
            if is_during(writer.last.series, id) and has_rows and self._is_own(id, writer):
                return id
        return ""

    def _is_own(self, id: str, writer: SeriesWriter) -> bool:
        """A clone may have stored it (F17)."""
        return kinship(self._starts.get(id), writer.starts) != "forked"

    def newest_before(self, writer: SeriesWriter) -> str:
        """Return the backup that the restore points of a series with all rows name until then. Empty: there is none."""
        for id in reversed(self.complete):
            if (
                not is_during(writer.last.series, id)
                and writer.cluster_id in self._contents.get(id, ())
                and self._is_own(id, writer)
            ):
                return id
        return ""

    def new_keyspaces(self, topology: Topology, names: Iterable[str]) -> set[str]:
        """Return those that were created empty, and are in none of the backups that their cluster has."""
        cluster_id = cluster_id_of(topology)
        backups = [contents[cluster_id] for contents in self._contents.values() if cluster_id in contents]
        new = set()
        for name in names:
            first_id, term_min = identity_of(topology, name)
            if backups and not term_min and not any(backup.get(name) in (0, first_id) for backup in backups):
                new.add(name)
        return new


def _contents_of(manifest: Manifest) -> dict[str, dict[str, int]]:
    """Return the `first_id` of each keyspace, under the id of the cluster."""
    return {manifest.cluster_id: {keyspace.name: keyspace.first_id for keyspace in manifest.keyspaces}}


@dataclass(frozen=True)
class Resumed:
    writers: list[SeriesWriter]
    ends: dict[str, SeriesEnd]
    backups: BackupIndex
    predecessors: dict[str, Predecessor]
    last_number: int
    """The highest one in the name of a series."""


def newest_series(changes: StoredChanges, cluster_id: str) -> dict[str, Predecessor]:
    """Return the newest series of each keyspace of a cluster."""
    return {
        name: Predecessor(series, decode_watch_cursor(cursor, name).reader)
        for series, header in zip(changes.series, read_ahead(changes.any_header, changes.series), strict=True)
        if header is not None and header.cluster_id == cluster_id
        for name, cursor in header.cursors.items()
    }


def resume_series(context: WriterContext, topology: Topology, keyspaces: list[str], on_progress: OnProgress) -> Resumed:
    """Continue the newest series of each keyspace, where that is possible.

    It checks only the last objects of each, so that the first moment does not wait. `check_series` does the rest.
    """
    objects = context.objects
    changes = last_changes(objects)
    repository = Repository(objects)
    backups = BackupIndex(objects, repository.readable_manifests().values())
    objects.delete([stored.name + PART for stored in changes.unfinished])
    lost = lost_ends(changes.ends.values(), changes.series, repository)
    if changes.ends_error is not None:
        warning = f"{changes.ends_error.message} It is replaced; the idle times after the last changes may be lost."
        on_progress(Progress("following", warning=warning))
    predecessors = newest_series(changes, cluster_id_of(topology))
    readers = {name: predecessors[name].reader for name in keyspaces if name in predecessors}
    first_tag = first_tag_of(objects.location)
    mistagged = {name: reader for name, reader in readers.items() if reader[READER_BYTES:] == first_tag}
    if any(is_foreign(reader, context.tag) for name, reader in readers.items() if name not in mistagged):
        on_progress(Progress("following", notice=COPY_NOTICE))
    newest = {name: each.series for name, each in predecessors.items()}
    writers, reasons = [], set[str]()
    for name in [name for name in keyspaces if name in newest and not is_format_1(newest[name])]:
        writer = SeriesWriter(context, topology, name)
        if loss := lost.get(newest[name]):
            on_progress(Progress("following", warning=f"{loss} Starting over with a new backup."))
            continue
        last = changes.continuable(repository, newest[name], trusts_unlisted=True)
        if last is not None and (reason := why_no_proof(changes.header(last).starts, topology)):
            if reason not in reasons:
                on_progress(Progress("following", warning=f"{reason} Starting over with a new backup."))
            reasons.add(reason)
        elif last is not None and writer.can_continue(changes.header(last)):
            writer.resume(last, changes.header(last), changes.quiet_ms(last))
            writer.untagged_reader = mistagged.get(name, writer.untagged_reader)
            writers.append(writer)
    return Resumed(writers, changes.ends, backups, predecessors, max(map(number_of, changes.series), default=0))


def end_untagged_holds(cluster: Cluster, writers: Iterable[SeriesWriter]) -> None:
    """End the holds of an earlier release. Requires: the writers have stored a moment, so they have their own."""
    for writer in writers:
        if writer.untagged_reader:
            with suppress(ShardKVError):  # it is tried again after the next moment
                end_holds(cluster, {writer.keyspace: writer.untagged_reader})
                writer.untagged_reader = b""


@dataclass(frozen=True)
class StartedSeries:
    backup: str
    """The id in their names, for the next backup. Empty: no keyspace was available."""
    writers: list[SeriesWriter]
    problems: dict[str, str]
    """Why the others were not."""


def start_series(
    cluster: Cluster,
    context: WriterContext,
    budgets: Mapping[str, BarrierBudget],
    new: Collection[str],
    predecessors: Mapping[str, Predecessor],
    last_number: int,
) -> StartedSeries:
    """Start a series for each keyspace in `budgets` that is available (F1).

    `new`: those that may be small enough to do without a backup. `last_number`: the highest one of a series so far.
    """
    topology = cluster.topology()
    existing = saved_keyspaces(topology)
    writers = {
        name: SeriesWriter(context, topology, name, predecessors.get(name)) for name in budgets if name in existing
    }

    def start_watch(name: str) -> None:
        _try_barrier(cluster, name, budgets[name])
        if name in predecessors and predecessors[name].reader != writers[name].reader:
            # Nothing would confirm them any more.
            end_own_holds(cluster, {name: predecessors[name].reader}, context.tag)
        if name in new:
            writers[name].try_to_read_rows()
        writers[name].watch()

    with ExitStack() as on_error:
        for writer in writers.values():
            on_error.callback(writer.close)
        problems = _problems_of(start_watch, [*writers])
        watching = [writer for name, writer in writers.items() if name not in problems]
        if not watching:
            return StartedSeries("", [], problems)
        repository = Repository(context.objects)  # only now: it must have each backup that is older than a watch
        if not repository.ids:
            with context.objects.locked():  # this settles whether a new location is encrypted
                pass
        backup = new_id(1 + max(last_number, repository.last_number))
        for writer in watching:
            writer.begin(backup)
        on_error.pop_all()
    return StartedSeries(backup, watching, problems)


def back_up_series(
    cluster: Cluster, location: Location, id: str, waiting: set[str], urgent: set[str], failing: set[str]
) -> str:
    """Take a backup for the `waiting` keyspaces, and return its id. Empty: none of them is available.

    It has all available keyspaces, so that it can be restored like any other. `failing`: known to be not.
    `urgent`: those that first get a backup of their own, so as not to wait for the data of the others (F12).
    """
    existing = saved_keyspaces(cluster.topology())
    names = [name for name in existing if name not in failing]
    available = {*names} - _problems_of(lambda name: _try_barrier(cluster, name, BarrierBudget()), names).keys()
    if not waiting & available:
        return ""
    if urgent & available and available - urgent:
        create(cluster, location, full=False, keyspaces=sorted(urgent & available), for_series=id, is_interim=True)
        id = new_id(number_of(id) + 1)
    keyspaces = None if len(available) == len(existing) else sorted(available)
    return create(cluster, location, full=False, keyspaces=keyspaces, for_series=id).id


def _try_barrier(cluster: Cluster, keyspace: str, budget: BarrierBudget) -> None:
    take_snapshot_patiently(cluster, [keyspace], budget, min(LATE_S, cluster.timeout_s), is_restore_point=True).close()


def _problems_of(attempt: Callable[[str], None], keyspaces: list[str]) -> dict[str, str]:
    """Make an attempt for each keyspace, and return why some are not available."""

    def problem_of(name: str) -> str:
        try:
            attempt(name)
        except (*RETRIED, UnknownKeyspace, CursorExpired) as error:  # the last two: it was dropped or replaced
            assert isinstance(error, ShardKVError)
            return error.message
        return ""

    problems = zip(keyspaces, read_ahead(problem_of, keyspaces), strict=True)
    return {name: problem for name, problem in problems if problem}


@dataclass(frozen=True)
class Checked:
    broken: list[SeriesWriter]
    series: Collection[str]
    """All that the location has."""


def check_series(objects: Objects, writers: list[SeriesWriter]) -> Checked:
    """Find the series whose next restore point could not be restored. Their writers may continue in the meantime."""

    def broken_among(suspects: list[SeriesWriter]) -> list[SeriesWriter]:
        lasts = [writer.last for writer in suspects]  # a listing may have any subset of the later objects
        changes = changes_up_to(objects, lasts)
        repository = Repository(objects)
        return [
            writer
            for writer, last in zip(suspects, lasts, strict=True)
            if changes.continuable(repository, last.series, up_to=last) is None
        ]

    series = series_in(objects)
    if suspects := broken_among(writers):
        with suppress(StoreLocked), objects.locked():  # else it may have been `prune`
            return Checked(broken_among(suspects), series)
    return Checked([], series)
