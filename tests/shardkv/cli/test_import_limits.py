"""Rows past a limit of `import` are refused before they are built."""

import bz2
import gzip
import io
import lzma
import os
import subprocess
import sys
import tracemalloc
from compression import zstd
from dataclasses import dataclass
from functools import partial

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from shardkv import Table
from shardkv.importing.lines import BadRow
from shardkv.importing.reader import ImportReader, ReadOptions
from shardkv.limits import KIB, MIB

pytestmark = pytest.mark.long

LISTS = b"[%b[]]" % (b"[]," * 1_500_000)


@pytest.mark.parametrize(
    ("name", "key", "data", "reason"),
    [
        (
            "a.jsonl",
            None,
            b'{"key":"a",%b"value":1}' % (b'"":1,' * 900_000),
            "line 1: it has more than 500,000 columns",
        ),
        ("a.json", "id", b'[{"id":1,%b"x":1}]' % (b'"":1,' * 900_000), "line 1: it has more than 500,000 columns"),
        ("a.jsonl", None, b'{"key":"a","value":"b","x":%b}' % LISTS, 'line 1: besides key and value, it has "x"'),
        (
            "a.jsonl",
            None,
            b'{"key":"a","value":%b,"value":1}' % LISTS,
            "line 1: it contains the name of a column twice",
        ),
        ("a.jsonl", None, b'{"key":%b,"value":1}' % LISTS, "neither a string nor a number"),
        ("a.csv", "id", b"id,x\n1,%b\n" % (b"\1" * 4_000_000), "line 2: its value has 24,000,017 bytes"),
    ],
    ids=lambda value: str(value and value[:20])[:20],
)
def test_a_row_past_a_limit_takes_little_memory(name, key, data, reason):
    tracemalloc.start()
    try:
        with pytest.raises(BadRow, match=reason):
            list(ImportReader(io.BytesIO(data), name, ReadOptions(key=key)))
        assert tracemalloc.get_traced_memory()[1] < 15 * len(data)
    finally:
        tracemalloc.stop()


@dataclass
class Sample:
    id: int
    x: str


def endless_text(start, compress, path):
    """A gigabyte in one cell, or as much as shows the limit if it is not compressed."""
    piece = compress(b"x" * MIB)
    path.write_bytes(compress(start) + piece * (40 if compress is bytes else 1024))


def long_list(item, count, rows=1):
    return pa.ListArray.from_arrays([0] * rows + [count], pa.repeat(item, count))


def repeated(text, count, after=0):
    """Parquet stores the text once, in a dictionary. `after`: the number of short ones before it."""
    return pa.DictionaryArray.from_arrays([0] * after + [1] * count, ["x", text])


def columns(make_column, write, path):
    column = make_column()
    write(pa.table({"id": range(len(column)), "x": column}), path)


def write_arrow(new, compression, table, path):
    with new(path, table.schema, options=pa.ipc.IpcWriteOptions(compression=compression)) as writer:
        writer.write(table)


PARQUET = partial(pq.write_table, compression="zstd", write_statistics=False)
AS_STRINGS = partial(PARQUET, store_schema=False, dictionary_pagesize_limit=1024 * MIB)
ZEROS = partial(long_list, pa.scalar(0, pa.int8()), 60_000_000)
LONG_ROWS = {
    "a.csv": partial(endless_text, b"id,x\n1,", bytes),
    "a.tsv.gz": partial(endless_text, b"id\tx\n1\t", gzip.compress),
    "a.csv.xz": partial(endless_text, b'id,x\n1,"', lzma.compress),
    "a.jsonl.zst": partial(endless_text, b'{"id":1,"x":"', zstd.compress),
    "a.json.bz2": partial(endless_text, b'[{"id":1,"x":"', bz2.compress),
    "list.parquet": partial(columns, ZEROS, PARQUET),
    "text.parquet": partial(columns, lambda: pa.array(["x" * 200 * MIB]), PARQUET),
    "binary.parquet": partial(columns, lambda: pa.array([bytes(200 * MIB)]), PARQUET),
    "outlier.parquet": partial(columns, partial(long_list, pa.scalar(""), 13_000_000, rows=100), PARQUET),
    "texts.parquet": partial(columns, lambda: repeated("x" * 30 * MIB, 100, after=1000), AS_STRINGS),
    "repeats.parquet": partial(
        columns, lambda: pa.ListArray.from_arrays([0] * 5000 + [3000], repeated("x" * 500_000, 3000)), AS_STRINGS
    ),
    "list.arrow": partial(columns, ZEROS, partial(write_arrow, pa.ipc.new_file, "zstd")),
    "list.arrows": partial(columns, ZEROS, partial(write_arrow, pa.ipc.new_stream, "lz4")),
    "nulls.arrow": partial(
        columns,
        lambda: pa.ListArray.from_arrays([0, 10**9], pa.nulls(10**9)),
        partial(write_arrow, pa.ipc.new_file, None),
    ),
}


