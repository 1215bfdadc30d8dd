"""Random queries over a dataset give the results of a plain table, with missing values in every type."""

import random
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

from shardkv.contrib.arrow import Dataset, write_arrow
from tests.cases import seeds

pytestmark = pytest.mark.long

FLAT = {
    "flag": pa.array([True, False]),
    "tiny": pa.array([-1, 0, 7], pa.int8()),
    "huge": pa.array([3, 2**60 + 1, -(2**63)]),
    "kg": pa.array([0.5, -2.0, 1e9]),
    "word": pa.array(["", "null", "é"]),
    "seal": pa.array([b"", b"a", b"\0"]),
    "price": pa.array([Decimal("9.99"), Decimal("10.00")]),
    "due": pa.array([date(1969, 1, 1), date(2026, 3, 1)]),
    "seen": pa.array([datetime(2026, 3, 1, hour, tzinfo=UTC) for hour in (0, 12)]),
    "opens": pa.array([time(0), time(9, 30, 0, 1)]),
    "lasts": pa.array([timedelta(0), timedelta(minutes=-90)]),
    "grade": pa.array([1, 2]).dictionary_encode(),
}
NESTED = {
    "tags": pa.array([[], [1, None]]),
    "box": pa.array([{"kg": 1}, {"kg": None}]),
    "pairs": pa.array([[], [("a", None)]], pa.map_(pa.string(), pa.int8())),
}
ROWS = 60


def rows_of(result):
    if hasattr(result, "iloc"):
        result = pa.Table.from_pandas(result, preserve_index=False)
    return Counter(map(repr, pa.table(result).to_pylist()))


def in_duckdb(data, keys, low):
    import duckdb

    names = ", ".join(keys)
    for query in (
        f"select {names}, sum(tiny), count(kg) from data where id >= {low} group by all",
        f"select a.id, b.id other from data a join data b using ({names})",
    ):
        yield duckdb.sql(query)


def in_polars(data, keys, low):
    import polars as pl

    frame = pl.DataFrame(data)
    yield frame.filter(pl.col("id") >= low).group_by(keys).agg(pl.col("id").sum())
    yield frame.select(keys).unique()


def in_frames(frame, keys, low):
    some = frame[frame.id >= low]
    yield some[keys].merge(frame[[*keys, "id"]], on=keys)
    yield some[keys].drop_duplicates()
    yield some[keys[0]].drop_duplicates().to_frame()
    yield some.groupby(keys, dropna=False).id.sum().reset_index()[["id"]]
    yield some[some.flag | some[keys[0]].isna()][["id", *NESTED]]


@pytest.mark.parametrize("seed", seeds(1))
def test_random_queries(db, seed):
    import dask
    import pandas as pd

    rng = random.Random(seed)
    columns = {"id": range(ROWS)}
    for name, values in (FLAT | NESTED).items():
        picks = rng.choices(range(len(values)), k=ROWS)
        picks[rng.randrange(ROWS)] = None  # so only one partition has a null
        columns[name] = values.take(picks)
    table = pa.table(columns)
    write_arrow(db, table, "id")
    dataset = Dataset(db.partitions(), table.schema)
    plain = table.to_pandas(types_mapper=pd.ArrowDtype).astype({"grade": "int64[pyarrow]"})
    in_memory = dataset.to_pandas().astype({"grade": "int64[pyarrow]"})
    in_tasks = dataset.to_dask()
    for name in FLAT | NESTED:
        query = [name, rng.choice([each for each in FLAT if each != name])], rng.randrange(ROWS // 2)
        for engine in (in_duckdb, in_polars):
            assert [*map(rows_of, engine(dataset, *query))] == [*map(rows_of, engine(table, *query))], query
        if name in FLAT:
            expected = [*map(rows_of, in_frames(plain, *query))]
            assert [*map(rows_of, in_frames(in_memory, *query))] == expected, query
            assert [*map(rows_of, dask.compute(*in_frames(in_tasks, *query), scheduler="sync"))] == expected, query
