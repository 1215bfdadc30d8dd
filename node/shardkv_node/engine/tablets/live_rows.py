"""Estimates the live keys and values of a tablet: without overwritten, deleted and expired rows.

Each table has a few samples, which stay as long as it does. Each is read once, and looked up once in each newer table
that may hide it. So the work follows that of flushes and compactions, and an estimate reads only memory.

Accuracy: as in size.py if no row is dead. Otherwise the error is typically 5 to 9% of all rows, both dead and live.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, takewhile
from math import ceil, sqrt
from typing import NamedTuple

from shardkv.limits import KIB, MIB
from shardkv.wire.spans import separator
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES, cell_expiry, cell_value_bytes
from shardkv_node.engine.memtable.memtable import KEY_OVERHEAD_BYTES, Memtable
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, concat
from shardkv_node.engine.tables.clipped import ClippedTable
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.read_counts import UNREPORTED
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tablets.dead_rows import BlockTooLarge, choose
from shardkv_node.engine.tablets.size import block_at, raw_bytes_of
from shardkv_node.engine.tablets.tablet import Tablet

SAMPLES_MIN, SAMPLES_MAX = 32, 128
SAMPLED_BYTES = MIB
"""The tables of a tablet have a sample for each such part of them, within these limits. Each has at least one."""
MEMORY_SAMPLES = 128
"""For each part of a memtable. They are chosen again when it has an eighth more keys."""
READ_BYTES, LOOKUP_BYTES = 32 * KIB, 2 * KIB
"""What a step counts for at least, with and without a block."""

_GOLDEN = (sqrt(5) - 1) / 2

Weighted = list[tuple[bytes, float]]
"""Live keys, each with the bytes that it stands for."""


class LiveSize(NamedTuple):
    """Sizes of live keys and values, before compression."""

    data_bytes: int
    """0 only if the tablet has no rows at all: samples cannot prove that all are dead."""
    memory_bytes: int
    """The part that is in no table yet."""


@dataclass(slots=True)
class _Sample:
    """The row at some share of the bytes of a table."""

    position: float
    key: bytes = b""
    """Empty until it is read."""
    expiry_ms: int = NO_EXPIRY
    is_dead: bool = False
    """Whether it is a delete, or a newer table has its key."""
    checked: frozenset[str] = frozenset()
    """The files of the tablet when it was last looked up."""


class LiveRows:
    """The samples of one tablet. Call `step` until it `is_current`, and again whenever its tables have changed."""

    def __init__(self, tablet: Tablet) -> None:
        self.tablet = tablet
        self._samples: dict[TableMeta, tuple[float, list[_Sample]]] = {}
        """By table: the bytes that each sample stands for, and the samples."""
        self._planned_for: object = None
        self._files: frozenset[str] = frozenset()
        self._due: list[tuple[SortedRun, SSTable | ClippedTable, _Sample]] = []
        self._lookups: dict[TableMeta, TableLookup] = {}
        self._memory_keys: dict[int, tuple[object, int, list[bytes]]] = {}
        """By the id of a part of a memtable: the part, its number of keys when they were sampled, and the sample."""
        self._last: tuple[int, float] = 0, 1.0
        """The last estimate from current samples, and the share of the largest run that it allows to be live."""

    @property
    def is_current(self) -> bool:
        return (self._planned_for is self.tablet.view.tables and not self._due) or not self._needs_samples()

    def size(self) -> LiveSize:
        """Estimate the size. Without current samples, the last estimate stays until the largest run outgrows it."""
        memory_bytes = round(sum(size for _, size in self._in_memory()))
        run_bytes = max((_run_bytes(run) for run in self._runs()), default=0)
        if not self.is_current:
            data_bytes = max(self._last[0], round(run_bytes * self._last[1]), memory_bytes)
        else:
            table_bytes = sum(size for _, size in self._in_tables()) if self._needs_samples() else run_bytes
            data_bytes = memory_bytes + round(table_bytes)
            self._last = data_bytes, min(1.0, data_bytes / run_bytes) if run_bytes else 1.0
        return LiveSize(max(data_bytes, min(1, len(self.tablet.sources()))), memory_bytes)

    def middle(self) -> bytes | None:
        """Return a shortest bound with about half of the live bytes below it. None: the samples show none."""
        rows = sorted(self._in_memory() + (self._in_tables() if self._needs_samples() else []))
        keys, totals = sorted({key for key, _ in rows}), [*accumulate(size for _, size in rows)]
        if len(keys) < 2:
            return None
        at = min(bisect_left(keys, rows[bisect_left(totals, totals[-1] / 2)][0]), len(keys) - 2)
        return separator(keys[at], keys[at + 1])

    def step(self, block_bytes_max: float) -> int:
        """Bring one sample up to date, and return the cost in bytes. It may be repeated after an error.

        Raises `StorageError`, and `BlockTooLarge` as `sample_at` does.
        """
        if self._planned_for is not self.tablet.view.tables:
            self._plan()
        if not self._due:
            return 0
        if not block_bytes_max:  # the lookup of any key may find a huge value
            raise BlockTooLarge
        run, table, sample = self._due[-1]
        if not sample.key and not sample.is_dead:
            return max(READ_BYTES, _read(table, sample, block_bytes_max))
        newer = None if sample.is_dead else next(self._newer_rows(run, sample), None)
        sample.is_dead, sample.checked = sample.is_dead or newer is not None, self._files
        self._due.pop()
        if not self._due:
            self._lookups = {}
        return LOOKUP_BYTES if newer is None else max(READ_BYTES, len(newer))

    # Tables

    def _runs(self) -> list[SortedRun]:
        """Return the runs of tables, oldest first."""
        return [source for source in self.tablet.sources() if isinstance(source, SortedRun)]

    def _needs_samples(self) -> bool:
        tablet = self.tablet
        return len(tablet.sources()) > 1 or any(each.meta.tombstones or each.meta.expiring for each in tablet.tables())

    def _plan(self) -> None:
        """Give the new tables their samples, and list all that need a step."""
        tables = [(run, table, raw_bytes_of(table)) for run in self._runs() for table in run.tables]
        total = sum(size for _, _, size in tables)
        part_bytes = max(1, total / SAMPLES_MAX, min(SAMPLED_BYTES, total / SAMPLES_MIN))
        known, self._samples, self._due, self._lookups = self._samples, {}, [], {}
        for run, table, size in tables:
            count = max(1, min(ceil(size / part_bytes), table.meta.count))
            entry = known.get(table.meta) or (size / count, [*map(_Sample, _positions(count))])
            self._samples[table.meta] = entry
            self._due += [(run, table, sample) for sample in entry[1] if not sample.is_dead]
        self._files = frozenset(meta.file_name for meta in self._samples)
        self._planned_for = self.tablet.view.tables

    def _newer_rows(self, own: SortedRun, sample: _Sample) -> Iterator[bytes]:
        """Yield the cells of a sample's key in the newer tables that were not checked yet. Large ones are cut."""
        for run in takewhile(lambda each: each is not own, reversed(self._runs())):
            at = bisect_right(run.highs, sample.key)
            if at == len(run) or sample.key < run.lows[at] or run.tables[at].meta.file_name in sample.checked:
                continue
            table = run.tables[at]
            if (lookup := self._lookups.get(table.meta)) is None:
                lookup = self._lookups[table.meta] = TableLookup([table])
                lookup.counts = UNREPORTED
            if (cell := lookup.find_head(sample.key)) is not None:
                yield cell if isinstance(cell, bytes) else cell.cell()

    def _in_tables(self) -> Weighted:
        now_ms = self.tablet.clock()
        rows = [
            (each.key, size)
            for size, samples in self._samples.values()
            for each in samples
            if each.key and not each.is_dead and not NO_EXPIRY != each.expiry_ms <= now_ms
        ]
        return _not_in(self.tablet.memtables(), rows)

    # Memtables

    def _in_memory(self) -> Weighted:
        memtables, rows = self.tablet.memtables(), Weighted()
        known, self._memory_keys = self._memory_keys, {}
        for number, memtable in enumerate(memtables, 1):
            rows += _not_in(memtables[number:], self._live_rows_of(memtable, known))
        return rows

    def _live_rows_of(self, memtable: Memtable, known: dict[int, tuple[object, int, list[bytes]]]) -> Weighted:
        now_ms, rows, total = self.tablet.clock(), Weighted(), 0.0
        for part in filter(None, memtable.dicts):
            _, count, keys = known.get(id(part), (part, 0, []))
            if len(part) > count + (count // 8 if count > MEMORY_SAMPLES else 0):
                count, keys = len(part), [*part]
                if count > MEMORY_SAMPLES:
                    keys = [keys[int(position * count)] for position in _positions(MEMORY_SAMPLES)]
            self._memory_keys[id(part)] = part, count, keys
            for key in keys:
                cell = part[key]
                size = (len(key) + cell_value_bytes(cell)) * len(part) / len(keys)
                total += size
                if cell[0] != DELETE and not NO_EXPIRY != cell_expiry(cell) <= now_ms:
                    rows.append((key, size))
        if len(memtable) <= MEMORY_SAMPLES:
            return rows
        # The size of all writes is known. A sample may miss a few large rows, or have too many of them.
        written = max(0, memtable.resident_bytes - len(memtable) * (KEY_OVERHEAD_BYTES + CELL_HEADER_BYTES))
        scale = min(1.0, written / total) if memtable.has_overwrites else written / total
        return [(key, size * scale) for key, size in rows]


def _positions(count: int) -> list[float]:
    """Return a position in each of `count` equal parts of 0 to 1. Equal steps could follow a pattern of the rows."""
    return [(number + (number + 1) * _GOLDEN % 1) / count for number in range(count)]


def _run_bytes(run: SortedRun) -> float:
    return run.raw_bytes + sum(map(raw_bytes_of, run.clipped))


def _not_in(memtables: list[Memtable], rows: Weighted) -> Weighted:
    for memtable in filter(len, memtables):
        rows = [row for row in rows if memtable.get(row[0]) is None]
    return rows


def _read(table: SSTable | ClippedTable, sample: _Sample, bytes_max: float) -> int:
    """Find the row of a sample, and return the bytes that were read."""
    meta, (start, last_key, raw_bytes, position) = table.meta, block_at(table, sample.position)
    whole = table.table if isinstance(table, ClippedTable) else table
    if last_key < meta.high and (head := whole.large_row(last_key)) is not None:
        sample.key, sample.expiry_ms = last_key, head.expiry_ms
        return 0
    if raw_bytes > READ_BYTES and last_key < meta.high and not (meta.tombstones or meta.expiring):
        sample.key = last_key  # a large row without a head ends its block
        return 0
    if raw_bytes > bytes_max:
        raise BlockTooLarge
    chunks = list(table.chunks(start, last_key + b"\0"))
    if not any(map(len, chunks)):  # the rows of this block are all cut off
        sample.is_dead = True
        return 0
    rows = concat(chunks)
    sizes = [len(key) + len(value) for key, value in zip(rows.keys, rows.values, strict=True)]
    row, _ = choose(sizes, position)
    sample.key, sample.expiry_ms, sample.is_dead = rows.keys[row], rows.expiry(row), rows.kind(row) == DELETE
    return sum(sizes)