@pytest.mark.parametrize("name", LONG_ROWS)
def test_each_format_refuses_a_long_row_under_a_cap_on_memory_and_time(importer, tmp_path, name):
    LONG_ROWS[name](tmp_path / name)
    importer.db.table(Table("samples", Sample, key="id")).migrate()
    capped = ["prlimit", f"--data={500 * MIB}", "--cpu=10", sys.executable, "-m", "shardkv"]
    where = ["--router", importer.cluster.address, "--keyspace", importer.db.keyspace]
    # Arrow's own allocator and numpy's threads reserve more than they use.
    environment = os.environ | {"ARROW_DEFAULT_MEMORY_POOL": "system", "OPENBLAS_NUM_THREADS": "1"}
    kind = [] if name.startswith(("a.", "text", "binary")) else ["--type", "x=json"]
    for command in (["import", "--key", "id"], ["table", "import", "samples", *kind]):
        done = subprocess.run(
            [*capped, *where, *command, name], env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 2 and "24 MiB" in done.stderr, done.stderr


def long_texts():
    return pa.ListArray.from_arrays([0] * 1000 + [1000], pa.repeat("x" * MIB, 1000))


GIGABYTES = {
    "deltas.parquet": partial(
        columns,
        long_texts,
        partial(PARQUET, use_dictionary=False, column_encoding={"x.list.element": "DELTA_BYTE_ARRAY"}),
    ),
    "outlier.parquet": partial(columns, partial(long_list, pa.scalar(0, pa.int8()), 150_000_000, rows=1000), PARQUET),
    "batch.arrow": partial(columns, long_texts, partial(write_arrow, pa.ipc.new_file, "zstd")),
    "batch.arrows": partial(columns, long_texts, partial(write_arrow, pa.ipc.new_stream, "zstd")),
}
IMPORT_AND_MEASURE = """
import resource, sys
from shardkv import Client
from shardkv.importing import import_files
try:
    import_files(Client(sys.argv[1], keyspace=sys.argv[2]), sys.argv[3], key="id")
finally:
    with open("/proc/self/status") as status:
        own_kib = int(status.read().split("VmHWM:")[1].split()[0])
    print(own_kib + resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""


@pytest.mark.parametrize("name", GIGABYTES)
def test_a_small_file_with_a_gigabyte_in_one_row_is_refused_in_bounded_memory(importer, tmp_path, name):
    GIGABYTES[name](tmp_path / name)
    program = [sys.executable, "-c", IMPORT_AND_MEASURE, importer.cluster.address, importer.db.keyspace, name]
    done = subprocess.run(program, capture_output=True, text=True, check=False)
    assert int(done.stdout) * KIB < 700 * MIB
    assert "a row can have 24 MiB" in done.stderr, done.stderr


def test_the_longest_rows_fit_into_the_decoder(importer, tmp_path):
    columns(partial(long_list, pa.scalar(0), 8_000_000, rows=10), PARQUET, tmp_path / "a")
    assert importer(tmp_path / "a", "--key", "id")["imported"] == 10
