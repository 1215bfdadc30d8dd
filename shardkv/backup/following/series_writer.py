"""`SeriesWriter`: stores the changes of one keyspace. follow.py has the rules, and changes_format.py the format.

Invariant: the stored cursor is exactly behind the stored changes. Changes stay in memory until a write has succeeded.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from shardkv.backup.cut import Cut, existing_keyspaces
from shardkv.backup.following.confirming import READER_BYTES, Predecessor, reader_of, tagged
from shardkv.backup.following.unstored import UnstoredChanges
from shardkv.backup.location.changes_format import (
    ChangesHeader,
    Identity,
    Mark,
    Stored,
    Versions,
    encode_changes,
    encode_object,
    sized,
)
from shardkv.backup.location.ends import SeriesEnd
from shardkv.backup.location.objects import Objects
from shardkv.client.core.scan import encode_cursor
from shardkv.client.core.watch_cursor import WatchCursor, decode_watch_cursor
from shardkv.control.commands.losses import losses_of
from shardkv.errors import ShardUnavailable, StorageError
from shardkv.limits import MIB
from shardkv.topology.tokens import TOKEN_OF
from shardkv.topology.view import Topology
from shardkv.wire import watch as wire

if TYPE_CHECKING:
    from shardkv.client.blocking.client import Client
    from shardkv.client.blocking.watch import Watch

LATE_S = 5.0
"""A mark stands for the time until the next one is this late, or two intervals if that is more."""
OBJECT_BYTES = 16 * MIB
POLL_S = 0.1


class SeriesEnded(Exception):
    """A series cannot be continued. The argument says why, as a sentence."""


@dataclass(frozen=True)
class WriterContext:
    """What the writers of one `follow` share."""

    objects: Objects
    client: Callable[[str], Client[bytes]]
    check_lock: Callable[[], None]
    every_s: float
    keep_s: float
    timeout_s: float
    tag: bytes
    """See `tag_of`."""

    @property
    def keep_ms(self) -> int:
        return round(1000 * self.keep_s)


def cluster_id_of(topology: Topology) -> str:
    return topology.cluster.cluster_id if topology.cluster is not None else ""


def identity_of(topology: Topology, keyspace: str) -> Identity:
    shards = topology.keyspace(keyspace).shards
    return topology.keyspace_documents[keyspace].first_id, max(shard.term_min for shard in shards)


class SeriesWriter:
    """Call `resume`, or `watch` and `begin`; then `store_moment` for each cut. One thread at a time may use it."""

    def __init__(
        self, context: WriterContext, topology: Topology, keyspace: str, predecessor: Predecessor | None = None
    ) -> None:
        self.keyspace = keyspace
        self.cluster_id = cluster_id_of(topology)
        self.identity = identity_of(topology, keyspace)
        self.last = Stored("", 0)
        self._context = context
        self._resources = ExitStack()
        self._watch: Watch[bytes, bytes] | None = None
        self.reader = tagged(reader_of(context.objects.location, predecessor), context.tag)
        self.untagged_reader = b""
        """That of the earlier release whose series it continues, until its hold is ended."""
        self._cursor = self._first_cursor()
        self._stored_cursor = ""
        self._unstored = UnstoredChanges()
        self._mark: Mark | None = None
        """The last one stored. `_quiet_ms` is the last time at which a cut has found its versions."""
        self._quiet_ms = 0
        self._end: SeriesEnd | None = None
        """None: the next moment needs an object, even if nothing has changed."""

    def _first_cursor(self) -> str:
        """Return the cursor of a watch of all keys that has not started."""
        parts, reader = [wire.WatchPart(None, None)], self.reader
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
        self._mark = header.mark
        self._quiet_ms = quiet_ms

    def watch(self) -> Watch[bytes, bytes]:
        """Return the watch, after starting it if necessary."""
        if self._watch is None:
            with ExitStack() as stack:
                db = stack.enter_context(self._context.client(self.keyspace))
                self._watch = stack.enter_context(db.watch(cursor=self._cursor))
                self._resources.push(stack.pop_all())
        return self._watch

    def begin(self, backup: str) -> None:
        """Start a series. Requires: the backup was taken after the watch had started."""
        self.last = Stored(f"{backup}.{self.identity[0]}", 0)
        self._store(None)

    def check_identity(self, topology: Topology) -> None:
        """Raises SeriesEnded."""
        if self.keyspace not in topology.keyspaces:
            what = "is being replaced" if self.keyspace in existing_keyspaces(topology) else "was dropped"
            raise SeriesEnded(f"It {what}.")
        if topology.keyspace_documents[self.keyspace].is_cache:
            raise SeriesEnded("It has become a cache.")
        identity = identity_of(topology, self.keyspace)
        if cluster_id_of(topology) != self.cluster_id or identity[0] != self.identity[0]:
            raise SeriesEnded("It was replaced.")
        if identity != self.identity:
            raise SeriesEnded("It may have lost data.")

    def store_moment(self, cut: Cut, backup: str) -> SeriesEnd:
        """Store the changes up to a cut. The caller records the result. `backup`: as in a mark."""
        self.check_identity(cut.topology)
        mark = Mark(
            backup=backup,
            first=self.last.number + 1,
            term=cut.term,
            keyspaces={self.keyspace: self._versions(cut)},
            existing=existing_keyspaces(cut.topology),
            losses=losses_of(cut.topology, self.keyspace),
        )
        self._catch_up(mark.keyspaces[self.keyspace])
        before = self._mark
        if before is not None and before.keyspaces == mark.keyspaces:
            self._quiet_ms = cut.taken_ms
            has_moved = self.watch().cursor != self._stored_cursor  # as by an expiry; the old one would expire in time
            if self._end is not None and not has_moved and before == replace(mark, first=before.first):
                return replace(self._end, quiet_ms=cut.taken_ms)
        self._store(mark, cut.taken_ms)
        self._mark = mark
        self._quiet_ms = 0
        self._end = SeriesEnd(self.last.name, backup)
        return self._end

    def _versions(self, cut: Cut) -> Versions:
        last = {
            shard.id: version
            for node in cut.nodes
            for shard, version in zip(node.shards, node.pinned.versions, strict=True)
        }
        view = cut.topology.keyspaces[self.keyspace]
        return Versions(view.partition, [each.start for each in view.shards], [last[each.id] for each in view.shards])

    def _catch_up(self, marked: Versions) -> None:
        """Read all changes up to now. Raises ShardUnavailable if there is no progress for the timeout.

        Changes beyond the mark are no progress: other shards keep delivering them while one is unavailable.
        """
        watch = self.watch()
        watch.catch_up()
        token_of = TOKEN_OF[marked.partition]
        end = time.monotonic() + self._context.timeout_s
        while not watch.is_caught_up:
            if self._unstored.size >= OBJECT_BYTES:
                self._store(None)
            events = self._read(watch)
            self._unstored.add(events, marked)
            if any(version <= marked.at(token_of(key)) for version, key, *_ in events):
                end = time.monotonic() + self._context.timeout_s
            elif time.monotonic() > end and not watch.is_caught_up:
                raise ShardUnavailable("Some shards do not deliver their changes.")

    def _read(self, watch: Watch[bytes, bytes]) -> list[wire.Change]:
        """Return the events that arrive next."""
        try:
            return [change for page in watch.pages(POLL_S) for change in page.changes]
        except StorageError:  # it ends the watch, but another replica may take over
            self._cursor = watch.cursor
            self._watch = None
            self._resources.close()
            raise

    def _store(self, mark: Mark | None, taken_ms: int = 0) -> None:
        context = self._context
        stored = Stored(self.last.series, self.last.number + 1)
        if mark is not None:
            stands_ms = round(1000 * (context.every_s + max(2 * context.every_s, LATE_S)))
            stored = stored._replace(taken_ms=taken_ms, until_ms=taken_ms + stands_ms, quiet_ms=self._quiet_ms)
        header = ChangesHeader(
            name=stored.stem,
            previous=self.last.name if self.last.number else "",
            cluster_id=self.cluster_id,
            keep_ms=context.keep_ms,
            identities={self.keyspace: self.identity},
            cursors={self.keyspace: self.watch().cursor},
            mark=mark,
        )
        chunks = encode_object(header, [*encode_changes(self.keyspace, self._unstored)])
        stored = sized(stored, chunks)
        self._end = None  # a write that fails may still arrive, and would hide the mark before it
        context.check_lock()
        context.objects.write(stored.name, chunks)
        self.last = stored
        self._stored_cursor = header.cursors[self.keyspace]
        self._unstored = UnstoredChanges()
