"""Sorts the rows of one shard into tables, with the engine's own flush and merge.

Invariant: memory follows `memory_bytes`, not the size of the shard (B7).
"""

import os
from collections.abc import Callable, Iterable, Iterator
from zlib import crc32

from shardkv_node.engine.compaction.compaction import run
from shardkv_node.engine.compaction.flush import write_newest
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.tables.block import CODEC_LZ4, CODEC_ZSTD
from shardkv_node.engine.tables.meta import TableMeta, TableOptions
from shardkv_node.engine.tables.output import TableOutput

ROW_BYTES = 180
"""Memory of a row, without its key and value."""
RUNS_MAX = 32
"""Runs in one merge, which compares all of them for each row."""
FINAL = TableOptions(codec=CODEC_ZSTD)
"""The defaults of a node's lowest level."""
TEMPORARY = TableOptions(codec=CODEC_LZ4, filter_bits_per_key=0)


def size_of(rows: RowsEntry) -> int:
    return sum(map(len, rows.keys)) + sum(map(len, rows.values))


def chunks(entries: Iterable[RowsEntry], memory_bytes: int) -> Iterator[tuple[list[RowsEntry], bool]]:
    """Yield lists of about this much memory, and whether each is the last. It empties a list before the next."""
    chunk: list[RowsEntry] = []
    size = 0
    for rows in entries:
        if size >= memory_bytes:
            yield chunk, False
            chunk.clear()
            size = 0
        chunk.append(rows)
        size += size_of(rows) + ROW_BYTES * len(rows.keys)
    if chunk:
        yield chunk, True


def sort_rows(folder: str, entries: Iterable[RowsEntry], memory_bytes: int) -> tuple[list[TableMeta], int]:
    """Return disjoint tables with the last row of each key, and the number of rows that were read."""
    runs: list[list[TableMeta]] = []
    taken = 0
    needs_merge = False
    for chunk, is_last in chunks(entries, memory_bytes):
        taken += sum(len(rows.keys) for rows in chunk)
        if not needs_merge and (runs or not is_last):
            needs_merge = not _ascends(chunk, after=runs[-1][-1].last_key if runs else b"")
        options = TEMPORARY if needs_merge else FINAL
        number = sum(map(len, runs))
        with TableOutput(OsVfs(), folder, job_id=os.urandom(4).hex(), file_number=number, options=options) as output:
            write_newest(output, 0, chunk, now_ms=0)
            runs.append(output.finish().tables[0])
    if not needs_merge:
        return [meta for tables in runs for meta in tables], taken
    while len(runs) > RUNS_MAX:
        runs = [_merge(folder, runs[at : at + RUNS_MAX], TEMPORARY) for at in range(0, len(runs), RUNS_MAX)]
    return _merge(folder, runs, FINAL), taken


def _ascends(chunk: list[RowsEntry], after: bytes) -> bool:
    """Return whether all keys of each entry are above those before it."""
    for rows in chunk:
        if min(rows.keys) <= after:
            return False
        after = max(rows.keys)
    return True


def _merge(folder: str, runs: list[list[TableMeta]], options: TableOptions) -> list[TableMeta]:
    job = CompactionJob(
        job_id=os.urandom(4).hex(),
        output_directory=folder,
        file_number=0,
        options=options,
        tablet=0,
        runs=[[CompactionInput(os.path.join(folder, meta.file_name), meta) for meta in tables] for tables in runs],
        drop_tombstones=True,
    )
    merged = run(OsVfs(), job).tables[0]
    for tables in job.runs:
        for table in tables:
            os.unlink(table.path)
    return merged


def find_repeated(read: Callable[[], Iterable[RowsEntry]], passes: int) -> bytes:
    """Return a key that occurs twice, which a merge does not report. Each pass remembers its share of the keys."""
    for turn in range(passes):
        seen: set[bytes] = set()
        for rows in read():
            for key in rows.keys:
                if key in seen:
                    return key
                if crc32(key) % passes == turn:
                    seen.add(key)
    raise AssertionError("rows are missing from the tables, although no key is repeated")
