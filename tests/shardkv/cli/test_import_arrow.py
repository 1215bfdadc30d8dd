"""The values that Arrow's types become, DataFrames, damaged Parquet, and the way back from an export."""

import io
import json
import math
import os
import random
import resource
import shutil
import sys
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import msgspec
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from shardkv.contrib.arrow import Dataset, write_arrow
from shardkv.errors import InvalidArgument
from shardkv.importing import sources
from shardkv.importing.arrow import decoder_process, inputs, stored_rows
from shardkv.importing.arrow.file_batches import arrow_batches
from shardkv.importing.arrow.folders import Folder
from shardkv.importing.arrow.manifest import EXACT, MANIFEST, PLAN
from shardkv.importing.arrow.stored_values import to_objects
from shardkv.importing.parts import RowRules
from shardkv.importing.reader import ReadOptions
from shardkv.importing.tasks import ImportMeter
from shardkv.limits import DEFAULT_LIMITS
from tests.shardkv.cli.importing_world import write
from tests.worlds.s3 import BUCKET, s3_server
from tests.worlds.waiting import until

TYPES = [
    (pa.uint64(), 2**64 - 1, 2**64 - 1),
    (pa.bool_(), False, False),
    (pa.null(), None, None),
    (pa.float32(), 0.5, 0.5),
    (pa.float64(), math.nan, "NaN"),
    (pa.float64(), -math.inf, "-Infinity"),
    (pa.large_string(), 'é"', 'é"'),
    (pa.binary(), b"\xff", "/w=="),
    (pa.decimal128(20, 10), Decimal("1e-10"), "0.0000000001"),
    (pa.date32(), date(1, 1, 1), "0001-01-01"),
    (pa.timestamp("s"), datetime(9999, 12, 31), "9999-12-31T00:00:00.000000000"),
    (pa.timestamp("us", "+02:00"), -1, "1969-12-31T23:59:59.999999000Z"),
    (pa.timestamp("ns", "UTC"), 1, "1970-01-01T00:00:00.000000001Z"),
    (pa.time32("ms"), 34_200_001, "09:30:00.001000000"),
    (pa.time64("ns"), 1, "00:00:00.000000001"),
    (pa.duration("s"), 5400, "PT5400S"),
    (pa.duration("ms"), 0, "P0D"),
    (pa.duration("ns"), -86_400_000_000_010, "-P1DT0.00000001S"),
    (pa.dictionary(pa.int32(), pa.string()), "a", "a"),
    (pa.list_(pa.int8(), 2), [1, 2], [1, 2]),
    (pa.map_(pa.int8(), pa.float64()), [(1, math.inf)], [[1, "Infinity"]]),
]


def batches_of(source, key="id", **options):
    rules = RowRules(ReadOptions(key=key, **options), DEFAULT_LIMITS)
    for part in sources.open_source(source, rules, None, ImportMeter(None), resume=False).parts:
        for batch in part.batches(rules, print):
            yield batch
            if batch.bad:
                raise batch.bad


def values_of(source):
    return [json.loads(value) for batch in batches_of(source) for value in batch.values]


@pytest.mark.parametrize(("kind", "value", "stored"), TYPES, ids=str)
def test_each_type_at_any_depth_and_offset(kind, value, stored):
    for _ in range(3):
        column = pa.array([value, None, value, None], kind).slice(1)
        assert json.loads(msgspec.json.encode(to_objects(column))) == [None, stored, None]
        kind = pa.list_(pa.struct([('a"b', kind)]))
        value, stored = ([None, {'a"b': each}] for each in (value, stored))


def test_a_dataset_reads_back_what_was_written(importer):
    table = pa.table({"id": [1, 2]} | {f"c{at}": pa.array([each[1], None], each[0]) for at, each in enumerate(TYPES)})
    assert write_arrow(importer.db, table, "id", ttl=timedelta(hours=1)).imported == 2
    found = pa.table(Dataset(importer.db.partitions(), table.schema)).sort_by("id")
    assert math.isnan(found["c4"][0].as_py())
    assert found.drop_columns("c4") == table.drop_columns("c4")
    assert importer.db.ttl("1") <= 3600


def test_uuids_and_the_legacy_times_of_spark(tmp_path):
    columns = {"id": pa.array([bytes(16)], pa.uuid()), "at": [datetime(9999, 12, 31)]}
    file = write(tmp_path / "a", columns, use_deprecated_int96_timestamps=True)
    assert values_of(file) == [{"id": str(UUID(int=0)), "at": "9999-12-31T00:00:00.000000000"}]


