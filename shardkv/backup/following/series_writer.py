"""`SeriesWriter`: stores the changes of one keyspace. follow.py has the rules, and changes_format.py the format.

Invariant: the stored cursor is exactly behind the stored changes. Changes stay in memory until a write has succeeded.
"""

import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import takewhile

from msgspec.structs import replace

from shardkv.backup.cluster import RETRIED
from shardkv.backup.consistent_snapshot import ConsistentSnapshot, existing_keyspaces
from shardkv.backup.following.change_buffer import ChangeBuffer
from shardkv.backup.following.drops import drops_up_to, joined
from shardkv.backup.following.retention_holds import READER_BYTES, Predecessor, reader_of, tagged
from shardkv.backup.location.changes_format import (
    ChangesHeader,
    Identity,
    RecordedRole,
    RestorePoint,
    ShardDrop,
    Stored,
    Versions,
    encode_changes,
    encode_object,
    sized,
)
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.series_ends import SeriesEnd
from shardkv.client.core.scan import encode_cursor
from shardkv.client.core.watch_cursor import WatchCursor, decode_watch_cursor
from shardkv.control.commands.losses import losses_of
from shardkv.control.state.drops import dropped_keys, unfinished_drops
from shardkv.errors import ShardKVError, ShardUnavailable, StorageError
from shardkv.limits import MIB
from shardkv.topology.promotion_lineage import Origin, Upstream
from shardkv.topology.start_history import KnownStarts, all_starts, kinship, starts_to_store
from shardkv.topology.tokens import TOKEN_OF
from shardkv.topology.view import Topology
from shardkv.wire import watch as wire
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.watch import Watch

LATE_S = 5.0
"""A restore point stands for the time until the next one is this late, or two intervals if that is more."""
OBJECT_BYTES = 16 * MIB
POLL_S = 0.1


class SeriesEnded(Exception):
    """A series cannot be continued. The argument says why, as a sentence."""


class SeriesUndone(SeriesEnded):
    """The cluster lacks changes that the series has stored (F18)."""


@dataclass(frozen=True)
class WriterContext:
    """What the writers of one `follow` share."""

    objects: Objects
    client: "Callable[[str], Client[bytes]]"  # noqa: UP037
    check_lock: Callable[[], None]
    every_s: float
    keep_s: float
    timeout_s: float
    tag: bytes
    """See `tag_of`."""
    nodes: Callable[[], Topology]
    """See `Cluster.nodes`."""
    chosen: frozenset[str] | None = None
    rotates_ends: bool = False

    @property
    def keep_ms(self) -> int:
        return round(1000 * self.keep_s)

    def role_in(self, snapshot: ConsistentSnapshot) -> RecordedRole:
        role = snapshot.topology.role
        upstream = None
        if snapshot.summary is not None:
            upstream = snapshot.summary.upstream or Upstream([Origin(role.peer, role.location)])
        return RecordedRole(
            role.changes,
            role.ancestors,
            follows=role.peer if role.is_standby else "",
            tag=self.tag,
            chosen=None if self.chosen is None else sorted(self.chosen),
            state=role.state,
            is_rehearsal=role.is_rehearsal,
            successor=role.peer if role.state == "superseded" else "",
            term_min=role.term_min,
            taken_over=role.taken_over,
            settled=role.settled,
            promotion=role.promotion,
            upstream=upstream,
            emptied=role.emptied,
            tested_before=role.tested,
        )


def _source_ms(snapshot: ConsistentSnapshot) -> int | None:
    """Return the `source_ms` of a point. A cluster that is deleting its data to become a standby has no copy either."""
    role = snapshot.topology.role
    if snapshot.summary is not None:
        return snapshot.summary.taken_ms
    return 0 if role.state == "frozen" and not role.is_switching else None


def cluster_id_of(topology: Topology) -> str:
    return topology.cluster.cluster_id if topology.cluster is not None else ""


def identity_of(topology: Topology, keyspace: str) -> Identity:
    shards = topology.keyspace(keyspace).shards
    return topology.keyspace_documents[keyspace].first_id, max(shard.term_min for shard in shards)


def why_no_proof(stored: KnownStarts | None, topology: Topology) -> str:
    """Return why a cluster may not have the history in which it had these starts (F17). Empty: it has."""
    return {
        "same": "",
        "forked": "The cluster has another history now: it was put back to a snapshot, or is a clone.",
        "unknown": "The cluster cannot prove that it has the same history: its nodes are others, or were started "
        "too often.",
    }[kinship(stored, all_starts(topology))]


