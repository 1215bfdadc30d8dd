"""Stored values as columns, and the libraries that read them."""

import math
import random
import re
import subprocess
import sys
import time
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from unittest import mock
from uuid import UUID

import pyarrow as pa
import pytest

from shardkv import InvalidArgument, Table
from shardkv.contrib.arrow import Dataset
from shardkv.contrib.arrow.reading import PageConverter
from shardkv.wire.messages import Page

NOON, ZONED = datetime(2026, 3, 1, 12, tzinfo=UTC), pa.timestamp("ms", "UTC")
FITS = [
    (pa.int8(), '"12"', 12),
    (pa.int8(), "12.0", 12),
    (pa.int64(), '"9007199254740993"', 2**53 + 1),
    (pa.struct({"a": pa.int8(), "b": pa.string()}), '{"a": "1e1", "b": "null"}', {"a": 10, "b": "null"}),
    (pa.map_(pa.string(), pa.list_(pa.bool_())), '[["null", ["true", null]]]', [("null", [True, None])]),
    (pa.uint64(), "18446744073709551615", 2**64 - 1),
    (pa.float32(), '"-Infinity"', -math.inf),
    (pa.float16(), "1.5", 1.5),
    (pa.bool_(), "true", True),
    (pa.large_string(), '"NA"', "NA"),
    (pa.string(), '"null"', "null"),
    (pa.binary(2), '"AP8="', b"\0\xff"),
    (pa.binary(), '"null"', b"\x9e\xe9e"),
    (pa.uuid(), f'"{UUID(int=7)}"', UUID(int=7)),
    (pa.decimal128(30, 2), "12345678901234567890.25", Decimal("12345678901234567890.25")),
    (pa.date32(), '"2026-03-01"', NOON.date()),
    (ZONED, '"2026-03-01T12:00:00.000000000Z"', NOON),
    (ZONED, '"2026-03-01T13:00:00+01:00"', NOON),
    (ZONED, '"2026-03-01 12:00:00"', NOON),
    (pa.timestamp("ms"), '"9999-03-01T12:00:00.120000000"', datetime(9999, 3, 1, 12, 0, 0, 120_000)),
    (pa.list_(ZONED, 2), '["2026-03-01T12:00:00.000000000Z", null]', [NOON, None]),
    (pa.struct({"a": pa.date32(), "b": pa.int8()}), '{"a": "2026-03-01", "c": 1}', {"a": NOON.date(), "b": None}),
    (pa.map_(pa.int8(), pa.date32()), '[[1, "2026-03-01"]]', [(1, NOON.date())]),
    (pa.dictionary(pa.int16(), pa.string()), '"x"', "x"),
    (pa.int8(), '"03"', 3),
    (pa.int64(), '" +9007199254740993"', 2**53 + 1),
    (pa.float64(), '"-.5"', -0.5),
    (pa.bool_(), '"f"', False),
    (pa.bool_(), '"YES"', True),
    (pa.binary(), r'"\\x00ff"', b"\0\xff"),
    (pa.date32(), '"2026-03-01 00:00:00"', NOON.date()),
    *((ZONED, f'"2026-03-01 {rest}"', NOON) for rest in ("13:00:00+01", "12:00:00 UTC", "04:00:00.000 -0800")),
    (pa.time32("s"), '"12:00"', NOON.time()),
    *(
        (pa.duration("s"), f'"{text}"', timedelta(hours=-1.5))
        for text in ("-PT1H30M", "-01:30:00", "-1 days +22:30:00", "-1 day, 22:30:00")
    ),
]
MISFITS = [
    (pa.float64(), '"1,5"'),
    (pa.int64(), '"01.5"'),
    (pa.int64(), "true"),
    (pa.date32(), '"2026-03-01 12:00:00"'),
    *((pa.time32("s"), text) for text in ('"24:00:00"', '"12:00:00.5"', '"12:00:00+01"')),
    *((pa.duration("s"), text) for text in ('"P1M"', '"1:30"', '" "', '"PT"')),
    (pa.int8(), "300"),
    (pa.int64(), "1.5"),
    (pa.int64(), '"NA"'),
    (pa.int64(), "9" * 30),
    (pa.int64(), "9007199254740993.0"),
    (pa.int64(), '"4503599627370497.5"'),
    (pa.int64(), "1e-400"),
    *((kind, '"NULL"') for kind in (pa.int64(), pa.float64(), pa.bool_(), pa.decimal128(5, 2), pa.list_(pa.string()))),
    (pa.list_(pa.struct({"a": pa.int8()})), '[{"a": "null"}]'),
    (pa.map_(pa.int64(), pa.int8()), "[[9007199254740993.0, 1]]"),
    (pa.map_(pa.int64(), pa.int8()), '[[1, "null"]]'),
    (pa.float32(), "1e300"),
    (pa.string(), "1"),
    (pa.string(), "not JSON"),
    (pa.null(), "true"),
    (pa.decimal128(5, 2), '"1.234"'),
    (pa.decimal128(5, 2), '"NaN"'),
    (ZONED, '"2026-03-01T12:00:00.0001Z"'),
    (pa.timestamp("ns"), '"9999-03-01T12:00:00"'),
    (pa.list_(pa.int8(), 2), "[1]"),
]


