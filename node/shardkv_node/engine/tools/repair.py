"""Repairs a damaged store: writes a new, consistent store with everything that is still readable.

The damaged store is only read. For each tablet, the new store gets the row with the highest readable version of each
key, without unneeded deletes. Only versions decide, so the levels of the tables do not matter. The new store keeps the
store id, the tablets and their labels. Its term is above all terms found, so no version is ever assigned twice.

Unreadable data is reported with its position. If a newer row or a delete was lost, an older row of that key may
reappear. No tool can detect that, so the report warns about it. For the same reason the histories of watches are
dropped: a cursor must not continue past a change that may be lost.

Invariant: IDENTITY is written last. After a crash, a directory without it is not a store.
"""

import os
import secrets
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, count

from shardkv.errors import DiskFull, InvalidArgument, StorageError, UnsupportedFormat
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage, damage_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import Entry, as_rows, as_stored, split_by_tablet
from shardkv_node.engine.log.format import HEADER_BYTES, NO_SEGMENT
from shardkv_node.engine.log.reader import TornTail
from shardkv_node.engine.log.row_runs import clip
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.manifest.identity import identity_text, make_directories, make_store_directory
from shardkv_node.engine.manifest.manifest import ManifestState, TabletState, start_manifest
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import SEQNO_BITS, VERSION_MAX, Columns, concat, expand_u64
from shardkv_node.engine.rows.merge import merge_rounds, take, without_tombstones
from shardkv_node.engine.rows.source import RowSource
from shardkv_node.engine.tables.block import CODEC_ZSTD
from shardkv_node.engine.tables.meta import TableMeta, TableOptions
from shardkv_node.engine.tables.output import TableOutput
from shardkv_node.engine.tables.walk import TableWalk
from shardkv_node.engine.tools.inventory import Inventory, TabletInventory, gather
from shardkv_node.engine.tools.store_paths import NODE_FILE
from shardkv_node.engine.tools.verify import Progress, verify_store
from shardkv_node.engine.tools.walk_log import walk_segments
from shardkv_node.engine.writes.hidden_keys import DELETED_RANGES, is_of_watch

_GATHER_BYTES = 256 * 1024
_EMBEDDED_LABEL = b"default"


