"""`ColdWrites`: fetches what a WRITE will read, before it is queued.

A group is sequenced in one step, which reads the rows behind conditions, increments and sizes, and the records of write
ids. If it waited for the disk, so would the whole node. So a frame that needs the disk waits here first, and other
writes pass it, as concurrent requests may.

Invariant: a frame that waits has had no effect. It is handled again from the start, as if it had just arrived.
"""

from collections.abc import Callable, Iterator
from itertools import repeat

from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.checks import CHECK, DELETE, EXPIRE, POP, PUT
from shardkv.wire.frames import WANT_EXISTED, Write
from shardkv_node.disk_reads import DiskReads, Lookup
from shardkv_node.engine.rows.columns import expand_kinds
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.hidden_keys import POPPED_SUFFIX
from shardkv_node.engine.writes.history_rows import TIMERS
from shardkv_node.ownership import Ownership
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.write_frames import is_shared

_PLAIN = bytes((PUT, DELETE, CHECK))
"""The kinds of rows that read their key only if they have a condition."""


class ColdWrites:
    """The writes of one node that wait for the disk. `repeat`: handles a request again, without a new check here."""

    def __init__(
        self,
        store: Store,
        ownership: Ownership,
        committer: Committer,
        disk: DiskReads,
        repeat: Callable[[OpenRequest], None],
    ) -> None:
        self._tablets = store.catalog.tablets
        self._watched = store.writer.history.recorded
        self._ownership = ownership
        self._committer = committer
        self._disk = disk
        self._repeat = repeat

    def hold_if_cold(self, opened: OpenRequest, frame: Write) -> bool:
        """Take over a frame that needs the disk or a long step, and return whether it did. It must be checked."""
        if self._disk.are_in_memory(self._lookups(frame)):
            return False
        if not self._disk.puts_off(opened, frame, is_shared=is_shared(opened.connection, frame)):
            self._disk.start(self._fetch(opened, frame))
        return True

    async def _fetch(self, opened: OpenRequest, frame: Write) -> None:
        lookups = self._lookups(frame, takes_notes=len(frame.keys) > 1)
        if await self._disk.wait_for(opened, frame, lookups, is_shared=is_shared(opened.connection, frame)):
            self._repeat(opened)

    def _lookups(self, frame: Write, *, takes_notes: bool = False) -> Iterator[Lookup]:
        """Yield the lookups that the frame's writes may make. Every write passes here, and most need none."""
        served, tablets = self._ownership.tablets, self._tablets
        routes, sessions, kinds = frame.routes or (), frame.sessions, frame.kinds
        if sessions is not None:
            ids = zip(routes, sessions, strict=True) if isinstance(sessions, list) else zip({*routes}, repeat(sessions))
            for route, session in ids:
                records = tablets[served[route]].records if route in served else None
                if records is not None and records.active.get(session) is None:
                    yield records.touch, session
                    if frame.again:  # the retry of a pop gets its value from a second row
                        yield records.touch, session + POPPED_SUFFIX
        is_plain = kinds in (PUT, DELETE) or (isinstance(kinds, bytes) and not kinds.strip(_PLAIN))
        reads_rows = not is_plain or bool(frame.want & WANT_EXISTED)
        ends_timers = kinds != PUT and bool(self._watched)  # a delete looks up the timer of a watched key
        sized = self._committer.sized
        if reads_rows or frame.expected or ends_timers or (sized and not sized.isdisjoint(map(served.get, {*routes}))):
            each_kind, versions = expand_kinds(kinds, len(frame.keys)), frame.expected or repeat(None)
            for route, key, kind, version in zip(routes, frame.keys, each_kind, versions, strict=False):
                if route not in served:
                    continue
                tablet = tablets[served[route]]
                if kind in (EXPIRE, POP):  # they log or return the value
                    yield tablet.touch, key
                elif reads_rows or version is not None or tablet.number in sized:
                    yield tablet.note if takes_notes else tablet.touch_head, key
                if ends_timers and tablet.number in self._watched and tablet.records is not None:
                    yield tablet.records.touch, TIMERS + key