def test_the_legacy_times_keep_their_nanoseconds(tmp_path):
    fine, far = pa.array([[1]], pa.list_(pa.timestamp("ns"))), [datetime(9999, 12, 31)]
    file = write(tmp_path / "a", {"id": [1], "at": fine}, use_deprecated_int96_timestamps=True)
    assert values_of(file) == [{"id": 1, "at": ["1970-01-01T00:00:00.000000001"]}]
    with pytest.raises(InvalidArgument, match='"at" has nanoseconds'):
        values_of(write(file, {"id": [1], "at": fine, "end": far}, use_deprecated_int96_timestamps=True))


def test_an_enum_of_parquet_is_text_at_any_depth(tmp_path):
    rows = [{"id": "PAID", "raw": b"\xff", "s": {"n": 1, "tags": ["A"]}, "m": [("k", "B")]}]
    kinds = {
        "id": pa.string(),
        "raw": pa.binary(),
        "s": pa.array([rows[0]["s"]]).type,
        "m": pa.map_("string", "string"),
    }
    file = Path(write(tmp_path / "a", pa.Table.from_pylist(rows, pa.schema(kinds)), store_schema=False))
    file.write_bytes(file.read_bytes().replace(b"\x25\x00\x4c\x1c", b"\x25\x08\x4c\x4c"))  # pyarrow writes no ENUM
    assert [leaf.logical_type.type for leaf in pq.read_metadata(file).schema].count("ENUM") == 4
    assert values_of(file) == [rows[0] | {"raw": "/w==", "m": [["k", "B"]]}]
    assert next(batches_of(file)).keys == [b"PAID"]


@pytest.mark.parametrize("has_index", [False, True])
def test_joined_parquet_files_are_not_taken_for_one_of_them(tmp_path, has_index):
    files = [Path(write(tmp_path / f"{number}", {"id": [number]}, write_page_index=has_index)) for number in (1, 2)]
    assert values_of(files[1]) == [{"id": 2}]
    with pytest.raises(InvalidArgument, match="several Parquet files"):
        values_of(write(tmp_path / "both", b"".join(map(Path.read_bytes, files))))


@pytest.mark.parametrize("last", [[2], []], ids=["rows", "empty"])
@pytest.mark.parametrize("writer", [pq.ParquetWriter, pa.ipc.new_file], ids=["Parquet", "Arrow"])
def test_joined_files_are_refused_even_if_the_last_is_empty(tmp_path, writer, last):
    files = []
    for ids in [1], last:
        with writer(sink := io.BytesIO(), pa.schema({"id": pa.int64()})) as file:
            for id in ids:
                file.write(pa.table({"id": [id]}))
        files.append(sink.getvalue())
        assert values_of(write(tmp_path / "one", files[-1])) == [{"id": id} for id in ids]
    with pytest.raises(InvalidArgument, match=r"several \w+ files"):
        values_of(write(tmp_path / "both", b"".join(files)))


def stream_of(columns):
    table, sink = pa.table(columns), io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
        writer.write(table)
    return sink.getvalue()


def test_joined_streams_are_read_if_they_have_the_same_columns(tmp_path):
    assert values_of(write(tmp_path / "a", stream_of({"id": [1]}) + stream_of({"id": [2]}))) == [{"id": 1}, {"id": 2}]
    with pytest.raises(InvalidArgument, match="differ in their columns"):
        values_of(write(tmp_path / "a", stream_of({"id": [1]}) + stream_of({"x": [2]})))


@pytest.mark.parametrize("columns", [["f1"], pytest.param([], marks=pytest.mark.long)])
@pytest.mark.parametrize("form", ["arrow", pytest.param("parquet", marks=pytest.mark.long)])
def test_the_memory_of_the_decoder_follows_the_columns_that_it_reads(tmp_path, monkeypatch, form, columns):
    monkeypatch.setattr(inputs, "DECODER_ROWS", 5)
    monkeypatch.setattr(inputs, "DECODER_EXPANSION", 0)
    wide = dict.fromkeys(["id", *(f"f{at}" for at in range(160))], pa.repeat(1.0, 120_000))
    pages = {"use_dictionary": False, "compression": "zstd", "max_rows_per_page": 10**6}
    file = write(tmp_path / "a", stream_of(wide) if form == "arrow" else wide, **pages)
    assert len(json.loads(next(batches_of(file, columns=columns)).values[0])) == len(columns or wide)


