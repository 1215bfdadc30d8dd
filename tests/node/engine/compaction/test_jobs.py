"""Flushes and compactions as pure jobs: right rows out, bounded files, nothing left after a failure."""

import errno
import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from shardkv.base.kernels import why_uncompiled
from shardkv.errors import Corruption, DiskFull, StorageError
from shardkv_node.engine.compaction import flush
from shardkv_node.engine.compaction.compaction import run
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob, SegmentSpan
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.memtable.cells import cell_version
from shardkv_node.engine.rows.columns import DELETE, PUT, collapse
from shardkv_node.engine.tables import block
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.meta import JobResult, TableMeta
from tests.cases import examples
from tests.node.engine.compaction.builders import TABLES, flush_job, new_vfs
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.table_builders import open_table, options, read_all, value_in, write_table
from tests.worlds.memory import allocated_peak

Op = tuple[int, bytes, bytes | None]
"""(tablet, key, value or None for a delete)"""


def write_log(vfs: CrashVfs, batches: list[list[Op]], *, number: int = 1, seqno: int = 1) -> SegmentSpan:
    """One segment; each batch is one write entry per tablet in it, numbered from `seqno` on."""
    path = f"/{number:06d}.wal"
    log = LogWriter.create(vfs, path, store_id=bytes(16), number=number)
    for turn, batch in enumerate(batches):
        by_tablet: dict[int, list[Op]] = {}
        for op in batch:
            by_tablet.setdefault(op[0], []).append(op)
        entries = [
            RowsEntry(
                tablet,
                seqno + turn,
                [key for _, key, _ in ops],
                collapse(bytes(DELETE if value is None else PUT for _, _, value in ops), 1),
                0,
                [value or b"" for _, _, value in ops],
            )
            for tablet, ops in by_tablet.items()
        ]
        log.append(entries, 0)
    log.sync()
    log.close()
    return SegmentSpan(path, log.offset)


def rows_in(vfs: CrashVfs, metas: list[TableMeta]) -> dict[bytes, bytes | None]:
    rows: dict[bytes, bytes | None] = {}
    for meta in metas:
        rows.update(read_all(open_table(vfs, f"{TABLES}/{meta.file_name}", meta, cache_bytes=None)))
    return rows


@settings(max_examples=examples(100), deadline=None)
@given(
    batches=st.lists(
        st.lists(
            st.tuples(st.integers(1, 3), st.binary(min_size=1, max_size=2), st.none() | st.binary(max_size=9)),
            max_size=8,
        ),
        max_size=25,
    ),
    cut=st.integers(0, 25),
    after=st.integers(0, 5),
    write_rows=st.sampled_from([1, 3, 2048]),
    memory_bytes=st.sampled_from([0, 1]),
)
def test_a_flush_equals_a_replay(
    batches: list[list[Op]], cut: int, after: int, write_rows: int, memory_bytes: int
) -> None:
    vfs = new_vfs()
    segments = [
        write_log(vfs, batches[:cut], number=1),
        write_log(vfs, batches[cut:], number=2, seqno=1 + len(batches[:cut])),
    ]
    upto = len(batches) - 2
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(flush, "_WRITE_ROWS", write_rows)
        job = flush_job(segments, {1: (after, upto), 2: (0, len(batches))})
        result = run(vfs, replace(job, memory_bytes=memory_bytes))
    for tablet, (low, high) in {1: (after, upto), 2: (0, len(batches))}.items():
        expected: dict[bytes, bytes | None] = {}
        for batch in batches[low : max(high, 0)]:
            expected.update({key: value for number, key, value in batch if number == tablet})
        assert rows_in(vfs, result.tables.get(tablet, [])) == expected
    assert 3 not in result.tables


def test_a_flush_keeps_versions_and_splits_tables() -> None:
    vfs = new_vfs()
    batches: list[list[Op]] = [[(1, b"k%05d" % n, b"%d" % n * 20)] for n in range(3000)]
    batches.append([(1, b"k00007", b"new")])
    result = run(vfs, flush_job([write_log(vfs, batches)], {1: (0, 9999)}, table_bytes_max=10_000))
    metas = result.tables[1]
    assert len(metas) > 3
    assert all(meta.size < 15_000 for meta in metas)
    assert [meta.file_name for meta in metas] == vfs.list(TABLES)
    assert all(one.last_key < two.first_key for one, two in pairwise(metas))
    found = TableLookup([open_table(vfs, f"{TABLES}/{metas[0].file_name}", metas[0])]).find(b"k00007")
    assert found is not None
    assert cell_version(found) == 3001
    assert metas[0].max_version == 3001


