"""Freezes the active memtables of a store, all together, and passes them to a flush.

Invariants:
  - memtables are frozen only between groups, together with their log segment: so the segments of a
    generation hold the same rows as its memtables, and are deleted after their flush;
  - a freeze waits for the disk in the background, which delays writes, but not reads. A long unsynced part of the
    segment is synced before, while writes continue. Full memtables also let deletions of files finish first;
  - a node freezes a few tablets at a time. Writes wait until the last step, so all still end at the same group.
"""

from collections.abc import Callable
from functools import partial

from shardkv.errors import StorageError
from shardkv_node.engine.compaction.flusher import Generation
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.tables.row_cache import RowCache
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.write_admission import WriteAdmission

FREEZE_UNSYNCED_BYTES = 1024 * 1024
"""A segment with more unsynced bytes than this is synced before the freeze."""
FROZEN_TABLETS_MAX = 64
"""Tablets that are frozen in one step, which then takes about a millisecond."""


class Freezer(StorePart):
    """Freezes the memtables of one store."""

    def __init__(self, core: StoreCore, admission: WriteAdmission) -> None:
        super().__init__(core)
        self.on_synced: Callable[[], None] = lambda: None
        """Called after a sync that makes a freeze short."""
        self.was_full = False
        """Whether the last freeze was one of full memtables, so that the active ones continue a long run of writes."""
        self._admission = admission
        self._background = core.background

    @property
    def rows(self) -> int:
        """Number of rows in active memtables."""
        return sum(len(tablet.active) for tablet in self._catalog.tablets.values())

    def flush(self) -> None:
        """Freeze the memtables, then flush them. It is finished when `Maintenance.flushed`.

        Raises the error of `WriteAdmission.refusal`. Requires: no group in flight.
        """
        self._admission.require(deletes_only=True)  # a flush frees as much log as it writes tables
        if self._groups.freezing:
            return
        self._groups.require_idle()
        if self.rows:
            self.freeze()
        else:
            self._maintenance.schedule()

    def flush_soon(self) -> None:
        """Freeze the memtables, then flush them, if that delays writes only for a moment. Otherwise do nothing, and
        call it again later. Raises the error of `WriteAdmission.refusal`."""
        self._admission.require(deletes_only=True)
        if self._groups.idle and self._admission.may_freeze and self.is_short():
            self.freeze()

    def freeze_if_full(self) -> None:
        """Freeze the memtables if they have reached their limit, and if that delays writes only for a moment."""
        if (
            self._admission.memtables_full
            and self._health.may_change_files
            and self._groups.idle
            and self._admission.may_freeze
            and self.is_short()
            and not (self.is_disk_busy and self._may_grow())
        ):
            self.freeze(cached=False)
            self.was_full = True

    @property
    def is_disk_busy(self) -> bool:
        """Whether the syncs of a freeze would wait for deletions, and delay writes that otherwise need no sync."""
        return self._options.durability != "always" and self._catalog.files.is_removing

    def _may_grow(self) -> bool:
        """Whether the memtables and their segment exceed their limits by less than a quarter."""
        bytes_max = self._admission.memtable_bytes_max
        return self._groups.active_bytes < bytes_max * 5 // 4 and self._log.segment.offset < bytes_max * 5 // 2

    def is_short(self) -> bool:
        """Whether little of the segment is unsynced, so that a freeze does not delay writes for long.

        If not, this starts a sync in the background. Until it finishes, the memtables may exceed their limit by up to a
        quarter.
        """
        segment, bytes_max = self._log.segment, self._admission.memtable_bytes_max
        unsynced_max = min(FREEZE_UNSYNCED_BYTES, bytes_max // 8)
        if self._options.durability == "always" or segment.offset - segment.synced_offset <= unsynced_max:
            return True
        if not self._may_grow():
            return True
        if not self._log.syncing:
            self._log.start_sync(lambda _: self.on_synced())
        return segment.offset - segment.synced_offset <= unsynced_max

    def freeze(self, *, cached: bool = True) -> None:
        """Start the next log segment, then pass the memtables to a flush. Until then, `WriteAdmission.stalled` is true.
        A failure poisons the store.

        `cached`: keep the rows in the row cache while it has room. During long loads, that would only cost time and
        memory.
        """
        self._groups.freezing, self.was_full = True, False
        self._log.roll(partial(self._on_rolled, cached=cached))

    def _on_rolled(self, error: StorageError | None, *, cached: bool) -> None:
        if error is None:
            self._freeze_some([*self._catalog.tablets.values()], {}, cached=cached)
        else:
            self._maintenance.resume()

    def _freeze_some(self, waiting: list[Tablet], frozen: dict[Tablet, Memtable], *, cached: bool) -> None:
        """Replace the active memtables of the `waiting` tablets with empty ones, and add them to `frozen`."""
        if self._health.closed:
            return
        later = self._core.jobs.later
        count = FROZEN_TABLETS_MAX if later else len(waiting)
        for tablet in waiting[:count]:
            if tablet.number in self._catalog.tablets and len(tablet.active):
                frozen[tablet] = tablet.freeze(cached=cached)
                self._background.submit(partial(_update_cache, self._catalog.row_cache(tablet.number), tablet))
        if later and len(waiting) > count:
            later(partial(self._freeze_some, waiting[count:], frozen, cached=cached))
            return
        self._groups.freezing = False
        self._pass_to_flush(frozen)
        self._groups.run_waiting()
        self._maintenance.resume()

    def _pass_to_flush(self, frozen: dict[Tablet, Memtable]) -> None:
        """Requires: nothing was written since the log segment was replaced."""
        segments, self._log.closed_segments = self._log.closed_segments, []
        tablets = self._catalog.tablets
        flushed = {number: tablet.flushed_version for number, tablet in self._catalog.state.tablets.items()}
        generation = Generation(
            segments=segments,
            next_segment=self._log.segment.number,
            # Also tablets whose writes left no row: their versions are deleted with the segments.
            upto={n: tablet.last_version for n, tablet in tablets.items() if tablet.last_version > flushed[n]},
            # Between two steps, a split may have flushed a tablet alone.
            memtables={tablet.number: memtable for tablet, memtable in frozen.items() if memtable in tablet.frozen},
            resident_bytes=self._groups.active_bytes,
        )
        self._groups.active_bytes = 0
        self._flusher.frozen.append(generation)


def _update_cache(rows: RowCache, tablet: Tablet) -> bool:
    """A background step. Once writes go on, caching the frozen rows would take the interpreter from them."""
    return rows.take_some(is_idle=not len(tablet.active))