@pytest.mark.parametrize("code", ["print('[agent] started')", "import os; os.write(1, b'no newline')"])
def test_python_may_print_at_its_start(tmp_path, monkeypatch, code):
    write(tmp_path / "sitecustomize.py", code)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(decoder_process._idle, "_children", [])
    try:
        assert values_of(write(tmp_path / "a", {"id": [1]})) == [{"id": 1}]
    finally:
        decoder_process._idle._stop_all()


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (pa.array([0] * 99 + [-(10**12)], pa.timestamp("s")), "row 100: .* years 1 to 9999"),
        (pa.array([b"a", b"\xff"]).view(pa.string()), "row 2: .* not UTF-8"),
        (pa.array([1, 90_000], pa.time32("s")), "row 2: .* range"),
        (pa.array([(0, 1, 0), (1, 0, 0)], pa.month_day_nano_interval()), "row 2: .* months"),
    ],
)
def test_a_value_without_a_stored_form_is_named(column, expected):
    with pytest.raises(InvalidArgument, match=expected):
        values_of(pa.table({"id": range(len(column)), "x": column}))


@pytest.mark.parametrize(
    "key", ["{n}", "{n:04d}", "{n:x}", "{n:>5s}", "{n:06.1f}", "{f}", "{f:.2f}", "a{s:03d}{{{s}}}"]
)
def test_keys_are_those_of_the_same_rows_in_json(tmp_path, key):
    records = [{"n": number, "f": number / 8, "s": f"0{abs(number)}"} for number in range(-20, 20)]
    both = pa.Table.from_pylist(records), write(tmp_path / "a", json.dumps(records))
    from_arrow, from_text = ([each for batch in batches_of(source, key) for each in batch.keys] for source in both)
    assert from_arrow == from_text


def test_damage_gives_an_error_that_names_the_file(tmp_path):
    columns = {"id": range(60), "x": [[str(number)] for number in range(60)]}
    good = Path(write(tmp_path / "data", columns, row_group_size=30, write_page_checksum=True)).read_bytes()
    expected, rng, errors = values_of(tmp_path / "data"), random.Random(1), []
    footer = len(good) - 8 - int.from_bytes(good[-8:-4], "little")
    for _ in range(150):
        bad = bytearray(good)
        bad[at := rng.randrange(len(bad))] ^= 1 << rng.randrange(8)
        try:
            assert values_of(write(tmp_path / "data", bytes(bad))) == expected or at >= footer  # it has no checksum
        except InvalidArgument as error:
            errors.append(error.message.removeprefix(f"{tmp_path}/"))
    assert all(each.startswith("data") for each in errors)
    assert any(each.startswith("data, row 31 or later") for each in errors)


@pytest.mark.long
@pytest.mark.parametrize("writer", ["write_parquet", "write_ipc", "write_ipc_stream"])
def test_a_type_that_pyarrow_lacks_is_no_damage(tmp_path, writer):
    import polars as pl

    getattr(pl.DataFrame({"id": [1], "total": pl.Series([5], dtype=pl.Int128)}), writer)(tmp_path / "a")
    with pytest.raises(InvalidArgument, match=r"pyarrow does not support \(Integers with more than 64 bits") as raised:
        values_of(tmp_path / "a")
    assert "Cast" in raised.value.hint


def test_only_a_row_that_is_too_long_is_refused_early(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_rows, "row_bytes_max", lambda limits: 10_000)
    monkeypatch.setattr(stored_rows, "BATCH_BYTES", 2_000)
    fitting = [
        pa.array([[0] * 4_900]),
        pa.array([[None] * 1_900], pa.list_(pa.struct([(f"f{at}", pa.int8()) for at in range(20)]))),
        pa.array([[""] * 3_000]),
        pa.array(["x" * 9_900]),
        pa.DictionaryArray.from_arrays([0], ["x", "unused" * 10_000]),
    ]
    for column in fitting:
        for use_dictionary in (True, False):
            assert values_of(write(tmp_path / "a", {"id": [1], "x": column}, use_dictionary=use_dictionary))
    for long, short in [([0] * 25_000, []), ([""] * 25_000, []), ("x" * 25_000, "")]:
        table = pa.table({"id": range(50), "x": [short] * 49 + [long]})
        for source in (table, write(tmp_path / "a", table)):
            with pytest.raises(InvalidArgument, match="row 50: it is longer than"):
                values_of(source)


