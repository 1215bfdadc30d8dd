"""Ingest-behind puts a saved tablet under a live one: a split with one child, which has the files of both (F8).

The child shares the saved files, unless they also have keys of other hash tokens, or a range was deleted in only some
of the tokens. The live tablet is rewritten only if it may have rows that the saved state supersedes.

Invariants: every remaining row of the live tablet, also a delete, hides the saved row of its key. No cursor of a watch
leads into the child, since no change row has the saved keys.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import pairwise

from shardkv.wire.spans import Span
from shardkv_node.engine.compaction.job import CompactionJob, Superseded
from shardkv_node.engine.compaction.picker import LEVELS_MAX, pick_part, runs_of
from shardkv_node.engine.rows.merge import merge_newest, merge_rounds
from shardkv_node.engine.split_merge.deleted_ranges import deleted_at, shares_of
from shardkv_node.engine.split_merge.range_drop import head_job, without
from shardkv_node.engine.split_merge.rewrite import Levels, TabletRewrite, copied_hidden_tablets, cut_levels
from shardkv_node.engine.store_core import StoreCore
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.hidden_keys import DELETED_RANGES, DELETED_RANGES_END, DeletedRange, parse_deleted_range
from shardkv_node.engine.writes.history_rows import HEAD, decode_head


@dataclass(frozen=True)
class SavedRows:
    """The rows of a saved tablet that go under a live one."""

    tablet: int
    keys: Span
    hash_tokens: tuple[int, int | None]
    """In a range keyspace: all."""
    has_other_tokens: bool
    """Whether the tablet has more than these."""
    superseded: Superseded
    loss_term: int
    """The ranges that were deleted since a loss of this term, or a later one, are left out."""
    dropped: Sequence[DeletedRange]
    """The deleted ranges that the tablet has no row for."""
    is_last: bool
    """Whether no loss remains afterward, so that the child need not remember the deleted ranges."""


class IngestBehind(TabletRewrite):
    """An ingest-behind in progress. Create it with `Splitter.ingest_behind`."""

    def __init__(
        self, core: StoreCore, flush: Callable[[], None], tablet: Tablet, child: Tablet, saved: SavedRows
    ) -> None:
        stored = core.catalog.state.tablets[tablet.number]
        has_old_rows = stored.flushed_version < saved.superseded.highest or any(
            saved.superseded.may_be_in(meta) for metas in stored.levels for meta in metas
        )
        what = f"The ingest-behind of tablet {tablet.number}"
        super().__init__(what, core, flush, [tablet], [child], rewrite=has_old_rows, superseded=saved.superseded)
        self._saved = saved
        self._saved_levels = _within(self._catalog.levels_of(saved.tablet), *saved.keys)
        self._catalog.pin(self._saved_levels)
        self._shares = shares_of(saved.hash_tokens, self._deleted_ranges())
        """Later deletes cover all tokens of the shard, so they need no further shares."""
        self._copies = saved.has_other_tokens or len(self._shares) > 1
        self._share_ends: list[int] = []
        """For each share that is copied: the number of copied tables after it."""
        self._cut_from: bytes | None = b""
        """The saved keys of the next share are copied up to this one. None: all are."""
        self._outputs[saved.tablet] = _no_tables()

    def _step(self) -> None:
        if not self._copies or len(self._share_ends) == len(self._shares):
            super()._step()
            return
        start = self._cut_from
        task = None if start is None else pick_part(self._saved_levels, self._picker, start, self._catalog.files.points)
        if task is None:
            self._share_ends.append(len(self._outputs[self._saved.tablet][-1]))
            self._cut_from, self._step_again = b"", True
            return
        self._cut_from, self._job_running = task.stop, True
        self._job = CompactionJob(
            **self._jobs.output(lowest=True),
            tablet=self._saved.tablet,
            runs=self._jobs.inputs(task.runs),
            drop_tombstones=False,  # the state from before an earlier loss may follow
            start=task.start,
            stop=task.stop,
            hash_tokens=self._shares[len(self._share_ends)],
            bytes_per_s=self._jobs.options.compaction_bytes_per_s,
            memory_bytes=self._jobs.compaction_memory_bytes,
        )
        self._jobs.submit(self._job, self._on_job_done)

    def _finish(self) -> bool:
        (tablet,), (child,), saved = self.sources, self.new_tablets, self._saved
        if self._start_head_job():
            return False
        above = self._outputs[child.number] if self._rewrites else self._catalog.levels_of(tablet.number)
        child.last_version = max(tablet.last_version, saved.superseded.highest)
        created = [(child, _as_levels([*self._saved_runs(), *runs_of(above)]))]
        for hidden, shared in copied_hidden_tablets(self._core, tablet, [child]):
            assert tablet.records is not None
            levels = without(shared, DELETED_RANGES, DELETED_RANGES_END) if saved.is_last else shared
            if head := self._outputs.get(tablet.records.number):
                levels = [[*levels[0], *head[0]], *levels[1:]]
            created.append((hidden, levels))
        used = {meta.file_name for _, levels in created for metas in levels for meta in metas}
        self._activate(created)
        self._catalog.discard(meta for meta in self._new_tables() if meta.file_name not in used)
        return True

    def _start_head_job(self) -> bool:
        """Write a head without positions, so that no joint leads into the child. Returns False if none is due."""
        records = self.sources[0].records
        if records is None or records.number in self._outputs or (row := records.get_row(HEAD)) is None:
            return False
        head = decode_head(row[0])
        head.pieces, head.dropped = [], []
        self._outputs[records.number], self._job_running = _no_tables(), True
        self._jobs.submit(head_job(self._jobs, records.number, head, row[1]), self._on_job_done)
        return True

    def _saved_runs(self) -> list[list[TableMeta]]:
        """Return the saved tables, clipped around the deleted ranges."""
        deleted, runs, sources = self._deleted_ranges(), [], [self._saved_levels]
        if self._copies:
            copied = self._outputs[self._saved.tablet][-1]
            sources = [[*_no_tables()[1:], copied[start:stop]] for start, stop in pairwise([0, *self._share_ends])]
        for (token, _), levels in zip(self._shares, sources, strict=True):
            runs += runs_of(reduce(lambda left, keys: without(left, *keys), deleted_at(token, deleted), levels))
        return runs

    def _deleted_ranges(self) -> list[DeletedRange]:
        records, saved = self.sources[0].records, self._saved
        rounds = merge_rounds(records.sources(), DELETED_RANGES, DELETED_RANGES_END) if records else ()
        found = (parse_deleted_range(key) for parts in rounds for key in merge_newest(parts, drop_tombstones=True).keys)
        return [each for each in (*saved.dropped, *found) if each.loss_term >= saved.loss_term]

    def _release(self) -> None:
        super()._release()
        self._catalog.unpin(self._saved_levels)


def _no_tables() -> Levels:
    return [[] for _ in range(LEVELS_MAX)]


def _within(levels: Levels, start: bytes, stop: bytes | None) -> Levels:
    levels = cut_levels(levels, start)[1]
    return levels if stop is None else cut_levels(levels, stop)[0]


def _as_levels(runs: list[list[TableMeta]]) -> Levels:
    """Give a level to each of the oldest runs, and put the others on level 0. Level 1 stays free for compactions."""
    levels, deep = _no_tables(), LEVELS_MAX - 2
    for place, run in enumerate(runs[:deep]):
        levels[LEVELS_MAX - 1 - place] = run
    levels[0] = [meta for run in runs[deep:] for meta in run]
    return levels
