"""Recovery: opens a store from its files after a clean close or a crash.

    1. read the manifest that CURRENT names: it lists the tablets, the tables and the first log segment needed;
    2. read the log segments from there on, and apply writes later than a tablet's `flushed_version` to memtables.
       If they overflow, all rows go to tables instead, one set of memtables at a time (`write_memtable`);
    3. copy the part of the last segment that may not be synced into a new, synced segment: such data can still be
       readable after a crash of the process, but lost after a crash of the machine;
    4. make a new manifest the current one, with the term increased by one;
    5. delete files that the manifest does not refer to.

Invariants: until step 4 is durable, no file that the old manifest needs is changed, so recovery can be interrupted and
repeated any number of times. Damage raises `Corruption` and changes nothing. Memory does not depend on the length of
the log, unless the disk has no room for the tables.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from math import inf
from operator import gt

import google_crc32c

from shardkv.errors import Corruption, DiskFull
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.entries import Entry, RowsEntry, as_rows, as_stored, split_by_tablet
from shardkv_node.engine.log.format import NO_SEGMENT
from shardkv_node.engine.log.reader import ENTRY_DECODER, FileHeader, GroupRun, SegmentReader, TornTail, check_identity
from shardkv_node.engine.log.row_runs import clip, rows_in
from shardkv_node.engine.log.writer import LogWriter, join_payloads
from shardkv_node.engine.manifest.identity import STORE_ID_BYTES, create_store, make_directories, read_identity
from shardkv_node.engine.manifest.manifest import (
    FlushedEdit,
    ManifestState,
    TablesEdit,
    manifest_numbers,
    read_current,
    read_manifest,
    start_manifest,
)
from shardkv_node.engine.memtable.cells import unpack_cells
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import SEQNO_BITS, VERSION_MAX, expand_u64
from shardkv_node.engine.tables.merger import Merger, run_of_entries
from shardkv_node.engine.tables.meta import TableMeta, TableOptions
from shardkv_node.engine.tables.output import TableOutput

_log = logging.getLogger(__name__)

BYTES_PER_PROGRESS = 32 * 1024 * 1024
"""A replay logs its progress after this much of a segment. The launcher reads it."""


@dataclass(slots=True)
class RecoveryReport:
    """What recovery found, for users and tests."""

    created: bool = False
    """Whether the directory was empty, and a new store was created."""
    torn_tails: list[TornTail] = field(default_factory=list)
    """Incomplete data at the end of files, from writes during the crash that were never acknowledged as durable."""
    segments: int = 0
    rows_replayed: int = 0
    swept: list[str] = field(default_factory=list)
    """Names of unreferenced files that were deleted."""
    tables_written: int = 0
    """Number of tables that took the replayed rows, if these did not fit into the memtables."""


@dataclass(slots=True)
class RecoveredStore:
    """The recovered state, from which `Store` starts."""

    store_id: bytes
    state: ManifestState
    manifest: LogWriter
    log: LogWriter
    segments: list[tuple[int, int]]
    """(number, end offset) of the closed segments whose writes are in `memtables`."""
    memtables: dict[int, Memtable]
    last_versions: dict[int, int]
    report: RecoveryReport


def recover(
    vfs: Vfs,
    directory: str,
    *,
    now_hlc: int,
    random_bytes: Callable[[int], bytes],
    options: TableOptions,
    bytes_max: Callable[[int], float],
) -> RecoveredStore:
    """Recover the store in `directory`, or create it if there is none. Requires: the lock is held.

    `bytes_max`: returns the size at which the memtables overflow, given the size of the store's tables.
    """
    try:
        return _recover(vfs, directory, now_hlc, random_bytes, options, bytes_max)
    except DiskFull as error:  # the store must still open, for reads and for the deletes that make room
        _log.warning("recovery_lacks_disk reason=%r next='keep the whole log in memory'", error.message)
    return _recover(vfs, directory, now_hlc, random_bytes, options, lambda table_bytes: inf)


def _recover(
    vfs: Vfs,
    directory: str,
    now_hlc: int,
    random_bytes: Callable[[int], bytes],
    options: TableOptions,
    bytes_max: Callable[[int], float],
) -> RecoveredStore:
    report = RecoveryReport()
    make_directories(vfs, directory)
    store_id = read_identity(vfs, directory)
    if store_id is None:
        store_id = random_bytes(STORE_ID_BYTES)
        create_store(vfs, directory, store_id)
        report.created = True
    current = filenames.current_path(directory)
    if not vfs.exists(current):
        raise Corruption("Missing manifest", path=current, offset=0, expected="a file", got="no file")
    state, torn = read_manifest(vfs, directory, read_current(vfs, directory), store_id)
    report.torn_tails += [torn] if torn is not None else []
    require_files(vfs, directory, state, torn)
    remove_leftovers(vfs, directory, state, table_names(vfs, directory))
    table_bytes = sum(meta.size for tablet in state.tablets.values() for level in tablet.levels for meta in level)
    replay = LogReplay(vfs, directory, state, report)
    with open_output(vfs, directory, state, options, random_bytes) as output:
        tables = replay.run_within(bytes_max(table_bytes), output)
    log = replay.continue_log(max(now_hlc, replay.hlc + 1, state.hlc + 1))
    if tables:
        for tablet, version in replay.last_versions.items():
            added = [(0, meta) for meta in tables.get(tablet, [])]
            state.apply([TablesEdit(tablet, added, []), FlushedEdit(tablet, version)])
        report.tables_written = sum(map(len, tables.values()))
        state.next_file += report.tables_written
        state.first_segment = log.number
        replay.segments.clear()
    state.term += 1
    state.closed = None
    number = max([*manifest_numbers(vfs, directory), 0]) + 1
    try:
        manifest = start_manifest(vfs, directory, number, state, log.hlc)
    except BaseException:
        log.close()
        raise
    return RecoveredStore(
        store_id, state, manifest, log, replay.segments, replay.memtables, replay.last_versions, report
    )


class LogReplay:
    """Replays the needed log segments into memtables. Call `run` or `run_within` once, then read the attributes.
    Requires: no segment is missing, see `require_files`."""

    def __init__(self, vfs: Vfs, directory: str, state: ManifestState, report: RecoveryReport) -> None:
        self._vfs = vfs
        self._directory = directory
        self._state = state
        self._report = report
        self._seen: dict[int, int] = {}
        self.memtables = {number: Memtable() for number in state.tablets}
        self.last_versions = {number: tablet.flushed_version for number, tablet in state.tablets.items()}
        self.segments: list[tuple[int, int]] = []
        self._valid_end = 0
        """The valid end of the last segment. The groups between its end in `segments` and here may not be on disk."""
        self._resident_bytes = 0
        self._bytes_max = inf
        self._output: TableOutput | None = None
        self.hlc = 0

    def run_within(self, bytes_max: float, output: TableOutput) -> dict[int, list[TableMeta]]:
        """Replay like `run`, but if the memtables overflow, leave them empty and write all rows to `output`.

        Returns the durable tables of each tablet, oldest first.
        """
        self._bytes_max, self._output = bytes_max, output
        self.run()
        if output.stored_bytes:
            self._write_memtables()
        return output.finish().tables

    def _write_memtables(self) -> None:
        assert self._output is not None
        for tablet, memtable in self.memtables.items():
            if len(memtable):
                write_memtable(self._output, tablet, memtable)
                self.memtables[tablet] = Memtable()
        self._resident_bytes = 0
        _log.info("store_opening rows_flushed=%d", self._report.rows_replayed)

    def run(self) -> None:
        first = self._state.first_segment
        numbers = [number for number in segment_numbers(self._vfs, self._directory) if number >= first]
        headers = [self._read_header(number) for number in numbers]
        for index, number in enumerate(numbers):
            self._replay_segment(number, headers[index + 1] if index + 1 < len(headers) else None)
        self._report.segments = len(numbers)

    def _open(self, number: int, end: int | None) -> SegmentReader[Entry]:
        path = filenames.segment_path(self._directory, number)
        reader: SegmentReader[Entry] = SegmentReader(self._vfs, path, decoder=ENTRY_DECODER, end=end)
        try:
            check_identity(reader.header, path, self._state.store_id, number)
        except BaseException:
            reader.close()
            raise
        return reader

    def _read_header(self, number: int) -> FileHeader:
        reader = self._open(number, None)
        reader.close()
        if reader.header.previous_number != number - 1:
            got = reader.header.previous_number
            raise Corruption(
                "A log segment is out of sequence", path=reader.path, offset=0, expected=number - 1, got=got
            )
        return reader.header

    def _replay_segment(self, number: int, successor: FileHeader | None) -> None:
        closed = dict([self._state.closed] if self._state.closed is not None else [])
        end = closed.get(number) if successor is None else successor.previous_end
        logged_offset = 0
        with closing(self._open(number, end)) as reader:
            for groups in reader.runs():
                self.hlc = max(self.hlc, *groups.hlcs)
                self._replay_groups(reader, groups)
                if groups.offsets[0] >= logged_offset + BYTES_PER_PROGRESS:
                    logged_offset = groups.offsets[0]
                    _log.info("store_opening segment=%d offset=%d", number, logged_offset)
        self._valid_end = reader.valid_end
        if reader.torn_tail is not None:
            self._report.torn_tails.append(reader.torn_tail)
        self.segments.append((number, reader.synced_end if end is None else reader.valid_end))

    def _unsynced_payloads(self) -> Iterator[bytes]:
        """Read the groups again that may not be on disk. With durability `os`, that can be a whole segment."""
        if not self.segments:
            return
        number, synced_end = self.segments[-1]
        with closing(self._open(number, self._valid_end)) as reader:
            reader.valid_end = synced_end
            for groups in reader.runs():
                yield from join_payloads(groups.payloads)

    def _replay_groups(self, reader: SegmentReader[Entry], groups: GroupRun) -> None:
        """Apply the rows that are not in tables yet."""
        if self._resident_bytes >= self._bytes_max and any(groups.payloads):
            self._write_memtables()
        rows = rows_in(reader, groups)
        if any(self._misplaced(tablet, found) for tablet, found in rows.items()):
            self._raise_misplaced(reader, groups)
        for tablet, found in rows.items():
            if tablet not in self._state.tablets:
                continue  # dropped later
            self._seen[tablet] = newest = _newest(found)
            self.last_versions[tablet] = max(self.last_versions[tablet], newest)
            new = as_stored(clip(found, self._state.tablets[tablet].flushed_version, VERSION_MAX))
            if new.keys:
                memtable = self.memtables[tablet]
                self._resident_bytes += memtable.apply(new.keys, new.kinds, new.versions, new.values, new.expiries)
                self._report.rows_replayed += len(new.keys)

    def _misplaced(self, tablet: int, rows: RowsEntry) -> tuple[str, str] | None:
        """Return (expected, got) if rows cannot be at this point of the log, otherwise None."""
        if not rows.keys:
            return None
        if tablet >= self._state.next_tablet:
            return f"a tablet below {self._state.next_tablet}", f"tablet {tablet}"
        versions, last = expand_u64(rows.versions, len(rows.keys)), self._seen.get(tablet, 0)
        if max(versions) >> SEQNO_BITS > self._state.term:
            return f"a term up to {self._state.term}", f"term {max(versions) >> SEQNO_BITS}"
        if versions[0] <= last or (
            not isinstance(rows.versions, int) and any(map(gt, versions, versions[1:], strict=False))
        ):
            return f"a version of tablet {tablet} above {last}, rising", f"version {versions[0]}"
        return None

    def _raise_misplaced(self, reader: SegmentReader[Entry], groups: GroupRun) -> None:
        """Raise `Corruption` with the offset of the first group that is out of order."""
        for offset, entries in zip(groups.offsets, reader.decode_run(groups), strict=True):
            for rows in map(as_rows, entries):
                for tablet, found in split_by_tablet(rows).items():
                    problem = self._misplaced(tablet, found)
                    if problem is not None:
                        expected, got = problem
                        raise Corruption(
                            "The log does not follow itself",
                            path=reader.path,
                            offset=offset,
                            expected=expected,
                            got=got,
                        )
                    self._seen[tablet] = _newest(found)

    def continue_log(self, hlc: int) -> LogWriter:
        """Create the next log segment, with a copy of the unsynced tail; durable on return."""
        previous = self.segments[-1] if self.segments else (NO_SEGMENT, 0)
        number = previous[0] + 1 if self.segments else self._state.first_segment
        return LogWriter.create(
            self._vfs,
            filenames.segment_path(self._directory, number),
            store_id=self._state.store_id,
            number=number,
            previous=previous,
            payloads=self._unsynced_payloads(),
            hlc=hlc,
        )


def _newest(rows: RowsEntry) -> int:
    """Return the version of the last row."""
    return rows.versions if isinstance(rows.versions, int) else int.from_bytes(rows.versions[-8:], "little")


def require_files(vfs: Vfs, directory: str, state: ManifestState, torn: TornTail | None) -> None:
    """Raise `Corruption` if a table or segment that the state needs is missing.

    `torn`: the torn tail of the manifest. Files are deleted only after the edit that removes them is on disk. So if
    that edit may have been in the torn tail, the manifest is damaged, not the table or log.
    """
    missing = missing_files(vfs, directory, state)
    if missing and torn is not None:
        raise Corruption(
            "The manifest ends too early",
            path=torn.path,
            offset=torn.offset,
            expected=f"the edits that removed {os.path.relpath(missing[0], directory)}",
            got=torn.problem,
        )
    if missing:
        is_table = filenames.parse_table_name(os.path.basename(missing[0])) is not None
        what = "A table is missing" if is_table else "A log segment is missing"
        raise Corruption(what, path=missing[0], offset=0, expected="a file", got="no file")


def missing_files(vfs: Vfs, directory: str, state: ManifestState) -> list[str]:
    """Return the paths of missing tables and log segments that the state needs, tables first."""
    numbers = segment_numbers(vfs, directory)
    first = state.first_segment
    last = max([first - (state.term == 0), *numbers, *(state.closed or ())[:1]])
    absent = state.table_names().difference(table_names(vfs, directory))
    missing = [filenames.table_path(directory, name) for name in sorted(absent)]
    return missing + [filenames.segment_path(directory, n) for n in range(first, last + 1) if n not in numbers]


def segment_numbers(vfs: Vfs, store: str) -> list[int]:
    """Return the numbers of all log segments in the store, ascending."""
    directory = filenames.wal_directory(store)
    names = vfs.list(directory) if vfs.exists(directory) else []
    return sorted(number for number in map(filenames.parse_segment_name, names) if number is not None)


def table_names(vfs: Vfs, store: str) -> list[str]:
    """Return the names of all table files in the store, ascending."""
    directory = filenames.table_directory(store)
    if not vfs.exists(directory):
        return []
    return [name for name in vfs.list(directory) if filenames.parse_table_name(name) is not None]


def sweep(vfs: Vfs, directory: str, state: ManifestState, manifest_number: int) -> list[str]:
    """Delete unreferenced files: old manifests and segments, tables of interrupted jobs, and temporary files. Returns
    their names."""
    tables = state.table_names()
    unused = [filenames.manifest_path(directory, n) for n in manifest_numbers(vfs, directory) if n != manifest_number]
    for folder in (filenames.wal_directory(directory), filenames.table_directory(directory), directory):
        unused += [os.path.join(folder, name) for name in vfs.list(folder) if filenames.is_tmp(name)]
    first = state.first_segment
    unused += [filenames.segment_path(directory, n) for n in segment_numbers(vfs, directory) if n < first]
    unused += [filenames.table_path(directory, name) for name in table_names(vfs, directory) if name not in tables]
    for path in unused:
        vfs.remove(path)
    return [os.path.relpath(path, directory) for path in unused]


def open_output(
    vfs: Vfs, directory: str, state: ManifestState, options: TableOptions, random_bytes: Callable[[int], bytes]
) -> TableOutput:
    """Return the writer of the tables that take the rows of a log which is too long for the memtables.

    Invariant: they become part of the store all at once, with the manifest that ends the recovery. Until then the log
    has their rows, so a crash leaves only unreferenced files.
    """
    job_id = _job_prefix(state) + random_bytes(2).hex()
    tables = filenames.table_directory(directory)
    return TableOutput(vfs, tables, job_id=job_id, file_number=state.next_file, options=options)


def remove_leftovers(vfs: Vfs, directory: str, state: ManifestState, names: Iterable[str]) -> None:
    """Delete the tables among `names` that interrupted recoveries of this state wrote, so that they cannot pile up.

    Other unreferenced tables must stay for now: the edit that has replaced them may not be on disk yet.
    """
    for name in sorted(set(names) - state.table_names()):
        number, job_id = filenames.parse_table_name(name) or (0, "")
        if number >= state.next_file and job_id.startswith(_job_prefix(state)):
            vfs.remove(filenames.table_path(directory, name))


def _job_prefix(state: ManifestState) -> str:
    """Return the half of the job id that all attempts share. The term rises once one of them succeeds."""
    return f"{google_crc32c.value(state.store_id + b'%d' % state.term):08x}"[:4]


def write_memtable(output: TableOutput, tablet: int, memtable: Memtable) -> None:
    """Write all rows to tables of their own, including deletes and expired rows."""
    parts = [unpack_cells(list(cells), list(cells.values())) for cells in memtable.parts() if cells]
    source = iter([run_of_entries(parts)])
    output.add_merged(tablet, Merger([source], drop_tombstones=False, now_ms=0), lambda _: None)