def read(kind, cells, nulls=(), name="x"):
    values = [b"{}" if cell is None else f'{{"{name}": {cell}}}'.encode() for cell in cells]
    page = Page([b"row%d" % number for number in range(len(cells))], values, None, None)
    batch = PageConverter(pa.schema({name.replace("\\", ""): kind}), nulls, None).batch_of(page, 0)
    batch.validate(full=True)
    return batch[0].to_pylist()


@pytest.mark.parametrize(("kind", "stored", "value"), FITS, ids=str)
def test_types(kind, stored, value):
    for nulls in ((), ("NA",)):
        assert read(kind, [None, stored, "null", stored], nulls) == [None, value, None, value]
    assert read(kind, []) == []


@pytest.mark.parametrize(("kind", "stored"), MISFITS, ids=str)
def test_a_value_that_does_not_fit_is_named(kind, stored):
    for nulls in ((), ("",)):
        with pytest.raises(InvalidArgument, match="key b'row4' does not fit"):
            read(kind, [None] * 4 + [stored], nulls)


def test_any_value_fits_or_is_named_and_never_becomes_null():
    rng, cells = random.Random(1), [each[1] for each in FITS + MISFITS]
    for _ in range(400):
        try:
            assert read(rng.choice(FITS)[0], [rng.choice(cells)], rng.choice([(), ("",)])) != [None]
        except InvalidArgument as error:
            assert error.detail == {"key": b"row0"}


def test_a_stalled_reader_gets_the_same_expiries(db):
    db.put("a", "x", ttl=1000)
    dataset = Dataset(db.partitions())
    expected = dataset.to_arrow()
    with mock.patch("shardkv.client.core.partitions.time") as clock:
        clock.time = lambda: time.time() + 60  # when the page is converted
        assert dataset.to_arrow() == expected


def test_null_texts_nan_and_odd_names():
    assert read(pa.int64(), ['"NA"', '""', '"3"'], ("", "NA")) == [None, None, 3]
    assert read(pa.int64(), ['"null"'], ("null",)) == [None]
    assert math.isnan(read(pa.float64(), ['"NaN"'])[0])
    assert read(pa.int64(), ["1", None], name='a\\"b') == [1, None]


@pytest.mark.parametrize(
    "schema", [{"x": pa.month_day_nano_interval()}, {"_key": "int8"}, [("x", "int8")] * 2, {}, 5, {"x": "what"}]
)
def test_a_bad_schema_is_refused_at_once(schema):
    with pytest.raises(InvalidArgument):
        Dataset([], schema)


@dataclass
class Line:
    item: str
    due: date


@dataclass
class OldOrder:
    id: int


@dataclass
class Order:
    id: int
    at: datetime | None = None
    weight: float = 0.5
    price: Decimal = Decimal("1.50")
    lines: list[Line] = field(default_factory=list)
    extra: dict[str, int] | None = None
    seal: bytes = b""


def test_a_table_gives_the_schema_and_its_defaults(db):
    orders = Table("orders", Order, key="id")
    db.table(Table("orders", OldOrder, key="id")).put(OldOrder(1))
    db.table(orders).put(Order(2, NOON, lines=[Line("tea", NOON.date())], extra={"a": 1}, seal=b"\xff"))
    db.put("orders:of another program", "x")
    with pytest.warns(UserWarning, match="'price' has decimals as text"):
        old, new = Dataset(db.partitions(), table=orders).to_arrow().sort_by("id").to_pylist()
    assert old == {"id": 1, "at": None, "weight": 0.5, "price": "1.50", "lines": [], "extra": None, "seal": b""}
    lines = [{"item": "tea", "due": NOON.date()}]
    assert new == old | {"id": 2, "at": NOON, "lines": lines, "extra": '{"a":1}', "seal": b"\xff"}