class SeriesWriter:
    """Call `resume`, or `watch` and `begin`; then `store_changes` or `store_moment` for each snapshot.

    One thread at a time may use it.
    """

    def __init__(
        self, context: WriterContext, topology: Topology, keyspace: str, predecessor: Predecessor | None = None
    ) -> None:
        self.keyspace = keyspace
        self.cluster_id = cluster_id_of(topology)
        self.identity = identity_of(topology, keyspace)
        self.starts = starts_to_store(topology)
        """The last starts that the cluster was seen to have. It must keep them (F17)."""
        self.last = Stored("", 0)
        self._context = context
        self._resources = ExitStack()
        self._watch: Watch[bytes, bytes] | None = None
        self.reader = tagged(reader_of(context.objects.location, predecessor), context.tag)
        self.untagged_reader = b""
        """The reader of the earlier release whose series it continues, until its hold is ended."""
        self._cursor = self._first_cursor()
        self._stored_cursor = ""
        self._buffer = ChangeBuffer()
        self._point: RestorePoint | None = None
        """The last one stored. `_quiet_ms` is the last time at which a snapshot has found its versions."""
        self._quiet_ms = 0
        self._end: SeriesEnd | None = None
        """None: the next moment needs an object, even if nothing has changed."""
        self.has_all_rows = False
        self._open_drops: list[ShardDrop] = []
        self._last_drops = 0
        """All three as in the next header."""
        self._documents: tuple[str, dict[str, bytes]] | None = None
        self._documents_in = ""
        """The last documents that it has stored, with the backup of their restore point; and their object."""

    def _first_cursor(self, *, lists_rows: bool = False) -> str:
        """Return the cursor of a watch of all keys that has not started."""
        parts, reader = [wire.WatchPart(None, None, frontier=b"" if lists_rows else None)], self.reader
        return encode_cursor(WatchCursor(None, self.keyspace, b"", None, self._context.keep_ms, False, parts, reader))  # noqa: FBT003

    @property
    def stored_cursor(self) -> WatchCursor | None:
        """The cursor of the last object that this writer has stored."""
        return decode_watch_cursor(self._stored_cursor, self.keyspace) if self._stored_cursor else None

    @property
    def has_moment(self) -> bool:
        """Whether the last object that this writer has stored is a moment. Its watch has then reached all shards."""
        return self._end is not None

    def close(self) -> None:
        """Any thread may call this."""
        self._resources.close()

    def can_continue(self, header: ChangesHeader) -> bool:
        return header.identities == {self.keyspace: self.identity} and header.keep_ms == self._context.keep_ms

    def resume(self, last: Stored, header: ChangesHeader, quiet_ms: int) -> None:
        self.last = last
        cursor = decode_watch_cursor(header.cursors[self.keyspace], self.keyspace)
        self.untagged_reader = cursor.reader if len(cursor.reader) == READER_BYTES else b""
        self.reader = tagged(cursor.reader or self.reader, self._context.tag)  # 0.4.0 has stored none
        self._cursor = encode_cursor(replace(cursor, reader=self.reader))
        self._point = header.point
        self._quiet_ms = quiet_ms
        self.has_all_rows = header.has_all_rows
        self._note_drops(header)

    def _note_drops(self, header: ChangesHeader) -> None:
        """`header`: that of the last object."""
        self._open_drops = [*header.open_drops]
        self._last_drops = self.last.number if header.point and header.point.drops else header.last_drops

    def watch(self) -> Watch[bytes, bytes]:
        """Return the watch, after starting it if necessary."""
        if self._watch is None:
            with ExitStack() as stack:
                db = stack.enter_context(self._context.client(self.keyspace))
                self._watch = stack.enter_context(db.watch(cursor=self._cursor))
                self._resources.push(stack.pop_all())
        return self._watch

    def try_to_read_rows(self) -> None:
        """Start the watch with the existing rows, if they fit into one object. It then needs no backup (F12)."""
        self._cursor = self._first_cursor(lists_rows=True)
        no_point = Versions("hash", [0], [0])
        with suppress(ShardKVError):
            watch = self.watch()
            watch.catch_up()
            end = time.monotonic() + self._context.timeout_s
            while not watch.is_caught_up and self._buffer.size < OBJECT_BYTES and time.monotonic() < end:
                self._read(watch, no_point)
            self.has_all_rows = watch.is_caught_up
        if not self.has_all_rows:
            self._close_watch(self._first_cursor())
            self._buffer = ChangeBuffer()
            self._open_drops = []

    def _close_watch(self, next_cursor: str) -> None:
        self._cursor = next_cursor
        self._watch = None
        self._resources.close()

    def begin(self, backup: str) -> None:
        """Start a series. Requires: no backup with this id or a higher number had started when the watch did."""
        self.last = Stored(f"{backup}.{self.identity[0]}", 0)
        with suppress(StorageError, SeriesEnded, *RETRIED):  # the next snapshot repeats the write, and reports errors
            self._store(None)

    def check_identity(self, topology: Topology) -> None:
        """Raises SeriesEnded."""
        self._check_history(topology)
        if self.keyspace not in topology.keyspaces:
            what = "is being replaced" if self.keyspace in existing_keyspaces(topology) else "was dropped"
            raise SeriesEnded(f"It {what}.")
        if topology.keyspace_documents[self.keyspace].is_left_out:
            raise SeriesEnded("It has become a cache.")
        identity = identity_of(topology, self.keyspace)
        if cluster_id_of(topology) != self.cluster_id or identity[0] != self.identity[0]:
            raise SeriesEnded("It was replaced.")
        if identity != self.identity:
            raise SeriesEnded("It may have lost data.")

    def _check_history(self, topology: Topology) -> None:
        if reason := why_no_proof(self.starts, topology):
            raise SeriesEnded(reason)
        known, now = self.starts, starts_to_store(topology)
        if now is not None and (known is None or not now.is_behind(known)):
            self.starts = now
            if known is None or now.nodes != known.nodes:
                self._end = None  # an idle keyspace needs the new proof too

    def store_changes(self, snapshot: ConsistentSnapshot) -> None:
        """Store the changes up to a snapshot, but no restore point: there is no backup to build on yet (F12)."""
        self.check_identity(snapshot.topology)
        self._catch_up(snapshot.versions(self.keyspace))
        if self.watch().cursor != self._stored_cursor:
            self._store(None)

    def store_moment(self, snapshot: ConsistentSnapshot, backup: str) -> SeriesEnd:
        """Store the changes up to a snapshot. The caller records the result. `backup`: as in a restore point."""
        self.check_identity(snapshot.topology)
        documents = snapshot.documents_with_caches
        are_stored = self._documents == (backup, documents)
        point = RestorePoint(
            backup=backup,
            first=self.last.number + 1,
            term=snapshot.term,
            role=self._context.role_in(snapshot),
            keyspaces={self.keyspace: snapshot.versions(self.keyspace)},
            existing=snapshot.existing,
            losses=losses_of(snapshot.topology, self.keyspace),
            definition=snapshot.topology.keyspace_documents[self.keyspace],
            documents=None if are_stored else documents,
            documents_in=self._documents_in if are_stored else "",
            revision=snapshot.topology.revision,
            source_ms=_source_ms(snapshot),
        )
        self._catch_up(point.keyspaces[self.keyspace])
        point, closed = self._with_drops(point, snapshot.topology)
        before = self._point
        if before is not None and before.keyspaces == point.keyspaces:
            # If so, an end could not show this snapshot.
            has_clock_fallen = snapshot.taken_ms < max(self._quiet_ms, self.last.taken_ms)
            self._quiet_ms = snapshot.taken_ms
            has_moved = self.watch().cursor != self._stored_cursor  # as by an expiry; the old one would expire in time
            as_before = replace(point, first=before.first, revision=before.revision, source_ms=before.source_ms)
            if self._end is not None and not has_moved and not has_clock_fallen and before == as_before:
                return replace(self._end, quiet_ms=snapshot.taken_ms, source_ms=point.source_ms)
        self._store(point, snapshot.taken_ms, closed)
        self._documents = backup, documents
        self._documents_in = point.documents_in or self.last.name
        self._point = replace(
            point, drops=[], documents=None, documents_in=self._documents_in
        )  # as an idle one would be
        self._quiet_ms = 0
        self._end = SeriesEnd(
            self.last.name,
            backup,
            source_ms=point.source_ms,
            cluster_id=self.cluster_id,
            role_changes=snapshot.topology.role.changes,
        )
        return self._end

    def _with_drops(self, point: RestorePoint, topology: Topology) -> tuple[RestorePoint, set[ShardDrop]]:
        """Add the drops before its snapshot to a point. Also return the parts of the ended ones. Raises SeriesEnded."""
        point_versions = point.keyspaces[self.keyspace]
        running = {dropped_keys(job) for job in unfinished_drops(topology) if job.args["drop"] == self.keyspace}
        drops, dropping, closed = [], [], set[ShardDrop]()
        for keys, parts in drops_up_to(point_versions, self._open_drops).items():
            drop = joined(point_versions.partition, parts)
            if keys in running:
                dropping.append(drop)
            elif drop.is_complete:
                drops.append(drop)
                closed.update(parts)
            else:  # tables cannot be clipped by hash token, so a backup with other shards could not repeat it
                raise SeriesEnded("A range was dropped in only some of its shards.")
        return replace(point, drops=drops, dropping=dropping), closed

    def _catch_up(self, point_versions: Versions) -> None:
        """Read all changes up to a restore point. Raises ShardUnavailable if there is no progress for the timeout.

        Changes beyond the restore point are no progress: other shards keep delivering them while one is unavailable.
        """
        watch = self.watch()
        watch.catch_up()
        token_of = TOKEN_OF[point_versions.partition]
        end = time.monotonic() + self._context.timeout_s
        while not watch.is_caught_up:
            if self._buffer.size >= OBJECT_BYTES:
                started = time.monotonic()
                self._store(None)
                end += time.monotonic() - started  # a slow location is not the fault of a shard
            pages = self._read(watch, point_versions)
            watch._strike_off([page.part for page in pages if _has_passed(page, point_versions)])
            if any(version <= point_versions.at(token_of(key)) for page in pages for version, key, *_ in page.changes):
                end = time.monotonic() + self._context.timeout_s
            elif time.monotonic() > end and not watch.is_caught_up:
                raise ShardUnavailable("Some shards do not deliver their changes.")

    def _read(self, watch: Watch[bytes, bytes], point_versions: Versions) -> list[wire.WatchPage]:
        """Take the pages that arrive next, and return them. `marked`: the next restore point."""
        try:
            pages = watch.pages(POLL_S)
        except StorageError:  # it ends the watch, but another replica may take over
            self._close_watch(watch.cursor)
            raise
        for page in pages:
            part = page.part
            assert part.low is not None
            assert part.position is not None
            drops = [
                ShardDrop(
                    start, stop or None, part.low, part.high, parent, part.position[0], version, self.last.number + 1
                )
                for version, start, _, parent, stop in takewhile(lambda change: change[2] == wire.DROP, page.changes)
            ]
            self._open_drops += drops
            self._buffer.add(page.changes[len(drops) :] + page.listed, point_versions)
        return pages

    def _store(self, point: RestorePoint | None, taken_ms: int = 0, closed: Collection[ShardDrop] = ()) -> None:
        context = self._context
        self._check_history(context.nodes())  # the watch may have continued in a cluster that was put back
        stored = Stored(self.last.series, self.last.number + 1)
        if point is not None:
            stands_ms = round(1000 * (context.every_s + max(2 * context.every_s, LATE_S)))
            stored = stored._replace(taken_ms=taken_ms, until_ms=taken_ms + stands_ms, quiet_ms=self._quiet_ms)
        header = ChangesHeader(
            name=stored.stem,
            previous=self.last.name if self.last.number else "",
            cluster_id=self.cluster_id,
            keep_ms=context.keep_ms,
            identities={self.keyspace: self.identity},
            cursors={self.keyspace: self.watch().cursor},
            point=point,
            open_drops=[part for part in self._open_drops if part not in closed],
            last_drops=self._last_drops,
            has_all_rows=self.has_all_rows,
            starts=self.starts,
        )
        chunks = encode_object(header, [*encode_changes(self.keyspace, self._buffer)])
        stored = sized(stored, chunks)
        self._end = None  # a write that fails may still arrive, and would hide the restore point before it
        context.check_lock()
        context.objects.write(stored.name, chunks)
        self.last = stored
        self._stored_cursor = header.cursors[self.keyspace]
        self._buffer = ChangeBuffer()
        self._note_drops(header)


def _has_passed(page: wire.WatchPage, point_versions: Versions) -> bool:
    """Return whether a page has a write from after a restore point, so that nothing from before it can follow (F13).

    Positions, expiries and drops prove nothing: their versions may be above those of a later snapshot.
    """
    writes = (version for version, _, kind, _, _ in reversed(page.changes) if kind in (wire.PUT, wire.DELETE))
    return next(writes, 0) > max(point_versions.last[point_versions.within((page.part.low, page.part.high))])
