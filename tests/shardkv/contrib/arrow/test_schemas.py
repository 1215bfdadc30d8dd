"""Inferred schemas, the names of columns, and the warnings about them."""

import itertools
import json
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from unittest import mock

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from shardkv import InvalidArgument
from shardkv.contrib.arrow import Dataset, write_arrow
from shardkv.contrib.arrow.field_names import WholeSchema
from shardkv.contrib.arrow.inference import infer_schema
from shardkv.contrib.arrow.reading import PageConverter
from shardkv.wire.messages import Page

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def test_a_snapshot_gets_the_types_that_were_written(db):
    row = {"zip": "007", "kg": 0.5, "is_new": True, "day": date(2026, 3, 1), "at": datetime(2026, 3, 1, tzinfo=UTC)}
    row |= {"opens": time(9), "lasts": timedelta(hours=1), "lines": [{"n": 1}]}
    table = pa.Table.from_pylist([{"id": 1} | row, {"id": 2}])
    write_arrow(db, table, "id")
    with db.snapshot() as snapshot:
        assert Dataset(snapshot, "infer").to_arrow().sort_by("id") == table.add_column(0, "_key", [["1", "2"]])


@pytest.mark.parametrize(
    ("later", "types"),
    [
        ({"n": 0.5}, {"n": "float64"}),
        ({"n": "007"}, {"n": "int"}),
        ({"kg": "1.10"}, {"kg": "float64"}),
        ({"new": 1}, {"new": "int"}),
        ({"box": {"new": 1}}, {"box": pa.struct({"new": pa.int8()})}),
    ],
)
def test_what_the_sample_lacked_is_named_by_its_key(db, later, types):
    db.put_many({"{a}1": '{"n": 1, "kg": 1.5, "box": {"kg": 1}}', "{a}2": json.dumps(later)})
    with pytest.raises(InvalidArgument, match=f"a}}2.* schema: .*{min(later)}.*types"):
        Dataset(db.partitions(), "infer", sample=1).to_arrow()
    assert len(Dataset(db.partitions(), "infer", sample=1, types=types).to_arrow()) == 2


SCALARS = [1, 2**53 + 1, 2**70, 1.5, True, "x", "1.10", "true", "NaN", "2026-03-01", "2026-03-01T00:00:00"]
SCALARS += ["2026-03-01T00:00:00Z", "09:30:00", "PT60S"]


@pytest.mark.filterwarnings("ignore:No type fits")
@pytest.mark.parametrize("wrap", [lambda cell: cell, lambda cell: [{"a": cell}]], ids=["plain", "nested"])
def test_a_later_value_is_read_as_it_would_be_inside_the_sample_or_refused(wrap):
    def read(sampled, cells):
        values = [json.dumps({"x": wrap(cell)}).encode() for cell in cells]
        schema = infer_schema({b"%d" % at: value for at, value in enumerate(values[:sampled])}, []).remove(0)
        converter = PageConverter(schema, (), None, WholeSchema(frozenset("x"), frozenset("x")))
        return repr(converter.batch_of(Page([b"a", b"b"], values, None, None), 0).to_pylist()[1])

    accepted = 0
    for cells in itertools.product(SCALARS, repeat=2):
        with suppress(InvalidArgument):
            assert read(1, cells) == read(2, cells), cells
            accepted += 1
    assert accepted > 2 * len(SCALARS)


def test_a_later_time_may_have_another_spelling(db):
    cases = [
        ("2026-01-01T10:00:07", "2026-01-01T10:01", datetime(2026, 1, 1, 10, 1)),
        ("2026-01-01T10:00:07Z", "2026-01-01 10:00+0100", datetime(2026, 1, 1, 9, tzinfo=UTC)),
        ("2026-01-01T10:00:07Z", "2026-01-01 10:00:00 UTC", datetime(2026, 1, 1, 10, tzinfo=UTC)),
        ("09:30:07", "9:30", time(9, 30)),
        ("PT5S", "PT1M30S", timedelta(seconds=90)),
        ("PT5S", "1 day", timedelta(days=1)),
    ]
    usual, later, expected = (dict(zip("abcdef", row, strict=True)) for row in zip(*cases, strict=True))
    db.put_many({"{a}1": json.dumps(usual), "{a}2": json.dumps(later)})
    assert Dataset(db.partitions(), "infer", sample=1).to_arrow().to_pylist()[1] == {"_key": "{a}2", **expected}


def test_an_inferred_column_takes_declared_nulls_but_no_other_spelling(db):
    rows = [{"n": 1, "kg": 0.5, "day": "2026-03-01"}, {"N": "007", "kg": "NA", "day": "NA"}]
    db.put_many({f"{{a}}{at}": json.dumps(row) for at, row in enumerate(rows)})
    found = Dataset(db.partitions(), "infer", sample=1, nulls=["NA"]).select(["n", "kg", "day"]).to_arrow()
    assert found.to_pylist()[1] == {"n": None, "kg": None, "day": None}


