"""Merges the dedupe records of two tablets into those of the merged tablet, in passes, while writes continue.

    first   all records in tables, for the lowest level
    next    sessions with records in tables flushed since the previous pass; each pass writes to the next higher level
    last    the same, with both tablets fenced and everything flushed, for level 0

So the time during which writes are rejected does not grow with the number of sessions. For a session of a later pass,
the other tablet's record is looked up, and both are merged from scratch: the result of an earlier pass is not read, but
hidden by the new row.

Invariants:
  - a session that is in no later pass did not change in either tablet since an earlier one. So all passes together have
    the same result as a single one at the end, except for records that expired in between;
  - until `release`, the new tables are in no tablet's levels, and the tables to read are pinned.
"""

from collections.abc import Callable, Sequence
from functools import partial

from shardkv.errors import ShardKVError
from shardkv_node.engine.compaction.job import DedupeMergeJob
from shardkv_node.engine.compaction.picker import Levels, runs_of
from shardkv_node.engine.compaction.worker_protocol import Outcome
from shardkv_node.engine.store_core import StoreCore
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tablets.tablet import Tablet

PASSES_MAX = 4
SESSIONS_MAX = 500
"""Approximate maximum number of sessions in the last pass."""


class DedupeMerge:
    """Merge of the dedupe records of two tablets. `begin` passes until it is not `behind`, then the last one. Runs one
    job at a time."""

    def __init__(self, core: StoreCore, sources: tuple[Tablet, Tablet], merged: int, boundary: bytes | int) -> None:
        self.passes = 0
        """Number of passes started."""
        self.levels: list[list[TableMeta]] = [[] for _ in range(PASSES_MAX)]
        """The new tables, by level."""
        self._catalog, self._jobs, self._flusher = core.catalog, core.jobs, core.flusher
        self._sources = sources
        self._merged = merged
        self._boundary = boundary
        self._tracked: list[int | None] = [None, None]
        """By side: number of the hidden tablet whose flushes are tracked; None: it does not exist yet."""
        self._unread: list[list[TableMeta]] = [[], []]
        """By side: the tables of dedupe records that no pass has read yet. Pinned for each side: after a split, both
        have the same files."""
        self._released = False

    @property
    def behind(self) -> bool:
        """Whether to run another pass before the last one."""
        return self.passes == 0 or (self.passes < PASSES_MAX - 1 and self._sessions_left() > SESSIONS_MAX)

    @property
    def unread(self) -> list[TableMeta]:
        """The tables that were flushed since the last pass."""
        return [*self._unread[0], *self._unread[1]]

    def begin(self, on_done: Callable[[ShardKVError | None], None], *, last: bool = False) -> bool:
        """Start a pass. `on_done` is called when it finishes, with its error or None. Returns False if there is nothing
        to do."""
        level = 0 if last else PASSES_MAX - 1 - self.passes
        levels_by_side = [self._track_flushes(side) for side in (0, 1)]
        new, self._unread = self._unread, [[], []]
        runs = (
            [runs_of(levels) for levels in levels_by_side]
            if self.passes == 0
            else [[[meta] for meta in one] for one in new]
        )
        looked_up = [[] if self.passes == 0 else self._jobs.inputs(runs_of(levels)) for levels in levels_by_side]
        self.passes += 1
        if not any(runs):
            return False
        pinned = [*([metas] for metas in new), *levels_by_side]
        for levels in levels_by_side:
            self._catalog.pin(levels)
        job = DedupeMergeJob(
            **self._jobs.output(),
            tablet=self._merged,
            left=self._jobs.inputs(runs[0]),
            right=self._jobs.inputs(runs[1]),
            looked_up=(looked_up[0], looked_up[1]),
            boundary=self._boundary,
            urgent=last,
        )
        self._jobs.submit(job, partial(self._on_pass_done, pinned, level, on_done))
        return True

    def release(self) -> None:
        """Stop. The new tables remain; those of a running pass are discarded when it finishes."""
        self._released = True
        for number in self._tracked:
            if number is not None:
                self._flusher.on_flushed.pop(number, None)
        for metas in self._unread:
            self._catalog.unpin([metas])
        self._unread = [[], []]

    def _track_flushes(self, side: int) -> Levels:
        """Return the levels of this side's dedupe records, and track flushes to them from now on."""
        records = self._sources[side].records
        if records is None:
            return []
        levels = self._catalog.levels_of(records.number)
        if self._tracked[side] is None:
            self._tracked[side] = records.number
            self._flusher.on_flushed[records.number] = partial(self._note_flushed, side)
            self._note_flushed(side, [meta for run in runs_of(levels) for meta in run])
        return levels

    def _note_flushed(self, side: int, metas: list[TableMeta]) -> None:
        self._catalog.pin([metas])
        self._unread[side] += metas

    def _sessions_left(self) -> int:
        """Return an upper bound for the number of sessions that no pass has read yet."""
        records = [tablet.records for tablet in self._sources if tablet.records is not None]
        in_memory = sum(len(memtable) for one in records for memtable in one.memtables())
        return in_memory + sum(meta.count for meta in self.unread)

    def _on_pass_done(
        self,
        pinned: Sequence[Sequence[Sequence[TableMeta]]],
        level: int,
        on_done: Callable[[ShardKVError | None], None],
        outcome: Outcome,
    ) -> None:
        for levels in pinned:
            self._catalog.unpin(levels)
        try:
            metas = self._jobs.open_outputs(outcome).get(self._merged, [])
        except ShardKVError as error:
            on_done(error)
            return
        if self._released:
            self._catalog.discard(metas)
        else:
            self.levels[level] = metas
        on_done(None)
