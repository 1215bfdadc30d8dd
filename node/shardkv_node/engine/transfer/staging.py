"""Brings the snapshot of a tablet from another store into this one.

    1. `Incoming.begin_staging(directory, manifest)` returns a `StagingImport`. Put the files of the manifest into the
       directory, with the names they have there (`absent` returns the missing ones), and pass the slices of the dump to
       `add_slice`;
    2. `fetch`, in any thread, verifies the files, links or copies them into the tables directory, and writes the dump
       to tables beside them, all synced. No manifest refers to them yet;
    3. `Incoming.install_snapshot` creates the tablet with one manifest edit, which also drops the one that it replaces.

Invariant: rows keep their versions.

The dump is written to tables, not to the log, because its rows are not in the order of their versions, as the log
requires.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from shardkv.errors import InvalidArgument, StorageError
from shardkv_node.engine.compaction.table_jobs import table_options
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import SEQNO_BITS, Columns, shifted
from shardkv_node.engine.store_core import StoreCore
from shardkv_node.engine.tables.meta import TableMeta, TableOptions
from shardkv_node.engine.tables.open_files import OpenFiles
from shardkv_node.engine.tables.output import TableOutput
from shardkv_node.engine.tables.reader import SSTable, verify_file
from shardkv_node.engine.transfer.memtable_dump import DumpSlice
from shardkv_node.engine.transfer.pin_manifest import PinManifest
from shardkv_node.engine.writes.history_rows import shifted_row


class StagingImport:
    """An import in progress. Create it with `Incoming.begin_staging`, call `fetch`, then pass it to
    `Incoming.install_snapshot` or `abandon` it."""

    def __init__(self, core: StoreCore, directory: str, manifest: PinManifest, shift_ms: int) -> None:
        """`shift_ms`: added to every expiry, because the clocks of the stores differ."""
        self.manifest = manifest
        self.shift_ms = shift_ms
        self.levels: list[list[TableMeta]] = []
        """The fetched tables by level, with their names in this store."""
        self.records: list[list[TableMeta]] = []
        """The fetched tables of the dedupe records, by level."""
        self._vfs = core.vfs
        self._directory = directory
        self._table_directory = filenames.table_directory(core.directory)
        self._file_number = core.catalog.state.next_file
        self._random_bytes = core.random_bytes
        self._options = table_options(core.options)
        self._placed: list[str] = []
        """Paths of the files that were brought into this store."""
        self._next_slice = 0
        self._unwritten = {False: Memtable(), True: Memtable()}
        """Slices that are not written to tables yet, of the tablet (False) and of its dedupe records (True)."""
        self._dump_tables: dict[bool, list[TableMeta]] = {False: [], True: []}
        """Tables with the slices written so far, oldest first."""

    @property
    def metas(self) -> list[TableMeta]:
        return [meta for metas in (*self.levels, *self.records) for meta in metas]

    @property
    def highest_term(self) -> int:
        """The highest term of any write in the tablet; 0 if it has none."""
        rows = max((meta.max_version for meta in self.metas), default=0)
        return max(rows, self.manifest.last_version, self.manifest.records_version) >> SEQNO_BITS

    def absent(self) -> list[TableMeta]:
        """Return the files that the directory does not have yet, each once. Incomplete files are absent too."""
        return [meta for meta in self.manifest.files.values() if not self._is_there(meta)]

    def _is_there(self, meta: TableMeta) -> bool:
        path = os.path.join(self._directory, meta.file_name)
        return self._vfs.exists(path) and self._vfs.size(path) == meta.size

    def add_slice(self, found: DumpSlice) -> None:
        """Add the next slice of the dump; repeated slices are ignored. Do not call it while `write_dump` or `fetch`
        runs.

        Raises `InvalidArgument` if a slice was skipped.
        """
        if found.index > self._next_slice:
            raise InvalidArgument(f"Got slice {found.index} of a dump, expected slice {self._next_slice}.")
        if found.index == self._next_slice:
            self._next_slice += 1
            rows = self._shifted(found.rows, is_hidden=found.records) if self.shift_ms else found.rows
            self._unwritten[found.records].apply(rows.keys, rows.kinds, rows.versions, rows.values, rows.expiries)

    def _shifted(self, rows: Columns, *, is_hidden: bool) -> Columns:
        """Return rows with their expiries, and the timers of watches among them, by the clock of this store."""
        values = rows.values
        if is_hidden:
            values = [shifted_row(key, value, self.shift_ms) for key, value in zip(rows.keys, values, strict=True)]
        return msgspec.structs.replace(rows, expiries=shifted(rows.expiries, self.shift_ms), values=values)

    @property
    def dump_bytes(self) -> int:
        """Memory used by the slices. Call `write_dump` when it exceeds that of a memtable."""
        return sum(memtable.resident_bytes for memtable in self._unwritten.values())

    def write_dump(self) -> None:
        """Write the slices so far to tables, durably, and free them. Safe to call in any thread. Raises
        `StorageError`."""
        for records, memtable in self._unwritten.items():
            if len(memtable):
                self._unwritten[records] = Memtable()
                rows = memtable.chunks(b"", None)
                self._dump_tables[records] += self._write_tables(self.manifest.tablet, rows, self._options)

    def fetch(self, on_progress: Callable[[int], None] = lambda rows: None) -> None:
        """Verify the files, bring them into this store, and write the rest of the dump to tables, all durably.

        Safe to call in any thread. May take long. Raises `Corruption` or `StorageError`; then it leaves no files
        behind. `on_progress` gets the number of rows that are left, after each file.
        Requires: no file is absent, and all slices were added.
        """
        try:
            job_id = self._random_bytes(4).hex()
            files, found = self.manifest.files, dict[str, TableMeta]()
            rows_left = sum(meta.count for meta in files.values())
            for number, (name, meta) in enumerate(files.items(), self._file_number):
                found[name] = self._fetch_file(meta, filenames.table_name(number, job_id))
                rows_left -= meta.count
                on_progress(rows_left)
            if found:
                self._vfs.sync_dir(self._table_directory)
            self.write_dump()
        except BaseException:
            self.abandon()
            raise
        self.levels = _levels(self.manifest.tables, found, self._dump_tables[False])
        self.records = _levels(self.manifest.records, found, self._dump_tables[True])

    def abandon(self) -> None:
        """Delete the files that were brought into this store. Ignores errors: the next open deletes the rest."""
        for path in reversed(self._placed):
            with suppress(StorageError):
                if self._vfs.exists(path):
                    self._vfs.remove(path)
        self._placed = []

    def _fetch_file(self, meta: TableMeta, name: str) -> TableMeta:
        """Bring one file into this store, under this name unless it must be rewritten. Returns its metadata here."""
        source = os.path.join(self._directory, meta.file_name)
        check_table(self._vfs, source, meta)
        if self.shift_ms:
            is_hidden = any(each.file_name == meta.file_name for _, each in self.manifest.records)
            if meta.expiring or is_hidden:
                return self._copy_shifted(source, meta, is_hidden=is_hidden)
        target = os.path.join(self._table_directory, name)
        self._placed.append(target)
        if not self._vfs.link(source, target):
            self._vfs.copy(source, target)
            check_table(self._vfs, target, meta)
        return msgspec.structs.replace(meta, file_name=name)

    def _copy_shifted(self, path: str, meta: TableMeta, *, is_hidden: bool) -> TableMeta:
        """Write a copy of a table with shifted expiries."""
        options = msgspec.structs.replace(self._options, table_bytes_max=1 << 62)  # one output per input
        with OpenFiles(self._vfs, 1) as files:
            chunks = SSTable.open(self._vfs, path, meta, None, files).chunks(b"", None)
            shifted_rows = (self._shifted(rows, is_hidden=is_hidden) for rows in chunks)
            (found,) = self._write_tables(meta.tablet, shifted_rows, options)
        return found

    def _write_tables(self, tablet: int, chunks: Iterable[Columns], options: TableOptions) -> list[TableMeta]:
        job_id = self._random_bytes(4).hex()
        with TableOutput(
            self._vfs, self._table_directory, job_id=job_id, file_number=self._file_number, options=options
        ) as output:
            for rows in chunks:
                output.add(tablet, rows)
            metas = output.finish().tables.get(tablet, [])
        self._placed += [os.path.join(self._table_directory, meta.file_name) for meta in metas]
        return metas


def _levels(
    tables: list[tuple[int, TableMeta]], found: dict[str, TableMeta], newest: list[TableMeta]
) -> list[list[TableMeta]]:
    """Return the tables by level, with their names in this store and their clips, and on level 0 also the newest."""
    levels: list[list[TableMeta]] = [[] for _ in range(1 + max((level for level, _ in tables), default=0))]
    for level, meta in tables:
        levels[level].append(msgspec.structs.replace(found[meta.file_name], start=meta.start, stop=meta.stop))
    levels[0] += newest  # level 0 is oldest first
    return levels


def check_table(vfs: Vfs, path: str, meta: TableMeta) -> None:
    """Verify every byte of a table. Raises `Corruption`."""
    with OpenFiles(vfs, 1) as files:
        verify_file(files, path, meta)
        SSTable.open(vfs, path, meta, None, files)