@dataclass(slots=True)
class RepairReport:
    """The result of a repair: what was saved, and what was lost."""

    target: str
    rows: dict[int, int] = field(default_factory=dict)
    """Number of live rows saved, by tablet."""
    losses: list[Damage] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Sentences about the consequences of the losses."""


def repair_store(
    vfs: Vfs,
    store: str,
    target: str,
    *,
    labels: Mapping[int, bytes] | None = None,
    progress: Progress = lambda size: None,
    label_keeps_deletes: Callable[[bytes], bool] = lambda label: False,
) -> RepairReport:
    """Write a consistent store to `target`, which must not exist yet. Requires: no process has `store` open.

    `label_keeps_deletes`: as in `Catalog`.
    `labels`: for tablets whose label is lost. Raises `InvalidArgument` if such a label is missing, `DiskFull`,
    `UnsupportedFormat`, and `Corruption` if no file has the store id.
    """
    if vfs.exists(target):
        raise InvalidArgument(f"{target} exists already.", hint="Pass a new directory.")
    inventory = gather(vfs, store)
    in_node = vfs.exists(os.path.join(os.path.dirname(os.path.abspath(store)), NODE_FILE))
    report = RepairReport(target, losses=inventory.losses)
    _assign_labels(inventory, labels or {}, report, embedded=not in_node)
    _require_space(vfs, store, target, inventory)
    make_store_directory(vfs, target)
    make_directories(vfs, target)
    _Repair(vfs, store, inventory, report, progress).write(label_keeps_deletes)
    _warn(inventory, report)
    found = verify_store(vfs, target)
    if found.problems:
        raise StorageError(
            f"The repaired store at {target} does not verify: {found.problems[0]}",
            hint="Its disk is failing too; repair to another disk.",
        )
    return report


@dataclass(slots=True)
class SalvagedTable:
    """The readable blocks of a table, inside the clip of `meta`, as a row source for one forward pass.

    Damage is added to `losses`, only once if several tablets share the file.
    """

    _vfs: Vfs
    _path: str
    _meta: TableMeta | None
    _losses: list[Damage]
    _progress: Progress

    def chunks(self, start: bytes, stop: bytes | None) -> Iterator[Columns]:
        """Yield all readable rows. Requires: the whole range."""
        try:
            for step in TableWalk(self._vfs, self._path, self._meta).steps():
                if isinstance(step, Damage):
                    self._note(step)
                else:
                    self._progress(step.size)
                    rows, meta = step.columns, self._meta
                    if meta is not None and meta.clipped:
                        rows = rows.slice(bisect_left(rows.keys, meta.start), bisect_left(rows.keys, meta.high))
                    yield rows
        except UnsupportedFormat:
            raise
        except StorageError as error:
            self._note(damage_of(error, self._path, lost="all its rows"))

    def _note(self, damage: Damage) -> None:
        if damage not in self._losses:
            self._losses.append(damage)


def newest_by_version(parts: Sequence[Columns]) -> Columns:
    """Return the row with the highest version for each key of all parts."""
    if len(parts) == 1:
        return parts[0]
    whole = concat(parts)
    versions = expand_u64(whole.versions, len(whole))
    by_version = sorted(range(len(whole)), key=versions.__getitem__)
    newest = {whole.keys[row]: row for row in by_version}
    ordered = sorted(newest)
    return take(whole, list(map(newest.__getitem__, ordered)), ordered)


class _Repair:
    def __init__(self, vfs: Vfs, store: str, inventory: Inventory, report: RepairReport, progress: Progress) -> None:
        self._vfs = vfs
        self._store = store
        self._inventory = inventory
        self._report = report
        self._progress = progress
        self._memtables: dict[int, Memtable] = {}
        self._versions = {number: tablet.flushed_version for number, tablet in inventory.tablets.items()}
        self._term = inventory.state.term

    def write(self, label_keeps_deletes: Callable[[bytes], bool]) -> None:
        self._read_log()
        with TableOutput(
            self._vfs,
            filenames.table_directory(self._report.target),
            job_id=secrets.token_hex(4),
            file_number=self._inventory.state.next_file,
            options=TableOptions(codec=CODEC_ZSTD),
        ) as output:
            for number, tablet in sorted(self._inventory.tablets.items()):
                keeps_deletes = not tablet.records_of and label_keeps_deletes(tablet.label or b"")
                self._write_tablet(output, number, tablet, keeps_deletes=keeps_deletes)
            tables = output.finish().tables
        self._finish(tables)

    def _write_tablet(self, output: TableOutput, number: int, tablet: TabletInventory, *, keeps_deletes: bool) -> None:
        sources: list[RowSource] = []
        for name, meta in tablet.tables:
            path = filenames.table_path(self._store, name)
            if not self._vfs.exists(path):
                lost = "all its rows" if meta is None else f"all its {meta.count} rows"
                damage = Damage(path, 0, 0, "the table is missing", lost)
                self._report.losses += [] if damage in self._report.losses else [damage]
                continue
            self._note_version(number, 0 if meta is None else meta.max_version)
            sources.append(SalvagedTable(self._vfs, path, meta, self._report.losses, self._progress))
        if number in self._memtables:
            sources.append(self._memtables[number])
        rows = 0
        for parts in merge_rounds(sources, b"", None, gather_bytes=_GATHER_BYTES):
            for part in parts:
                self._note_version(number, max(expand_u64(part.versions, len(part))))
            newest = newest_by_version(parts)
            live = without_tombstones(newest)
            if tablet.records_of:
                kept = (key.startswith(DELETED_RANGES) or not is_of_watch(key) for key in live.keys)
                live = take(live, [*compress(range(len(live)), kept)])
            rows += len(live)
            if (written := newest if keeps_deletes else live).keys:
                output.add(number, written)
        output.end_tables()
        self._report.rows[number] = rows

    def _note_version(self, number: int, version: int) -> None:
        self._versions[number] = max(self._versions[number], version)
        self._term = max(self._term, version >> SEQNO_BITS)

    def _read_log(self) -> None:
        """Read the rows of the log that may not be in tables into memory, which takes as much as opening the store."""
        numbers = self._inventory.segments
        losses = self._report.losses
        for missing in sorted(set(range(numbers[0], numbers[-1] + 1)) - set(numbers)) if numbers else ():
            losses.append(Damage(filenames.segment_path(self._store, missing), 0, 0, "the log segment is missing"))
        for walk in walk_segments(self._vfs, self._store, numbers, self._inventory.state.closed):
            for step in walk.steps():
                if isinstance(step, Damage):
                    losses.append(Damage(step.path, step.offset, step.bytes, step.problem, "the writes in it"))
                elif isinstance(step, TornTail):
                    self._report.warnings.append(
                        f"{step.path} had a torn tail at offset {step.offset}: {step.bytes} bytes that were never "
                        "known to be on disk, and are dropped as an open would."
                    )
                else:
                    self._progress(step.end - step.offset)
                    for entry in step.entries:
                        self._apply_entry(entry)

    def _apply_entry(self, entry: Entry) -> None:
        for number, part in split_by_tablet(as_rows(entry)).items():
            tablet = self._inventory.tablets.get(number)
            if tablet is None or number in self._inventory.dropped:
                continue
            new = clip(part, tablet.flushed_version, VERSION_MAX) if self._inventory.manifest_whole else part
            if new.keys:
                self._note_version(number, expand_u64(new.versions, len(new.keys))[-1])
                memtable, new = self._memtables.setdefault(number, Memtable()), as_stored(new)
                memtable.apply(new.keys, new.kinds, new.versions, new.values, new.expiries)

    def _finish(self, tables: Mapping[int, list[TableMeta]]) -> None:
        """Write the log, the manifest, and finally the identity."""
        inventory, target = self._inventory, self._report.target
        segment = max([*inventory.segments, 0]) + 1
        previous = (segment - 1, HEADER_BYTES) if segment > 1 else (NO_SEGMENT, 0)
        path = filenames.segment_path(target, segment)
        LogWriter.create(self._vfs, path, store_id=inventory.state.store_id, number=segment, previous=previous).close()
        names = [filenames.parse_table_name(meta.file_name) for metas in tables.values() for meta in metas]
        state = ManifestState(
            store_id=inventory.state.store_id,
            tablets={
                number: TabletState(
                    tablet.label or b"",
                    (segment, HEADER_BYTES),
                    self._versions[number],
                    [[], tables.get(number, [])],
                    tablet.records_of,
                )
                for number, tablet in sorted(inventory.tablets.items())
            },
            term=self._term,
            next_file=max([inventory.state.next_file, *(name[0] + 1 for name in names if name is not None)]),
            next_tablet=inventory.state.next_tablet,
            first_segment=segment,
        )
        start_manifest(self._vfs, target, 1, state, 0).close()
        self._vfs.write_atomic(filenames.identity_path(target), identity_text(inventory.state.store_id))


def _assign_labels(inventory: Inventory, labels: Mapping[int, bytes], report: RepairReport, *, embedded: bool) -> None:
    """Assign labels to tablets without one. Raises `InvalidArgument` if a needed label was not passed."""
    unlabeled = sorted(number for number, tablet in inventory.tablets.items() if tablet.label is None)
    for number in unlabeled:
        if number in labels:
            inventory.tablets[number].label = labels[number]
        elif embedded and len(inventory.tablets) == 1:
            inventory.tablets[number].label = _EMBEDDED_LABEL
            report.warnings.append(
                f"The label of tablet {number} is lost; it is now `default`, as in every embedded store."
            )
        else:
            raise InvalidArgument(
                f"The labels of the tablets {', '.join(map(str, unlabeled))} are lost, with the manifest.",
                hint="Pass them with --label TABLET=LABEL; on a node, the label is the number of the shard.",
            )


def _require_space(vfs: Vfs, store: str, target: str, inventory: Inventory) -> None:
    names = [name for tablet in inventory.tablets.values() for name, _ in tablet.tables]
    paths = [filenames.table_path(store, name) for name in names]
    paths += [filenames.segment_path(store, number) for number in inventory.segments]
    needed = sum(vfs.size(path) for path in paths if vfs.exists(path))
    parent = os.path.dirname(os.path.abspath(target))
    while not vfs.exists(parent):
        parent = os.path.dirname(parent)
    free = vfs.free_bytes(parent)
    if free < needed:
        raise DiskFull(
            f"The repaired store may need {needed} bytes, and {parent} has {free} free.",
            hint="Free space, or pass a directory on another disk with --to.",
        )


def _warn(inventory: Inventory, report: RepairReport) -> None:
    report.warnings += inventory.notes
    if any(loss.lost or "missing" in loss.problem for loss in report.losses):
        report.warnings.append(
            "Where a lost row was newer than one that was saved, the older one, or a key that was deleted, may be "
            "seen again."
        )
    if not inventory.manifest_whole:
        report.warnings.append(
            "The manifest was damaged, so every table on disk was used: rows deleted since may be back. "
            "So may the rows of ranges that were dropped: check those ranges, and drop them again."
        )


def put_in_place(vfs: Vfs, store: str, repaired: str) -> str:
    """Move the damaged store aside, and the repaired one to its place. Returns the new path of the damaged one."""
    names = chain([f"{store}.damaged"], (f"{store}.damaged-{number}" for number in count(2)))
    damaged_path = next(name for name in names if not vfs.exists(name))
    vfs.rename(store, damaged_path)
    vfs.rename(repaired, store)
    for directory in {os.path.dirname(os.path.abspath(path)) for path in (store, repaired)}:
        vfs.sync_dir(directory)
    return damaged_path
