"""Flushes the last rows of fenced tablets from memory, so that a split or merge waits for no other tablet or job.

Invariants:
  - the tables are installed only if the tablets got no write in the meantime, so they replace all of their memtables;
  - the log is synced before that, so a power failure still loses only the latest writes of the store;
  - the log keeps these rows until the next regular flush, which skips them by `flushed_version`.
"""

from collections.abc import Callable, Sequence

from shardkv.errors import ShardKVError, StorageError
from shardkv_node.engine.compaction.job import MemoryFlushJob
from shardkv_node.engine.compaction.worker_protocol import Outcome
from shardkv_node.engine.manifest.manifest import Edit, FlushedEdit, TablesEdit
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tablets.tablet import Tablet


class FinalFlush(StorePart):
    """One such flush. `on_done` gets its error, or None. Tablets that were written to are then still unflushed."""

    def __init__(
        self, core: StoreCore, tablets: Sequence[Tablet], on_done: Callable[[ShardKVError | None], None]
    ) -> None:
        super().__init__(core)
        self._versions = {tablet: tablet.last_version for tablet in tablets if has_rows_in_memory(tablet)}
        self._on_done = on_done
        self._waits_for = 2
        """The job and the sync of the log, which run at the same time."""
        self._tables: dict[int, list[TableMeta]] = {}
        self._error: ShardKVError | None = None

    def start(self) -> None:
        """`on_done` may be called before this returns. Requires: no group in flight."""
        cells = {tablet.number: _cells(tablet) for tablet in self._versions}
        self._log.sync_soon(self._on_part_done)
        self._core.jobs.submit(MemoryFlushJob(**self._core.jobs.output(), urgent=True, cells=cells), self._on_written)

    def _on_written(self, outcome: Outcome) -> None:
        try:
            self._tables = self._core.jobs.open_outputs(outcome)
        except ShardKVError as error:
            self._error = error
        self._on_part_done(None)

    def _on_part_done(self, error: StorageError | None) -> None:
        self._error = self._error or error
        self._waits_for -= 1
        if self._waits_for:
            return
        if self._error is None and self._health.may_change_files:
            try:
                self._install([tablet for tablet in self._versions if self._is_unchanged(tablet)])
            except ShardKVError as failure:
                self._error = failure
        self._catalog.discard(meta for metas in self._tables.values() for meta in metas)
        self._on_done(self._error or (None if self._health.may_change_files else self._health.closed_error()))

    def _is_unchanged(self, tablet: Tablet) -> bool:
        """The change may have been aborted since, and a regular flush may have been faster."""
        return (
            tablet.number in self._catalog.tablets
            and tablet.last_version == self._versions[tablet]
            and has_rows_in_memory(tablet)
        )

    def _install(self, tablets: list[Tablet]) -> None:
        if not tablets:
            return
        written = [meta for tablet in tablets for meta in self._tables[tablet.number]]
        edits: list[Edit] = [self._catalog.numbers_after(written)]
        for tablet in tablets:
            edits.append(TablesEdit(tablet.number, [(0, meta) for meta in self._tables[tablet.number]], []))
            edits.append(FlushedEdit(tablet.number, tablet.last_version))
        self._catalog.commit(edits, waits=False)
        for tablet in tablets:
            self._groups.active_bytes = max(0, self._groups.active_bytes - tablet.active.resident_bytes)
            tablet.freeze(cached=False)
            self._flusher.note_flushed_alone(tablet, self._tables.pop(tablet.number))
        self._maintenance.wake_writers()  # the memtables have room again


def has_rows_in_memory(tablet: Tablet) -> bool:
    """Unlike `Tablet.in_tables`, this ignores its hidden tablet."""
    return bool(len(tablet.active) or tablet.frozen)


def _cells(tablet: Tablet) -> dict[bytes, bytes]:
    """Return the newest cell of each key. It is a copy, since the job's thread must not see later writes."""
    cells: dict[bytes, bytes] = {}
    for memtable in tablet.memtables():
        for part in memtable.parts():
            cells.update(part)
    return cells
