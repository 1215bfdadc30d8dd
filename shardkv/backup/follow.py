"""Stores the changes of a cluster continuously. changes.py has the format.

F1  A series starts its watches, and then takes a backup, so no change falls between them. A new one starts when a watch
    expires, the keyspaces change, or one continues after a loss: a backup may have the lost writes.
F2  A mark is a cut that pins nothing, so it has whole transactions. It is stored only after confirmed primaries have
    since shown every watch at its head, so the objects up to it have all its changes.

Invariant: the stored cursors are exactly behind the stored changes. After any failure of the location, `follow`
continues from what it finds there. It also checks now and then that its next mark could be restored.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from shardkv.backup.changes import (
    FOLLOW_LOCK,
    Change,
    Header,
    Identity,
    Mark,
    Stored,
    Versions,
    encode_frame,
    encode_object,
    sized,
)
from shardkv.backup.cluster import RETRIED, Cluster
from shardkv.backup.create import create
from shardkv.backup.cut import Cut, saved_keyspaces, take_cut
from shardkv.backup.ends import End, lost_ends, write_ends
from shardkv.backup.format import PART, RECORDS
from shardkv.backup.new_location import concerns_about
from shardkv.backup.objects import Objects
from shardkv.backup.repository import Location, Repository, open_objects
from shardkv.backup.results import Progress
from shardkv.backup.series import StoredChanges, bases_of
from shardkv.errors import (
    CursorExpired,
    InvalidArgument,
    ShardKVError,
    ShardUnavailable,
    StorageError,
    StoreLocked,
    UnknownKeyspace,
)
from shardkv.limits import MIB
from shardkv.names import check_name
from shardkv.topology.tokens import TOKEN_OF
from shardkv.topology.view import Topology
from shardkv.units import Ttl, to_seconds
from shardkv.wire import watch as wire
from shardkv.wire.frames import encode

if TYPE_CHECKING:
    from shardkv.client.blocking_watch import Watch
    from shardkv.client.sync import Client

EVERY_S_MIN, EVERY_S_MAX = 0.1, 86_400
KEEP_S_MIN, KEEP_S_MAX = 10, 7 * 86_400
LATE_S = 5.0
"""A mark stands for the time until the next one is this late, or two intervals if that is more."""
FRAME_BYTES = MIB
OBJECT_BYTES = 16 * MIB
CHANGE_OVERHEAD_BYTES = 128
POLL_S = 0.1
REPORT_INTERVAL_S = 60.0
"""Each report is a write to the metadata, which all processes receive."""
CHECK_INTERVAL_S, CHECK_REST = 60.0, 50
"""A check lists the whole location, so the next one also waits this many times as long as it took."""


class Stop(Protocol):
    """Such as a `threading.Event`."""

    def is_set(self) -> bool: ...


@dataclass(frozen=True)
class Following:
    """The arguments of `Admin.follow_backup`."""

    every_s: float
    keep_s: float
    keyspaces: frozenset[str] | None

    @classmethod
    def checked(cls, every: Ttl, keep: Ttl, keyspaces: Iterable[str] | None) -> Following:
        every_s = _seconds("every", every, EVERY_S_MIN, EVERY_S_MAX)
        keep_s = _seconds("keep", keep, KEEP_S_MIN, KEEP_S_MAX)
        if keep_s < 2 * every_s:
            raise InvalidArgument(f"keep ({keep_s:g} s) must be at least twice every ({every_s:g} s).")
        if keyspaces is None:
            return cls(every_s, keep_s, None)
        names = [keyspaces] if isinstance(keyspaces, str) else list(keyspaces)
        if not names:
            raise InvalidArgument("The list of keyspaces is empty.", hint="Pass None to follow all keyspaces.")
        return cls(every_s, keep_s, frozenset(check_name(name, "keyspace") for name in names))


def _seconds(name: str, given: Ttl, least: float, most: float) -> float:
    seconds = to_seconds(given)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not least <= seconds <= most:
        raise InvalidArgument(f"{name} must be from {least:g} to {most:g} seconds, got {given!r}.")
    return seconds


def follow(
    cluster: Cluster, location: Location, how: Following, client: Callable[[str], Client[bytes]], stop: Stop | None
) -> None:
    objects = open_objects(location, cluster.on_progress)
    topology = cluster.topology()  # leave no trace if there is no cluster, or no permission
    for name in how.keyspaces or ():
        topology.keyspace(name)
    for concern in concerns_about(location):  # before the lock creates the directory
        cluster.on_progress(Progress("preparing", warning=concern))
    with (
        objects.locked(FOLLOW_LOCK) as check_lock,
        closing(Follower(cluster, location, objects, how, client, check_lock)) as follower,
    ):
        is_last = False
        while not is_last:
            is_last, due = stop is not None and stop.is_set(), time.monotonic() + how.every_s
            if is_last and not follower.is_following:
                return
            follower.step()
            while (left_s := due - time.monotonic()) > 0 and not (stop is not None and stop.is_set()):
                time.sleep(left_s if stop is None else min(left_s, POLL_S))


@dataclass
class _Series:
    """The watches of a series, and the changes that are not stored yet."""

    cluster_id: str
    identities: dict[str, Identity]
    last: Stored = field(default=Stored("", 0))
    watches: dict[str, Watch[bytes, bytes]] = field(default_factory=dict)
    frames: list[bytes] = field(default_factory=list)
    resources: ExitStack = field(default_factory=ExitStack)
    records: Collection[str] = ()
    base: str = ""
    """The newest backup that it can build on, as of that listing of the records."""


class _SeriesEnded(Exception):
    """Its argument says why."""


class Follower:
    """Requires: the lock of `follow`, which `check_lock` checks."""

    def __init__(
        self,
        cluster: Cluster,
        location: Location,
        objects: Objects,
        how: Following,
        client: Callable[[str], Client[bytes]],
        check_lock: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._location = location
        self._objects = objects
        self._how = how
        self._client = client
        self._check_lock = check_lock
        self._series: _Series | None = None
        self._ended = ""
        """A series that cannot be continued."""
        self._has_stored = False
        self._report_at = self._check_at = 0.0

    @property
    def is_following(self) -> bool:
        return self._series is not None

    def close(self) -> None:
        series, self._series = self._series, None
        if series is not None:
            series.resources.close()

    def step(self) -> Stored | None:
        """Store a mark, after starting or resuming a series if there is none. None: that failed, and was reported.

        Raises the errors that do not pass: a lost lock, a missing right, and a location that has never worked.
        """
        try:
            self._check_lock()
            try:
                return self._mark(self._series or self._open())
            except (_SeriesEnded, CursorExpired, UnknownKeyspace) as error:
                self._end(error.message if isinstance(error, ShardKVError) else str(error))
                return self._mark(self._open())
        except (_SeriesEnded, CursorExpired, UnknownKeyspace) as error:
            self._end(error.message if isinstance(error, ShardKVError) else str(error))
        except RETRIED as error:
            self._cluster.on_progress(Progress("following", problem=error.message))
        except StorageError as error:
            self.close()
            if isinstance(error, StoreLocked):
                self._check_lock()  # else a backup or prune is running
            elif not self._has_stored:
                raise
            self._cluster.on_progress(Progress("following", problem=str(error)))
        return None

    def _end(self, reason: str) -> None:
        if self._series is not None and self._series.last.series:
            self._ended = self._series.last.series
            warning = f"{reason} Starting over with a new backup; the times until it is complete cannot be restored."
            self._cluster.on_progress(Progress("following", warning=warning))
        self.close()

    def _identities(self, topology: Topology) -> dict[str, Identity]:
        views = [
            topology.keyspaces[name] for name in saved_keyspaces(topology) if name in (self._how.keyspaces or [name])
        ]
        return {
            view.name: (topology.keyspace_documents[view.name].first_id, max(shard.term_min for shard in view.shards))
            for view in views
        }

    # Starting

    def _open(self) -> _Series:
        topology = self._cluster.topology()
        identities = self._identities(topology)
        if topology.cluster is None or not identities:
            raise ShardUnavailable("There is no keyspace to follow.")
        changes = StoredChanges(self._objects)
        self._ends = changes.ends
        self._objects.delete([stored.name + PART for stored in changes.unfinished])
        self._check_at = time.monotonic() + CHECK_INTERVAL_S
        self._series = series = _Series(topology.cluster.cluster_id, identities)
        try:
            last = changes.continuable(repository := Repository(self._objects), next(reversed(changes.series), ""))
            if last is not None and (
                loss := lost_ends(changes.ends.values(), changes.series, repository).get(last.series)
            ):
                self._cluster.on_progress(Progress("following", warning=f"{loss} Starting over with a new backup."))
                last = None
            if last is not None and last.series != self._ended and self._fits(changes.header(last), series):
                series.last = last
                self._resume(series, changes.header(last).cursors)
            else:
                self._start(series)
        except RETRIED:
            self.close()
            raise
        return series

    def _fits(self, header: Header, series: _Series) -> bool:
        return header.cluster_id == series.cluster_id and (
            header.identities == series.identities and header.keep_ms == round(1000 * self._how.keep_s)
        )

    def _resume(self, series: _Series, cursors: dict[str, str]) -> None:
        for name, cursor in cursors.items():
            db = series.resources.enter_context(self._client(name))
            series.watches[name] = series.resources.enter_context(db.watch(cursor=cursor))
        notice = f"Continuing the changes after backup {series.last.series} in {self._objects.location}."
        self._cluster.on_progress(Progress("following", notice=notice))

    def _start(self, series: _Series) -> None:
        for name in series.identities:
            db = series.resources.enter_context(self._client(name))
            series.watches[name] = series.resources.enter_context(db.watch(keep=self._how.keep_s))
        backup = create(self._cluster, self._location, full=False, by_follow=True)
        series.last = Stored(backup.id, 0)
        self._store(series, None)
        notice = f"Created backup {backup.id}. Storing the changes every {self._how.every_s:g} s."
        self._cluster.on_progress(Progress("following", notice=notice))

    # Marks

    def _mark(self, series: _Series) -> Stored:
        if time.monotonic() >= self._check_at:
            self._check_stored(series)
        base = self._newest_base(series)
        with closing(self._cluster.retrying(lambda: self._cut(series), lambda error: None)) as cut:
            mark = Mark(base, series.last.number + 1, cut.term, _versions(cut, series.identities))
        self._catch_up(series, mark)
        self._store(series, mark, cut.taken_ms)
        write_ends(self._objects, {**self._ends, series.last.series: End(series.last.name, base)}.values())
        self._cluster.on_progress(Progress("following", stored_ms=cut.taken_ms))
        if time.monotonic() >= self._report_at:
            with suppress(*RETRIED, StorageError):  # the mark is stored; only its reported age stays too high
                self._cluster.change("follow_done", taken_ms=cut.taken_ms, every_ms=round(1000 * self._how.every_s))
                self._report_at = time.monotonic() + REPORT_INTERVAL_S
        return series.last

    def _check_stored(self, series: _Series) -> None:
        def is_intact() -> bool:
            last = StoredChanges(self._objects).continuable(Repository(self._objects), series.last.series)
            return last is not None and (last.series, last.number) == (series.last.series, series.last.number)

        started = time.monotonic()
        if not is_intact():
            with suppress(StoreLocked), self._objects.locked():  # else it may have been `prune`
                if not is_intact():
                    raise _SeriesEnded(f"Changes or their backup in {self._objects.location} are lost or damaged.")
        self._check_at = time.monotonic() + max(CHECK_INTERVAL_S, CHECK_REST * (time.monotonic() - started))

    def _newest_base(self, series: _Series) -> str:
        records = self._objects.sizes(RECORDS).keys()
        if records != series.records or not series.base:
            bases = [*bases_of(Repository(self._objects), series.last.series, series.cluster_id, series.identities)]
            if not bases:
                raise _SeriesEnded("No usable backup is left to build on.")
            series.records, series.base = records, bases[-1].id
        return series.base

    def _cut(self, series: _Series) -> Cut:
        cut = take_cut(self._cluster, marks_of=series.identities)
        if (identities := self._identities(cut.topology)) != series.identities:
            cut.close()
            raise _SeriesEnded(_describe_changes(series.identities, identities))
        return cut

    def _catch_up(self, series: _Series, mark: Mark) -> None:
        """Read all changes up to now. Raises ShardUnavailable if there is no progress for the timeout.

        Changes beyond the mark are no progress: other shards keep delivering them while one is unavailable.
        """
        for name, watch in series.watches.items():
            watch.catch_up()
            end, marked = time.monotonic() + self._cluster.timeout_s, mark.keyspaces[name]
            while not watch.is_caught_up:
                events = [change for page in watch.pages(POLL_S) for change in page.changes]
                self._add(series, name, events)
                if any(version <= marked.at(TOKEN_OF[marked.partition](key)) for version, key, *_ in events):
                    end = time.monotonic() + self._cluster.timeout_s
                elif time.monotonic() > end:
                    raise ShardUnavailable(f"Some shards of keyspace {name!r} do not deliver their changes.")
                if sum(map(len, series.frames)) >= OBJECT_BYTES:
                    self._store(series, None)

    def _add(self, series: _Series, keyspace: str, events: list[wire.Change]) -> None:
        """Add frames with these events. An expiry follows from its put."""
        changes: list[Change] = []
        size = 0
        for version, key, kind, expiry_ms, value in events:
            if kind != wire.EXPIRE:
                changes.append((version, key, expiry_ms, value) if kind == wire.PUT else (version, key, 0, None))
                size += len(key) + len(value or b"") + CHANGE_OVERHEAD_BYTES
            if size >= FRAME_BYTES:
                series.frames.append(encode_frame(encode((keyspace, changes))))
                changes, size = [], 0
        if changes:
            series.frames.append(encode_frame(encode((keyspace, changes))))

    def _store(self, series: _Series, mark: Mark | None, taken_ms: int = 0) -> None:
        every_s, last = self._how.every_s, series.last
        until_ms = taken_ms and taken_ms + round(1000 * (every_s + max(2 * every_s, LATE_S)))
        stored = Stored(last.series, last.number + 1, taken_ms, until_ms)
        cursors = {name: watch.cursor for name, watch in series.watches.items()}
        previous, keep_ms = last.name if last.number else "", round(1000 * self._how.keep_s)
        header = Header(stored.stem, previous, series.cluster_id, keep_ms, series.identities, cursors, mark)
        stored = sized(stored, chunks := encode_object(header, series.frames))
        self._check_lock()
        self._objects.write(stored.name, chunks)
        series.last, series.frames, self._has_stored = stored, [], True


def _describe_changes(before: dict[str, Identity], now: dict[str, Identity]) -> str:
    """Say what has happened to each keyspace that differs."""

    def change(name: str) -> str:
        if name not in before or name not in now:
            return "was created" if name in now else "was dropped"
        return "may have lost data" if before[name][0] == now[name][0] else "was replaced"

    changed = sorted(name for name in before | now if before.get(name) != now.get(name))
    return " ".join(f"Keyspace {name!r} {change(name)}." for name in changed)


def _versions(cut: Cut, keyspaces: Iterable[str]) -> dict[str, Versions]:
    last = {
        shard.id: version
        for node in cut.nodes
        for shard, version in zip(node.shards, node.pinned.versions, strict=True)
    }
    views = [cut.topology.keyspaces[name] for name in keyspaces]
    return {
        view.name: Versions(
            view.partition, [each.start for each in view.shards], [last[each.id] for each in view.shards]
        )
        for view in views
    }