def compaction_job(
    vfs: CrashVfs,
    runs: list[list[dict[bytes, bytes | None]]],
    *,
    drop_tombstones: bool,
    table_bytes_max: int = 1 << 20,
) -> CompactionJob:
    number, inputs = 100, []
    for run_rows in runs:
        tables = []
        for rows in run_rows:
            path = f"/{number:06d}-00000000.sst"
            tables.append(CompactionInput(path, write_table(vfs, path, rows)))
            number += 1
        inputs.append(tables)
    return CompactionJob(
        job_id="0000000a",
        output_directory=TABLES,
        file_number=1,
        tablet=1,
        runs=inputs,
        drop_tombstones=drop_tombstones,
        options=options(table_bytes_max=table_bytes_max),
    )


@settings(max_examples=examples(60), deadline=None)
@given(
    runs=st.lists(
        st.dictionaries(st.integers(0, 150), st.none() | st.binary(max_size=40), min_size=1, max_size=60),
        min_size=1,
        max_size=4,
    ),
    pieces=st.integers(1, 3),
    drop=st.booleans(),
)
def test_a_compaction_equals_a_dict(runs: list[dict[int, bytes | None]], pieces: int, drop: bool) -> None:
    vfs = new_vfs()
    expected: dict[bytes, bytes | None] = {}
    tables = []
    for rows in runs:
        keyed = {b"%04d" % n: rows[n] for n in sorted(rows)}
        expected.update(keyed)
        step = -(-len(keyed) // pieces)
        items = list(keyed.items())
        tables.append([dict(items[low : low + step]) for low in range(0, len(items), step)])
    result = run(vfs, compaction_job(vfs, tables, drop_tombstones=drop, table_bytes_max=600))
    if drop:
        expected = {key: value for key, value in expected.items() if value is not None}
    metas = result.tables.get(1, [])
    assert rows_in(vfs, metas) == expected
    assert sum(meta.count for meta in metas) == len(expected)
    assert all(one.last_key < two.first_key for one, two in pairwise(metas))


def test_a_compaction_of_deletes_only_writes_nothing_at_the_bottom() -> None:
    vfs = new_vfs()
    job = compaction_job(vfs, [[{b"a": None}]], drop_tombstones=True)
    assert run(vfs, job) == JobResult({})


def test_outputs_are_durable_before_the_result() -> None:
    vfs = new_vfs()
    result = run(vfs, compaction_job(vfs, [[{b"a": b"1"}], [{b"b": b"2"}]], drop_tombstones=False))
    survivor = vfs.crash()
    meta = result.tables[1][0]
    assert value_in(open_table(survivor, f"{TABLES}/{meta.file_name}", meta), b"b") == b"2"


def test_every_failing_operation_fails_the_job_and_leaves_no_file() -> None:
    rows: dict[bytes, bytes | None] = {b"%05d" % n: random.Random(n).randbytes(50) for n in range(200)}
    operations = 0
    for n in range(1, 1000):
        vfs = new_vfs()
        job = compaction_job(vfs, [[rows], [{b"00005": None}]], drop_tombstones=True, table_bytes_max=1500)
        before = vfs.operations
        vfs.fail_at(before + n, errno=errno.ENOSPC if n % 2 else errno.EIO)
        try:
            run(vfs, job)
        except StorageError as error:
            assert isinstance(error, DiskFull) == bool(n % 2)
            assert vfs.list(TABLES) == [], vfs.journal[before:]
            operations = n
        else:
            break
    assert operations > 20


def test_a_damaged_input_is_named_and_nothing_is_written() -> None:
    vfs = new_vfs()
    job = compaction_job(vfs, [[{b"a": b"1" * 100}], [{b"b": b"2"}]], drop_tombstones=False)
    path = job.runs[0][0].path
    damaged = bytearray(vfs.read_all(path))
    damaged[5] ^= 4
    vfs.replace(path, bytes(damaged))
    with pytest.raises(Corruption) as caught:
        run(vfs, job)
    assert caught.value.path == path
    assert vfs.list(TABLES) == []


def test_output_that_the_disk_spoiled_is_noticed_before_it_is_reported() -> None:
    class SpoilingVfs(CrashVfs):
        def operate(self, what: str, path: str) -> None:
            super().operate(what, path)
            if what == "sync" and path.startswith(TABLES):
                self.files[path].data[7] ^= 1

    vfs = SpoilingVfs()
    vfs.make_dirs(TABLES)
    with pytest.raises(Corruption):
        run(vfs, compaction_job(vfs, [[{b"a": b"1"}]], drop_tombstones=False))
    assert vfs.list(TABLES) == []


def test_a_flush_keeps_no_pile_of_overwritten_rows() -> None:
    vfs = new_vfs()
    batches: list[list[Op]] = [[(1, b"k%d" % key, b"%1000d" % turn) for key in range(20)] for turn in range(200)]
    job = flush_job([write_log(vfs, batches)], {1: (0, 9999)})
    _, unlimited_bytes = allocated_peak(lambda: run(vfs, replace(job, file_number=50)))
    result, limited_bytes = allocated_peak(lambda: run(vfs, replace(job, memory_bytes=100_000)))
    assert limited_bytes < unlimited_bytes / 3
    assert rows_in(vfs, result.tables[1]) == {key: value for _, key, value in batches[-1]}


def test_a_compaction_with_little_memory_holds_few_large_values_at_once() -> None:
    vfs = new_vfs()
    job = compaction_job(vfs, [[{b"%d" % number: bytes(200_000)}] for number in range(24)], drop_tombstones=True)
    _, unlimited_bytes = allocated_peak(lambda: run(vfs, replace(job, file_number=50)))
    result, limited_bytes = allocated_peak(lambda: run(vfs, replace(job, memory_bytes=400_000)))
    assert limited_bytes < unlimited_bytes / 2
    assert len(rows_in(vfs, result.tables[1])) == 24


@pytest.mark.parametrize(
    "kind", [{}, {"start": b"2", "stop": b"6"}, {"split": (1 << 63, 2)}, {"sides": (1 << 63, [False] * 3 + [True] * 4)}]
)
def test_several_passes_write_the_same_rows_as_one_and_leave_no_other_file(kind) -> None:
    chance, found = random.Random(1), []
    runs = [[{b"%d" % chance.randrange(60): chance.choice([None, b"%d" % age]) for _ in range(30)}] for age in range(7)]
    for memory_bytes in 0, 1, 200:
        vfs = new_vfs()
        job = replace(compaction_job(vfs, runs, drop_tombstones=True), memory_bytes=memory_bytes, **kind)
        tables = run(vfs, job).tables
        found.append({tablet: rows_in(vfs, metas) for tablet, metas in tables.items()})
        assert vfs.list(TABLES) == sorted(meta.file_name for metas in tables.values() for meta in metas)
        assert all(vfs.exists(table.path) for (table,) in job.runs)
    assert found[0] and found == [found[0]] * 3


@pytest.mark.parametrize("codec", [block.CODEC_NONE, block.CODEC_LZ4, block.CODEC_ZSTD])
@pytest.mark.parametrize("zeros", [0, 100_000])
def test_a_huge_block_is_stored_like_any_other_with_fewer_copies(monkeypatch, codec: int, zeros: int) -> None:
    raw = random.Random(1).randbytes(block.HUGE_BYTES) + bytes(zeros)
    sealed, peak_bytes = allocated_peak(lambda: block.Compressor(codec).seal_listed(raw, 1 << 33 | 7))
    assert zeros or peak_bytes < 1.5 * len(raw)
    monkeypatch.setattr(block, "HUGE_BYTES", 1 << 30)
    assert sealed == block.Compressor(codec).seal_listed(raw, 1 << 33 | 7)


@pytest.mark.skipif(why_uncompiled() is not None, reason="the uncompiled merge makes more copies")
def test_a_flush_holds_two_copies_of_a_huge_value_and_a_compaction_four(tmp_path) -> None:
    vfs, value, runs = OsVfs(), random.Random(1).randbytes(block.HUGE_BYTES), []
    for number in range(1, 5):
        log = LogWriter.create(vfs, f"{tmp_path}/{number}.wal", store_id=bytes(16), number=number)
        log.append([RowsEntry(1, number, [b"%d" % number, b"%d+" % number], PUT, 0, [b"small", value])], 0)
        log.close()
        job = flush_job([SegmentSpan(log.path, log.offset)], {1: (0, 9)})
        job = replace(job, output_directory=str(tmp_path), file_number=number, options=options())
        result, peak_bytes = allocated_peak(lambda job=job: run(vfs, job))
        assert peak_bytes < 2.9 * len(value)
        runs.append([CompactionInput(f"{tmp_path}/{meta.file_name}", meta) for meta in result.tables[1]])
    merge = replace(compaction_job(new_vfs(), [], drop_tombstones=True), runs=runs, memory_bytes=len(value))
    merge = replace(merge, output_directory=str(tmp_path), file_number=10, options=job.options)
    result, peak_bytes = allocated_peak(lambda: run(vfs, merge))
    assert peak_bytes < 4.9 * len(value)
    (meta,) = result.tables[1]
    rows = dict(read_all(open_table(vfs, f"{tmp_path}/{meta.file_name}", meta, cache_bytes=None)))
    assert [*rows.values()] == [b"small", value] * 4