@pytest.mark.parametrize("nested", [False, True])
def test_rows_that_exceed_the_memory_together_are_read_one_by_one(tmp_path, monkeypatch, nested):
    monkeypatch.setattr(inputs, "DECODER_ROWS", 5)
    monkeypatch.setattr(inputs, "DECODER_EXPANSION", 0)
    column = pa.DictionaryArray.from_arrays([0] * 5_000 + [1] * 200, ["x", "x" * 1_000_000])
    if nested:
        column = pa.StructArray.from_arrays([pa.ListArray.from_arrays(range(5_201), column)], ["a"])
    file = write(tmp_path / "a", {"id": range(5_200), "x": column}, store_schema=False)
    assert [key for batch in batches_of(file) for key in batch.keys] == [b"%d" % number for number in range(5_200)]


def decoders():
    """Other tests may have left children that have ended."""
    children = (each for each in psutil.process_iter(["ppid", "cmdline"]) if each.info["ppid"] == os.getpid())
    return [each for each in children if "decoder_process" in "".join(each.info["cmdline"] or ())]


def test_a_library_call_limits_only_its_decoder_which_serves_many_files(tmp_path, monkeypatch):
    monkeypatch.setattr(inputs, "DECODER_ROWS", 5)
    before = resource.getrlimit(resource.RLIMIT_DATA)
    items = pa.ListArray.from_arrays([0, 200], pa.DictionaryArray.from_arrays([0] * 200, ["x" * 1_000_000]))
    with pytest.raises(InvalidArgument, match=r"a, row 1 or later: a row, page or batch .* too large"):
        values_of(write(tmp_path / "a", {"id": [1], "x": items}, store_schema=False, compression="zstd"))
    assert resource.getrlimit(resource.RLIMIT_DATA) == before
    file = write(tmp_path / "b", {"id": range(5_000)})
    next(batches_of(file))
    running = decoders()
    assert len(values_of(file)) == 5_000 and decoders() == running != []


@pytest.mark.long
def test_a_killed_decoder_is_reported_and_replaced(tmp_path):
    batches = batches_of(file := write(tmp_path / "a", {"id": range(9_000)}))
    next(batches)
    for each in decoders():
        each.kill()
        until(lambda each=each: each.status() == psutil.STATUS_ZOMBIE)
    with pytest.raises(InvalidArgument, match="has ended with the code -9"):
        list(batches)
    assert len(values_of(file)) == 9_000


@pytest.mark.long
def test_a_decoder_without_room_for_a_read_takes_no_bytes_of_the_file_for_a_message():
    records, stream = pa.record_batch({"x": [bytes(100_000_000)]}), io.BytesIO()
    with pa.ipc.new_stream(stream, records.schema) as writer:
        writer.write(records)
    with pytest.raises(MemoryError):
        list(decoder_process.decode_apart(arrow_batches, stream, stream.tell(), 100_000_000))


def test_a_frozen_program_decodes_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(decoder_process._idle, "_children", [])
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    assert values_of(write(tmp_path / "a", {"id": [1]})) == [{"id": 1}]


def test_memory_follows_neither_the_row_group_nor_the_size_of_its_rows(tmp_path):
    large = pa.DictionaryArray.from_arrays([0] * 600, ["x" * 100_000])
    file = write(tmp_path / "a", {"id": range(600), "x": large}, store_schema=False)
    before = pa.total_allocated_bytes()
    assert max(pa.total_allocated_bytes() - before + batch.size for batch in batches_of(file)) < 25_000_000
    assert len(list(batches_of(write(tmp_path / "b", {"id": range(8_000)})))) <= 6


@pytest.mark.parametrize("form", ["strings", "dictionary", "nested frame"])
def test_memory_is_bounded_if_large_rows_follow_small_ones_in_a_row_group(tmp_path, form):
    skewed = pa.DictionaryArray.from_arrays([0] * 600 + [1] * 2_000, ["x", "x" * 20_000])
    if form == "nested frame":
        lists = pa.ListArray.from_arrays(range(2_601), skewed)
        source = pa.table({"id": range(2_600), "x": pa.StructArray.from_arrays([lists], ["a"])})
    else:
        source = write(tmp_path / "a", {"id": range(2_600), "x": skewed}, store_schema=form == "dictionary")
    before, keys = pa.total_allocated_bytes(), []
    for batch in batches_of(source):
        assert pa.total_allocated_bytes() - before + batch.size < 30_000_000
        keys += batch.keys
    assert keys == [b"%d" % number for number in range(2_600)]


def test_each_type_survives_the_joining_of_short_reads(tmp_path):
    columns = {f"c{at}": pa.array([[value], []] * 200, pa.list_(kind)) for at, (kind, value, _) in enumerate(TYPES)}
    table = pa.table({"id": pa.array(map(str, range(400))).dictionary_encode()} | columns)
    assert values_of(write(tmp_path / "a", table, use_dictionary=False)) == values_of(table)


