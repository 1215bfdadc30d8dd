"""The log of a store: the segment that groups are appended to, and the syncs that make them durable.

At most one sync runs at a time, either in the syncer, in which others may be queued, or by hand: `target =
sync_target()`, `target.sync()` in any thread, then `synced(target)`; or `GroupWriter.fail(error)` if it raised.

Invariants:
  - after a failed write or sync the store is poisoned, and nothing more is written or synced;
  - a segment is synced before the next one is created, so only the last segment can have a torn tail. Nothing is
    written to either in the meantime;
  - a segment that is replaced by the next one stays open until the last of its syncs has finished.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from shardkv.errors import StorageError
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.syncer import Done, Syncer, SyncTimes, ThreadSyncer
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.options import Options
from shardkv_node.engine.store_health import StoreHealth

MARK_DELAY_S = 0.02
"""The log gets a sync mark after this long without writes. Consecutive puts need none, since the next group implies it,
and the extra write would slow a synced put by 15%."""

RESERVE_BYTES = 1024 * 1024
"""Log space allocated in advance with durability `always`; less with a small memtable."""

BLOCKING_SYNC_BYTES_MAX = 256 * 1024
"""Maximum size of a sync that may run in the caller."""

_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True, eq=False)
class SyncTarget:
    """A sync of everything in `segment` up to `offset`."""

    segment: LogWriter
    offset: int

    def sync(self) -> None:
        """Sync the segment. Blocks on the disk; any thread may call it. If it raises `StorageError`, call
        `GroupWriter.fail`."""
        self.offset = self.segment.offset  # includes what was written while this sync was queued
        self.segment.sync()


class StoreLog:
    """The segments of one store's log, and their syncs. `clock` returns hybrid clock readings."""

    def __init__(
        self,
        vfs: Vfs,
        directory: str,
        options: Options,
        *,
        store_id: bytes,
        segment: LogWriter,
        closed_segments: list[tuple[int, int]],
        health: StoreHealth,
        syncer: Syncer,
        marker: Syncer,
        clock: Callable[[], int],
    ) -> None:
        """`marker`: waits before sync marks. `segment`: the recovered one, which is continued."""
        self.segment = segment
        """The segment that groups are appended to."""
        self._next: LogWriter | None = None
        """The next segment, once `roll` has created it and until it replaces the current one."""
        self.closed_segments = closed_segments
        """(number, end offset) of the earlier segments whose rows are in active memtables."""
        self.on_failed_sync: Callable[[StorageError], StorageError] = health.poison
        """Called with the error of a failed sync. Returns the error for the writes that waited for it."""
        self._syncs: list[SyncTarget] = []
        """The syncs that are running or scheduled, in the order of their start."""
        self._vfs = vfs
        self._directory = directory
        self._options = options
        self._store_id = store_id
        self._health = health
        self._syncer = syncer
        self.sync_times = syncer.times if isinstance(syncer, ThreadSyncer) else SyncTimes()
        self._marker = marker
        self._clock = clock
        self._waiters: list[tuple[LogWriter, int, Done]] = []
        """(segment, offset, callback): call it once the segment is synced up to this offset."""
        self._mark_pending = False

    def append(self, rows: Sequence[RowsEntry], hlc: int, encoded: bytes = b"") -> int:
        """Log these rows as one group, and schedule the sync that durability `interval` requires. Returns the size of
        the group. A failure poisons the store. `encoded`: the rows as msgpack, if the caller has that already."""
        segment = self.segment
        before = segment.offset
        try:
            end = segment.append_payload(encoded or _encode(rows), hlc)
        except StorageError as error:
            raise self._health.poison(error) from error
        if not self._syncs and self._options.durability == "interval":
            self.schedule_sync()
        return end - before

    # --- syncs ---

    def sync_due(self) -> bool:
        """Whether the group in flight must be synced before it is applied."""
        return self._options.durability == "always" and self.segment.needs_sync

    @property
    def syncing(self) -> bool:
        """Whether a sync is running or scheduled."""
        return bool(self._syncs)

    def sync_target(self) -> SyncTarget:
        """Return the sync to run now. At most one runs at a time."""
        target = SyncTarget(self.segment, self.segment.offset)
        self._syncs.append(target)
        return target

    def start_sync(self, done: Done, *, delay_s: float = 0.0, may_block: bool = False) -> None:
        """Sync everything logged so far, then call `done`, possibly before this returns.

        `done(None)`: it is on disk. `done(error)`: the store is poisoned, and the group in flight aborted.
        `may_block`: this may wait for the disk if little has to be written and recent syncs were fast.
        """
        if self._syncs and not delay_s:
            self._syncer.hurry()  # syncs run in order, and the one ahead may be waiting for its interval
        may_block = may_block and not self._syncs
        target = self.sync_target()
        may_block = may_block and target.offset - self.segment.synced_offset <= BLOCKING_SYNC_BYTES_MAX
        finish = partial(self._on_sync_finished, target, done)
        self._syncer.submit(target.sync, finish, delay_s=delay_s, may_block=may_block)

    def schedule_sync(self) -> None:
        """Sync the log after the sync interval. Repeats while there is unsynced data."""
        if not self.syncing and self.segment.needs_sync:
            self.start_sync(self._continue_schedule, delay_s=self._options.sync_interval_ms / 1000)

    def _continue_schedule(self, error: StorageError | None) -> None:
        if error is None and self._options.durability == "interval":
            self.schedule_sync()

    def sync_soon(self, done: Done) -> None:
        """Sync everything logged so far as soon as possible, in any durability mode.

        Calls `done(None)` when it is on disk, possibly before this returns, or `done(error)` if it never will be.
        """
        refusal = self._health.permanent_refusal()
        if refusal is not None or not self.segment.needs_sync:
            done(refusal)
            return
        self._waiters.append((self.segment, self.segment.offset, done))
        if not self.syncing:
            self.start_sync(self._continue_schedule)
        else:
            self._syncer.hurry()

    def synced(self, target: SyncTarget) -> None:
        """Handle a successful sync. Without further writes, a mark in the log records it; otherwise the next group
        does."""
        self._syncs.remove(target)
        segment = target.segment
        segment.note_synced(target.offset)
        if segment is not self.segment:
            self._close_if_unused(segment)
        elif segment.offset == target.offset and not self._mark_pending:
            self._mark_when_quiet()
        if self._waiters:
            self.answer_waiters(None)

    def _on_sync_finished(self, target: SyncTarget, done: Done, error: StorageError | None) -> None:
        if error is None:
            self.synced(target)
            done(None)
        else:
            done(self.on_failed_sync(error))

    def answer_waiters(self, error: StorageError | None) -> None:
        """Call the waiters of `sync_soon` whose data is synced, and start a sync for the others. With an error, call
        all of them."""
        segment, synced = self.segment, self.segment.synced_offset
        answered = [
            waiter for waiter in self._waiters if error is not None or waiter[0] is not segment or waiter[1] <= synced
        ]
        self._waiters = [waiter for waiter in self._waiters if waiter not in answered]
        for _, _, done in answered:
            done(error)
        if self._waiters and not self.syncing:
            self.start_sync(self._continue_schedule)

    # --- sync marks ---

    def mark(self) -> None:
        """Record in the log that all of it is synced. The mark itself needs no sync."""
        try:
            self.segment.mark(self._clock())
        except StorageError as error:
            self._health.poison(error)

    def _mark_when_quiet(self) -> None:
        """Mark the log as synced after `MARK_DELAY_S` without writes."""
        self._mark_pending = True
        segment, offset = self.segment, self.segment.offset

        def check(_: StorageError | None) -> None:
            self._mark_pending = False
            if self._health.closed or self._health.poisoned or self.segment.needs_sync or self._syncs:
                return  # the next sync, or the one that is running, calls this again
            if self.segment is segment and segment.offset == offset:
                self.mark()
            else:
                self._mark_when_quiet()

        self._marker.submit(lambda: None, check, delay_s=MARK_DELAY_S)

    # --- segments ---

    @property
    def position(self) -> tuple[int, int]:
        """The end of the log: number of the segment, and offset in it."""
        return self.segment.number, self.segment.offset

    def reserve(self, segment: LogWriter) -> None:
        """Allocate space ahead of the writes, if they are synced one by one."""
        if self._options.durability == "always":
            segment.reserve_ahead(min(RESERVE_BYTES, self._options.memtable_bytes_max // 4))

    def roll(self, done: Done) -> None:
        """Sync and close the segment, and start the next one. Then call `done`, possibly before this returns.

        `done(error)`: the store is poisoned. Nothing may be appended before `done` is called.
        """
        if self._syncs:
            self._syncer.hurry()
        target, hlc = self.sync_target(), self._clock()
        self._syncer.submit(partial(self._create_next, target, hlc), partial(self._on_rolled, target, done))

    def _create_next(self, last_sync: SyncTarget, hlc: int) -> None:
        """Sync the segment for the last time, and create the next one. Blocks on the disk."""
        last_sync.segment.trim()
        last_sync.sync()
        number = last_sync.segment.number
        segment = LogWriter.create(
            self._vfs,
            filenames.segment_path(self._directory, number + 1),
            store_id=self._store_id,
            number=number + 1,
            previous=(number, last_sync.offset),
            hlc=hlc,
        )
        self.reserve(segment)
        self._next = segment

    def _on_rolled(self, last_sync: SyncTarget, done: Done, error: StorageError | None) -> None:
        if self._health.closed:
            return
        if self._next is not None:
            self.closed_segments.append((last_sync.segment.number, last_sync.offset))
            self.segment, self._next = self._next, None
        self._on_sync_finished(last_sync, done, error)

    def _close_if_unused(self, segment: LogWriter) -> None:
        """Close a segment that was replaced, unless a sync of it is running or scheduled."""
        if all(target.segment is not segment for target in self._syncs):
            segment.close()

    # --- closing ---

    def stop(self) -> None:
        """Stop the threads. Any thread may call it."""
        self._syncer.close()
        self._marker.close()

    def finish(self) -> None:
        """Sync the log and free the reserved space. Nothing may be written after this. A failure poisons the store."""
        segment = self.segment = self._next or self.segment
        try:
            segment.sync()
            segment.note_synced(segment.offset)
            segment.mark(self._clock())
            segment.trim()
            segment.sync()
        except StorageError as error:
            raise self._health.poison(error) from error

    def close(self) -> None:
        """Close the files."""
        for segment in (self.segment, self._next, *(target.segment for target in self._syncs)):
            if segment is not None:
                segment.close()