def test_a_client_and_the_codec_msgpack_are_named_as_the_cause(db):
    with pytest.raises(InvalidArgument, match=r"got Client. Pass db.partitions\(\)"):
        Dataset(db, "infer")
    db.put("a", msgspec.msgpack.encode({"n": 1}))
    for schema in ("infer", {"n": "int"}):
        with pytest.raises(InvalidArgument, match="holds MessagePack"):
            Dataset(db.partitions(), schema).to_arrow()


def test_an_export_prints_its_schema_and_its_doubts(db, run, url, tmp_path):
    db.put_many({"a": '{"n": 1, "mixed": 1}', "b": '{"mixed": "x"}'})
    words = ["--format", "parquet", "--schema", "infer", "--types", "typo:int", "--router", url, "--timeout", "60"]
    refused = run("export", str(tmp_path / "refused"), *words)
    assert refused.code == 2 and "'typo'" in refused.err and "--allow-loss" in refused.err
    messages = run("export", str(tmp_path / "out"), *words, "--allow-loss").err
    assert "n:int64" in messages and "'typo'" in messages and "'mixed'" in messages and "'n'" not in messages
    assert pq.read_table(tmp_path / "out").sort_by("_key")["mixed"].to_pylist() == ["1", '"x"']


@pytest.mark.parametrize("first", [{"id": 1}, {}, {"other": 1}, {'"': 1}])
def test_names_match_as_in_a_key_on_any_page(first):
    def read(row):
        return converter.batch_of(Page([b"k"], [json.dumps(row).encode()], None, None), 0)[0][0].as_py()

    for name, later in [("id", {" ID": 2}), ("id", {"ID": "x", "id": 2}), ("a.b", {"A": {"B": "02"}})]:
        converter = PageConverter(pa.schema({name: "int64"}), (), None)
        assert [read(first), read(later), read({name: 3})] == [first.get(name), 2, 3]
    with pytest.raises(InvalidArgument, match="could be any"):
        read({"A.b": 1, "a.B": 2})


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        ({"cnets": "int"}, "No row .* 'cnets'"),
        ({"box": pa.struct({"gk": pa.int8()})}, "No row .* 'box.gk'"),
        ({"cents": "float64"}, "'cents' have lost digits"),
        ({"kg": "float"}, "'kg' .* seven digits"),
    ],
)
def test_a_warning_names_the_column(db, schema, expected):
    db.put_many({f"{{a}}{n}": json.dumps({"cents": 100**n + 1, "kg": n / 7, "box": {}, "no": None}) for n in range(10)})
    assert Dataset(db.partitions(), {"cents": "int", "kg": "float64", "no": "int"}).to_arrow()
    with pytest.warns(UserWarning, match=expected):
        Dataset(db.partitions(), schema).to_arrow()


@pytest.mark.long
def test_dask_warns_only_of_a_column_that_all_partitions_lack(db):
    db.put_many(dict.fromkeys("abcdefgh", "{}") | {"z": '{"cents": 1}'})
    assert Dataset(db.partitions(), {"cents": "int"}).to_dask().cents.sum().compute() == 1
    with pytest.warns(UserWarning, match="cnets"):
        Dataset(db.partitions(), {"cnets": "int"}).to_dask()


@pytest.mark.long
def test_a_program_exits_while_arrow_reads_ahead():
    program = """if True:
        import time, pyarrow as pa, pyarrow.dataset
        from shardkv.contrib.arrow import Dataset

        class Endless(Dataset):
            def batches(self):
                while True:
                    time.sleep(0.02)
                    yield batch

        batch = pa.record_batch({"n": [1]})
        stream = pa.RecordBatchReader.from_stream(Endless([], {"n": "int64"}))
        reader = pyarrow.dataset.Scanner.from_batches(stream).to_reader()
        print(len(reader.read_next_batch()))
    """
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"1\n"


@pytest.mark.parametrize(("value", "second_looks"), [(b'{"n": null, "other": 1}', 0), (b"{}", 1)])
def test_nulls_cost_no_second_look_at_each_page(value, second_looks):
    converter = PageConverter(pa.schema({"n": "int64"}), (), None)
    page = Page([b"k"] * 3, [b'{"n": 1}', b'{"n": 2}', value], None, None)
    with mock.patch.object(converter, "_check_names", wraps=converter._check_names) as check:
        assert [converter.batch_of(page, 0)[0].to_pylist() for _ in range(3)] == [[1, 2, None]] * 3
    assert check.call_count == second_looks