@pytest.mark.long
def test_the_frames_of_pandas_polars_and_duckdb():
    import duckdb
    import pandas as pd
    import polars as pl

    columns = {"id": [1, 2, 3], "kind": ["a", None, "b"], "tags": [["x"], [], None]}
    table = pa.table(columns)
    for frame in (
        pd.DataFrame(columns, index=[5, 0, 9]).astype({"kind": "category"}),
        pd.DataFrame(columns).drop(columns="id").set_index(pd.RangeIndex(1, 4, name="id")),
        pl.DataFrame(columns),
        pl.DataFrame(columns).cast({"kind": pl.Categorical}),
        duckdb.from_arrow(table),
    ):
        assert values_of(frame) == table.to_pylist()


@pytest.mark.parametrize("is_bulk", [False, True])
def test_an_exact_export_imports_to_the_same_keys_values_and_expiries(importer, is_bulk):
    def stored():
        return pa.table(Dataset(db.partitions(), EXACT)).sort_by("_key").to_pydict()

    db = importer.db
    rows = {bytes([number]): bytes(range(number)) for number in range(256)}
    db.batch_put(list(rows), list(rows.values()), ttl=[math.inf, 9000] * 128)
    before = stored()
    Dataset(db.partitions(), EXACT).to_parquet("out")
    db.delete_many(list(rows))
    assert importer("out", *["--bulk"] * is_bulk)["imported"] == 256
    assert stored() == before


def test_a_typed_export_imports_by_its_keys(importer):
    importer(write("a", {"_key": ["k"], "n": [1], "_version": [7], "_expires_at_ms": [None]}))
    assert importer.rows() == {"k": {"n": 1}}


def test_an_incomplete_export_is_refused(importer):
    assert sources.EXPORT_MARKS == (MANIFEST, PLAN)
    keys = list(map(str, range(20)))
    importer.db.batch_put(keys, keys)
    Dataset(importer.db.partitions(), EXACT).to_parquet("whole")
    importer.db.delete_many(keys)
    part = max(os.listdir("whole"))
    for harm, expected in [
        (lambda: write(f"top/out/{PLAN}", "{}"), "is incomplete"),
        (lambda: os.unlink(f"top/out/{MANIFEST}"), "may be incomplete"),
        (lambda: os.unlink(f"top/out/{part}"), "is missing"),
    ]:
        shutil.copytree("whole", "top/out")
        harm()
        assert expected in importer.refused("top/out")
        assert expected in importer.refused("top", "--bulk")
        shutil.rmtree("top")
    assert importer.rows() == {}
    assert 0 < importer(f"whole/{part}")["imported"] < 20


@pytest.mark.long
@pytest.mark.timeout(300)
def test_objects_and_prefixes_in_s3(importer, tmp_path, monkeypatch):
    with s3_server(tmp_path) as variables:
        for name, value in {**variables, "AWS_EC2_METADATA_DISABLED": "true"}.items():
            monkeypatch.setenv(name, value)
        lake = Folder(f"s3://{BUCKET}/lake")
        for name, data in {
            "in/day=1/a": {"id": [1]},
            "in/day=2/b": "id\n2\n",
            "in/_SUCCESS": "x",
            "inner": "x",
        }.items():
            with lake.writing(name) as file:
                file.write(Path(write("local", data)).read_bytes())
        importer(f"{lake}/in/", "--key", "id", "--jobs", 2)
        importer(f"{lake}/in/day=2/b", "--key", "one{id}")
        expected = {"1": {"id": 1, "day": "1"}, "2": {"id": "2", "day": "2"}, "one2": {"id": "2"}}
        assert importer.rows() == expected
        Dataset(importer.db.partitions(), EXACT).to_parquet(f"{lake}/out")
        importer.db.put("later", "1")
        importer(f"{lake}/out", "--bulk", "--replace", "--yes")
        assert importer.rows() == expected
        assert "no files" in importer.refused(f"{lake}/missing")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "Cannot read s3://" in importer.refused(f"{lake}/in")


@pytest.mark.long
def test_the_program_in_the_guide(importer, monkeypatch, capsys):
    guide = (Path(__file__).parents[3] / "docs/import-and-export.md").read_text()
    program = guide.partition("## Write from Python")[2].split("```")[1].removeprefix("python")
    monkeypatch.setenv("SHARDKV_ROUTER", f"shardkv://{importer.cluster.address}/{importer.db.keyspace}")
    exec(program, {})
    assert capsys.readouterr().out.split() == ["3", "3", "2"]
    assert importer.rows()["price:tea"] == {"sku": "tea", "cents": 450}
