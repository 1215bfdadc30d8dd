"""What `follow` does besides storing moments: it resumes, starts and checks series, and notices new backups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from shardkv.backup.background import read_ahead
from shardkv.backup.cluster import RETRIED, Cluster
from shardkv.backup.create import create
from shardkv.backup.cut import CutBudget, cut_patiently, saved_keyspaces
from shardkv.backup.following.confirming import Predecessor, end_holds, end_own_holds, is_foreign
from shardkv.backup.following.series_writer import LATE_S, SeriesWriter, WriterContext, cluster_id_of
from shardkv.backup.location.changes_format import first_backup_of, is_format_1
from shardkv.backup.location.ends import SeriesEnd, lost_ends
from shardkv.backup.location.format import (
    COMPLETE,
    DELETING,
    MANIFEST,
    PART,
    RECORD_NAME,
    RECORDS,
    BackupDamage,
    Manifest,
    decode_manifest,
    name_in,
    number_of,
)
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Location, Repository, unless_outage
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.results import OnProgress, Progress
from shardkv.client.core.watch_cursor import decode_watch_cursor
from shardkv.errors import ShardKVError, StoreLocked, UnknownKeyspace
from shardkv.topology.view import Topology

COPY_NOTICE = (
    "This location is a copy. If you give up the original, run `shardkv backup unfollow LOCATION` for that one, or "
    "the nodes keep its changes for up to twice `--keep`."
)


class BackupIndex:
    """The keyspaces of each complete backup. It reads each manifest once."""

    def __init__(self, objects: Objects, known: Iterable[Manifest]) -> None:
        self._objects = objects
        self._contents = {manifest.id: _contents_of(manifest) for manifest in known}
        self.complete: list[str] = []
        """Oldest first."""

    def refresh(self) -> None:
        found = filter(None, map(RECORD_NAME.fullmatch, self._objects.sizes(RECORDS)))
        records = {(record["id"], record["kind"]) for record in found}
        complete = {id for id, kind in records if kind == COMPLETE and (id, DELETING) not in records}
        self.complete = sorted(complete, key=lambda id: (number_of(id), id))
        self._contents = {id: contents for id, contents in self._contents.items() if id in complete}
        for id in [id for id in self.complete if id not in self._contents]:
            name = name_in(id, MANIFEST)
            with unless_outage():
                try:
                    self._contents[id] = _contents_of(decode_manifest(b"".join(self._objects.read(name)), name))
                except BackupDamage:
                    self._contents[id] = set()

    def newest_for(self, writer: SeriesWriter) -> str | None:
        """Return the newest backup that a series can build on."""
        first = first_backup_of(writer.last.series)
        for id in reversed(self.complete):
            is_later = id == first or number_of(id) > number_of(first)
            if is_later and (writer.cluster_id, writer.keyspace) in self._contents.get(id, ()):
                return id
        return None


def _contents_of(manifest: Manifest) -> set[tuple[str, str]]:
    return {(manifest.cluster_id, keyspace.name) for keyspace in manifest.keyspaces}


@dataclass(frozen=True)
class Resumed:
    writers: list[SeriesWriter]
    ends: dict[str, SeriesEnd]
    backups: BackupIndex
    predecessors: dict[str, Predecessor]


def newest_series(changes: StoredChanges, cluster_id: str) -> dict[str, Predecessor]:
    """Return the newest series of each keyspace of a cluster."""
    return {
        name: Predecessor(series, decode_watch_cursor(cursor, name).reader)
        for series, header in zip(changes.series, read_ahead(changes.any_header, changes.series), strict=True)
        if header is not None and header.cluster_id == cluster_id
        for name, cursor in header.cursors.items()
    }


def resume_series(context: WriterContext, topology: Topology, keyspaces: list[str], on_progress: OnProgress) -> Resumed:
    """Continue the newest series of each keyspace, where that is possible."""
    objects = context.objects
    changes = StoredChanges(objects)
    repository = Repository(objects)
    backups = BackupIndex(objects, repository.readable_manifests().values())
    objects.delete([stored.name + PART for stored in changes.unfinished])
    lost = lost_ends(changes.ends.values(), changes.series, repository)
    if changes.ends_error is not None:
        warning = f"{changes.ends_error.message} It is replaced; the idle times after the last changes may be lost."
        on_progress(Progress("following", warning=warning))
    predecessors = newest_series(changes, cluster_id_of(topology))
    if any(is_foreign(predecessors[name].reader, context.tag) for name in keyspaces if name in predecessors):
        on_progress(Progress("following", notice=COPY_NOTICE))
    newest = {name: each.series for name, each in predecessors.items()}
    writers = []
    for name in [name for name in keyspaces if name in newest and not is_format_1(newest[name])]:
        writer = SeriesWriter(context, topology, name)
        if loss := lost.get(newest[name]):
            on_progress(Progress("following", warning=f"{loss} Starting over with a new backup."))
        elif (last := changes.continuable(repository, newest[name])) and writer.can_continue(changes.header(last)):
            writer.resume(last, changes.header(last), changes.quiet_ms(last))
            writers.append(writer)
    return Resumed(writers, changes.ends, backups, predecessors)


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
    """Empty: no keyspace was available."""
    writers: list[SeriesWriter]
    problems: dict[str, str]
    """Why the others were not."""


def start_series(
    cluster: Cluster,
    location: Location,
    context: WriterContext,
    budgets: Mapping[str, CutBudget],
    failing: Collection[str],
    predecessors: Mapping[str, Predecessor],
) -> StartedSeries:
    """Start a series for each keyspace in `budgets` that is available (F1).

    The backup has all available keyspaces, so that it can be restored like any other. `failing`: known to be not.
    """
    topology = cluster.topology()
    existing = saved_keyspaces(topology)
    writers = {
        name: SeriesWriter(context, topology, name, predecessors.get(name)) for name in budgets if name in existing
    }

    def problem_of(name: str) -> str:
        try:
            patience_s = min(LATE_S, cluster.timeout_s)
            cut_patiently(cluster, [name], budgets.get(name) or CutBudget(), patience_s, is_mark=True).close()
            if name in writers:
                if name in predecessors and predecessors[name].reader != writers[name].reader:
                    # Nothing would confirm them any more.
                    end_own_holds(cluster, {name: predecessors[name].reader}, context.tag)
                writers[name].watch()
        except (*RETRIED, UnknownKeyspace) as error:
            assert isinstance(error, ShardKVError)
            return error.message
        return ""

    def problems_of(names: list[str]) -> dict[str, str]:
        return {name: problem for name, problem in zip(names, read_ahead(problem_of, names), strict=True) if problem}

    with ExitStack() as on_error:
        for writer in writers.values():
            on_error.callback(writer.close)
        problems = problems_of([*writers])
        watching = [writer for name, writer in writers.items() if name not in problems]
        if not watching:
            return StartedSeries("", [], problems)
        others = [name for name in existing if name not in writers and name not in failing]
        others_problems = problems_of(others)
        available = [writer.keyspace for writer in watching] + [name for name in others if name not in others_problems]
        keyspaces = None if len(available) == len(existing) else available
        backup = create(cluster, location, full=False, keyspaces=keyspaces, by_follow=True)
        for writer in watching:
            writer.begin(backup.id)
        on_error.pop_all()
    return StartedSeries(backup.id, watching, problems)


@dataclass(frozen=True)
class Checked:
    broken: list[SeriesWriter]
    series: Collection[str]
    """All that the location has."""


def check_series(objects: Objects, writers: list[SeriesWriter]) -> Checked:
    """Find the series whose next mark could not be restored. Their writers may continue in the meantime."""

    def check(suspects: list[SeriesWriter]) -> Checked:
        lasts = [writer.last for writer in suspects]  # a listing may have any subset of the later objects
        changes = StoredChanges(objects)
        repository = Repository(objects)
        broken = [
            writer
            for writer, last in zip(suspects, lasts, strict=True)
            if changes.continuable(repository, last.series, up_to=last) is None
        ]
        return Checked(broken, {*changes.series})

    first = check(writers)
    if first.broken:
        with suppress(StoreLocked), objects.locked():  # else it may have been `prune`
            return check(first.broken)
    return Checked([], first.series)
