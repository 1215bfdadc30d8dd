"""Verifies a store or a file: every checksum, and everything that opening the store would check.

It changes nothing. Each file is checked as the engine reads it. Only if that fails, a salvaging reader locates all
damage. Unlike opening a store, it continues after the first problem.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from shardkv.errors import Corruption, InvalidArgument, StorageError, StoreMismatch, UnsupportedFormat
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage, damage_of
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.reader import ENTRY_DECODER, FileHeader, TornTail
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import ManifestState, read_current, read_manifest
from shardkv_node.engine.manifest.recovery import LogReplay, RecoveryReport, segment_numbers, table_names
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.walk import TableWalk
from shardkv_node.engine.tools.inventory import truncation_reason
from shardkv_node.engine.tools.store_paths import StoreKind
from shardkv_node.engine.tools.walk_log import EDIT_DECODER, LogWalk, walk_segments

Progress = Callable[[int], None]
"""Called with the number of bytes read since the last call."""


@dataclass(slots=True)
class VerifyReport:
    """The result of a check. `problems` is empty if every byte that the store needs is intact."""

    files: int = 0
    bytes: int = 0
    problems: list[Damage] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Harmless findings: torn tails, unreferenced files."""


def verify_store(vfs: Vfs, store: str, progress: Progress = lambda size: None) -> VerifyReport:
    """Check the whole store. Requires: no process has it open. Raises `UnsupportedFormat`, `StorageError`."""
    return _StoreCheck(vfs, store, progress).run()


def verify_file(vfs: Vfs, kind: StoreKind, path: str) -> VerifyReport:
    """Check a single file, without what only the manifest knows, such as the checksum of the whole file."""
    report = VerifyReport(files=1, bytes=vfs.size(path))
    if kind is StoreKind.TABLE:
        report.problems += table_damages(vfs, path, None)
    elif kind is StoreKind.SEGMENT:
        _walk_log(report, LogWalk(vfs, path, decoder=ENTRY_DECODER))
    elif kind is StoreKind.MANIFEST:
        _walk_log(report, LogWalk(vfs, path, decoder=EDIT_DECODER))
    elif kind is StoreKind.CURRENT:
        _try(report, path, lambda: read_current(vfs, os.path.dirname(path) or "."))
    elif kind is StoreKind.IDENTITY:
        _try(report, path, lambda: read_identity(vfs, os.path.dirname(path) or "."))
    else:
        raise InvalidArgument(f"{path} is not a file.")
    return report


def table_damages(vfs: Vfs, path: str, meta: TableMeta | None) -> list[Damage]:
    """Return all damage of a table. `meta`: its metadata in the manifest. Raises `UnsupportedFormat`."""
    whole: StorageError | None = None
    if meta is not None:
        try:
            SSTable.open(vfs, path, meta, None).verify()
            return []
        except StorageError as error:
            whole = error
    try:
        found = [step for step in TableWalk(vfs, path, meta).steps() if isinstance(step, Damage)]
    except UnsupportedFormat:
        raise
    except StorageError as error:
        return [damage_of(error, path)]
    if not found and whole is not None:
        found.append(damage_of(whole, path))
    return found


class _StoreCheck:
    def __init__(self, vfs: Vfs, store: str, progress: Progress) -> None:
        self._vfs = vfs
        self._store = store
        self._progress = progress
        self._report = VerifyReport()
        self._cut_off = False

    def run(self) -> VerifyReport:
        report, vfs, store = self._report, self._vfs, self._store
        store_id = self._check_small(filenames.identity_path(store), lambda: read_identity(vfs, store))
        number = self._check_small(filenames.current_path(store), lambda: read_current(vfs, store))
        state = None if number is None else self._check_manifest(number, store_id)
        log_intact = self._check_log(state)
        self._check_tables(state)
        if state is not None and log_intact:
            replay = LogReplay(vfs, store, state, RecoveryReport())
            _try(report, filenames.wal_directory(store), replay.run)
        return report

    def _count(self, path: str) -> None:
        size = self._vfs.size(path) if self._vfs.exists(path) else 0
        self._report.files += 1
        self._report.bytes += size
        self._progress(size)

    def _check_small[T](self, path: str, read: Callable[[], T]) -> T | None:
        if not self._vfs.exists(path):
            self._report.problems.append(Damage(path, 0, 0, "the file is missing"))
            return None
        self._count(path)
        return _try(self._report, path, read)

    def _check_manifest(self, number: int, store_id: bytes | None) -> ManifestState | None:
        path = filenames.manifest_path(self._store, number)
        if not self._vfs.exists(path):
            self._report.problems.append(Damage(path, 0, 0, "the manifest in force is missing"))
            return None
        self._count(path)
        before = len(self._report.problems)
        header = _walk_log(self._report, LogWalk(self._vfs, path, decoder=EDIT_DECODER))
        if len(self._report.problems) > before or header is None:
            return None
        found = _try(
            self._report, path, lambda: read_manifest(self._vfs, self._store, number, store_id or header.store_id)
        )
        if found is None:
            return None
        state, torn = found
        why = truncation_reason(self._vfs, self._store, number, state, torn)
        if why is not None:
            self._cut_off = True
            offset = torn.offset if torn is not None else self._vfs.size(path)
            self._report.problems.append(Damage(path, offset, 0, f"the manifest ends too early: {why}"))
        return state

    def _check_log(self, state: ManifestState | None) -> bool:
        """Check the segments that the store needs, or all if that is unknown. Returns whether they are intact."""
        vfs, store, report = self._vfs, self._store, self._report
        first = 1 if state is None else state.first_segment
        numbers = [number for number in segment_numbers(vfs, store) if number >= first]
        before = len(report.problems)
        needed = range(first, numbers[-1] + 1) if numbers else range(first, first + 1)
        if state is not None and state.term > 0:
            missing = sorted(set(needed) - set(numbers))
            report.problems += [
                Damage(filenames.segment_path(store, n), 0, 0, "the log segment is missing") for n in missing
            ]
        for walk in walk_segments(vfs, store, numbers, None if state is None else state.closed):
            self._count(walk.path)
            _walk_log(report, walk)
        return len(report.problems) == before

    def _check_tables(self, state: ManifestState | None) -> None:
        present = set(table_names(self._vfs, self._store))
        metas: dict[str, TableMeta | None] = dict.fromkeys(sorted(present))
        if state is not None:
            metas = {m.file_name: m for tablet in state.tablets.values() for level in tablet.levels for m in level}
            orphans = sorted(present - metas.keys())
            if orphans:
                fate = "for `repair` to use" if self._cut_off else "which the next open removes"
                self._report.notes.append(
                    f"{len(orphans)} tables that nothing refers to, {fate}: {', '.join(orphans[:5])}"
                )
        for name, meta in metas.items():
            path = filenames.table_path(self._store, name)
            if name not in present:
                self._report.problems.append(Damage(path, 0, 0, "the table is missing"))
                continue
            self._count(path)
            self._report.problems += table_damages(self._vfs, path, meta)


def _walk_log(report: VerifyReport, walk: LogWalk[Any]) -> FileHeader | None:
    for step in walk.steps():
        if isinstance(step, Damage):
            report.problems.append(step)
        elif isinstance(step, TornTail):
            report.notes.append(
                f"{step.path} at offset {step.offset}: a torn tail of {step.bytes} bytes, never known to be on disk; "
                "the next open drops it."
            )
    return walk.header


def _try[T](report: VerifyReport, path: str, read: Callable[[], T]) -> T | None:
    try:
        return read()
    except (Corruption, StoreMismatch) as error:
        report.problems.append(damage_of(error, path))
        return None
