"""The merge writes the same tables as its model, and refuses damaged bodies."""

import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from shardkv_node.engine.compaction.compaction import run
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob, SegmentSpan
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, Columns, pack_u64
from shardkv_node.engine.tables import merger
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.rows_body import EncodedRows, decode_rows
from tests.cases import seeds
from tests.node.engine.compaction.builders import TABLES, flush_job, new_vfs
from tests.node.engine.compaction.merge_model import use_the_model
from tests.node.engine.table_builders import open_table


def files_of(seed: int) -> list[object]:
    """Flush three random logs, and merge parts of their tables. Returns the files, or the rows if some are large."""
    chance, vfs = random.Random(seed), new_vfs()
    sizes = chance.choice([[12], [0, 3, 9]] if seed % 2 else [[0, 3, 255, 256], [9] * 40 + [65535, 65536]])
    kinds = chance.choice([[PUT], [PUT, DELETE, PUT_EXPIRING]])
    prefix, version, lengths = chance.choice([b"", b"long-prefix"]), 1 << chance.randrange(60), [4, 1 + seed // 2 % 4]
    runs: list[list[TableMeta]] = []
    for number in (1, 2, 3):
        log = LogWriter.create(vfs, f"/{number:06d}.wal", store_id=bytes(16), number=number)
        for _ in range(chance.randrange(1, 20)):
            kind, version = chance.choice(kinds), version + 1
            keys = [prefix + bytes(chance.choices(b"\0\1a\xff", k=chance.choice(lengths))) for _ in range(10)]
            values = [chance.randbytes(0 if kind == DELETE else chance.choice(sizes)) for _ in keys]
            expiry = chance.randint(1, 4) if kind == PUT_EXPIRING else 0
            log.append([RowsEntry(1, version, keys, kind, expiry, values)], 0)
        log.close()
        job = flush_job([SegmentSpan(log.path, log.offset)], {1: (0, version)}, block_bytes=256, table_bytes_max=4000)
        runs.append(run(vfs, replace(job, file_number=1000 * number, now_ms=1)).tables[1])
    merge = CompactionJob(
        job_id="00000001",
        output_directory=TABLES,
        file_number=1,
        options=job.options,
        now_ms=2,
        tablet=1,
        runs=[[CompactionInput(f"{TABLES}/{meta.file_name}", meta) for meta in tables] for tables in runs],
        drop_tombstones=chance.random() < 0.5,
        start=chance.choice([b"", prefix + b"\1"]),
        stop=chance.choice([None, prefix + b"aa"]),
    )
    metas = [meta for tables in (*runs, *run(vfs, merge).tables.values()) for meta in tables]
    if not seed % 2:
        chunks = [c for meta in metas for c in open_table(vfs, f"{TABLES}/{meta.file_name}", meta).chunks(b"", None)]
        return [(c.keys[n], c.values[n], c.kind(n), c.version(n), c.expiry(n)) for c in chunks for n in range(len(c))]
    return [(meta, vfs.open_read(f"{TABLES}/{meta.file_name}").pread(0, meta.size)) for meta in metas]


@pytest.mark.parametrize("seed", seeds(10, long=90))
def test_same_tables(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    found = files_of(seed)
    use_the_model(monkeypatch)
    assert files_of(seed) == found


def test_damaged_bodies_do_not_crash() -> None:
    body, _ = EncodedRows(Columns([b"a", b"b"], bytes([PUT, DELETE]), pack_u64([1, 2]), 0, [b"v", b""])).body(0, 2)
    for place in range(len(body)):
        with pytest.raises(ValueError):
            merger.run_of_bodies([body[:place]], b"", b"z")
        for byte in range(256):
            with suppress(ValueError):
                rows = merger.run_of_bodies([body[:place] + bytes([byte]) + body[place + 1 :]], b"", b"z")
                merger.Merger([iter([rows])], drop_tombstones=False, now_ms=0).block(128)


def test_randomly_damaged_bodies_are_refused_or_read_as_python_reads_them() -> None:
    chance, accepted = random.Random(1), 0
    for _ in range(3000):
        keys = sorted({chance.randbytes(chance.choice((1, 9, 300))) for _ in range(chance.randrange(1, 9))})
        values = [chance.randbytes(chance.choice((0, 2, 256))) for _ in keys]
        rows = Columns(keys, PUT, chance.randbytes(8 * len(keys)), 0, values)
        body = bytearray(EncodedRows(rows).body(0, len(keys))[0])
        for _ in range(chance.randrange(1, 3)):
            at = chance.randrange(chance.choice((12, len(body))))
            body[at : at + chance.randrange(3)] = chance.choice((b"", b"\xc6", b"\xcf", b"\xff", chance.randbytes(2)))
        try:
            found = merger.run_of_bodies([bytes(body)], b"", b"\xff" * 999)
        except ValueError:
            continue
        merge = merger.Merger([iter([found])], drop_tombstones=False, now_ms=0)
        written, expected = decode_rows([merge.block(1 << 20)[0]]), decode_rows([bytes(body)])
        assert (written.keys, written.values) == (expected.keys, expected.values)
        assert merge.take_filter(10, 1)
        accepted += 1
    assert 100 < accepted < 2900