@pytest.fixture
def events(db):
    db.put_many({f"event:{number}": f'{{"n": {number}, "kind": "k{number % 2}"}}' for number in range(100)})
    return Dataset(db.partitions(), {"_key": "string", "n": "int64", "kind": "string", "_version": "int64"})


def test_each_stream_starts_again(db, events):
    assert len(pa.table(events)) == len(pa.table(events.select("_key"))) == 100
    first = pa.table(events).sort_by("n").to_pylist()[0]
    assert first == {"_key": "event:0", "n": 0, "kind": "k0", "_version": db.get("event:0", with_version=True)[1]}


@pytest.mark.long
def test_duckdb_polars_and_pandas(db, events):
    import duckdb
    import polars

    assert duckdb.sql("select count(*), sum(a.n) from events a join events b using (n)").fetchall() == [(100, 4950)]
    assert polars.DataFrame(events)["n"].sum() == events.to_pandas().n.sum() == 4950
    db.put("event:bad", "[]")
    for consume in (polars.DataFrame, lambda data: duckdb.sql("select * from data").fetchall()):
        with pytest.raises(Exception, match="event:bad"):
            consume(events)


@pytest.mark.long
def test_a_nan_hides_no_other_row_from_a_sum(db):
    db.put_many({"{a}1": '{"kg": 1.5}', "{a}2": '{"kg": "NaN"}', "{a}3": "{}"})
    for kind in ("float32", "float64"):
        weights = Dataset(db.partitions(), {"kg": kind})
        assert weights.to_dask().kg.sum().compute() == weights.to_pandas().kg.sum() == 1.5
        assert weights.to_arrow()["kg"].null_count == 1
    assert Dataset(db.partitions(), {"kg": "float16"}).to_pandas().kg.count() == 1


@pytest.mark.long
def test_a_nan_in_a_struct_stays_and_makes_dask_skip_its_partition(db):
    """The guide warns of this."""
    db.put_many({"{a}1": '{"box": {"kg": 1.5}}', "{a}2": '{"box": {"kg": "NaN"}}'})
    boxes = Dataset(db.partitions(), {"box": pa.struct({"kg": pa.float64()})}).to_dask().box
    weights = boxes.map_partitions(lambda each: each.struct.field("kg"))
    assert weights.sum().compute() == 0
    assert weights[weights < math.inf].sum().compute() == 1.5


@pytest.mark.long
def test_dask_workers_read_only_the_needed_columns_and_never_old_rows(db, events, tmp_path):
    import distributed

    loopback = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0", "worker_dashboard_address": "127.0.0.1:0"}
    with distributed.LocalCluster(n_workers=1, **loopback) as cluster, distributed.Client(cluster) as workers:
        kept = events.to_dask().persist()
        assert kept.groupby("kind").n.sum().compute().to_dict() == {"k0": 2450, "k1": 2500}
        assert events.to_parquet(tmp_path / "out", map=workers.map) == 100
        db.put("event:new", '{"n": 50}')
        assert len(events.to_dask().persist()) == len(events.to_dask()) == 101
        db.put("event:bad", '{"n": 1, "kind": 1}')
        assert events.to_dask().n.sum().compute() == 5001
        with pytest.raises(InvalidArgument, match="event:bad"):
            events.to_dask().compute()


@pytest.mark.long
@pytest.mark.parametrize(("marker", "printed"), [("value_bytes", ["24"]), ("polars", ["3"] * 4)])
def test_the_programs_of_the_guide(db, url, tmp_path, monkeypatch, marker, printed):
    db.put_many({"event:1": '{"cents": 1}', "event:2": '{"cents": 2}'})
    guide = (Path(__file__).parents[4] / "docs/import-and-export.md").read_text()
    program = tmp_path / "program.py"
    program.write_text(next(each for each in re.findall(r"(?s)```python\n(.*?)```", guide) if marker in each))
    monkeypatch.setenv("SHARDKV_ROUTER", url)
    assert subprocess.check_output([sys.executable, program], text=True).split() == printed
