"""`Dataset`: partitions with a schema."""

import atexit
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
lazy import pandas
lazy from dask import dataframe

from shardkv.base.extras import require_extras
from shardkv.client.blocking.snapshot import Snapshot
from shardkv.client.core.partitions import KeyPartition
from shardkv.contrib.arrow.column_warnings import warn, warn_of_columns
from shardkv.contrib.arrow.exporting import Exactness, ExportProgress, ParquetExport, TaskMap
from shardkv.contrib.arrow.field_names import FieldNames, WholeSchema
from shardkv.contrib.arrow.inference import INFER, SAMPLE_ROWS, infer_schema, sample_of
from shardkv.contrib.arrow.reading import ROW_COLUMNS, PageConverter
from shardkv.contrib.arrow.schemas import to_schema
from shardkv.contrib.arrow.table_columns import TableRows, columns_of, decimal_columns
from shardkv.errors import ClientClosed, InvalidArgument, ShardKVError
from shardkv.importing.arrow.folders import Folder
from shardkv.importing.arrow.manifest import EXACT, KEY
from shardkv.layers.views import copy_with
from shardkv.public import public
from shardkv.tables.table import Table

PAGE_WAIT_S = 30.0
"""A page from a cluster that is down must not hold up the exit for minutes."""
RELEASE_S = 0.2
"""After its last batch, a thread enters Python once more to release the stream. Nothing shows when it has left."""


@public("shardkv.contrib.arrow")
class Dataset:
    """The rows of some partitions as columns. DuckDB, Polars and pyarrow accept it as it is:

        events = Dataset(db.partitions(prefix="event:"), {"kind": "string", "cents": "int64"})
        duckdb.sql("select kind, sum(cents) from events group by kind")

    `partitions`: a list of them, or a snapshot for all of its own.
    `schema`: anything that `pyarrow.schema` takes. Its columns are fields of the JSON values, except `_key`, `_value`,
    `_expires_at_ms` and `_version`. Default: the first three of these, with the bytes as they are stored.
    "infer" takes `_key` and the fields of `sample` rows, by default 10,000. `print(dataset.schema)` shows the result.
    `types`: a schema whose columns replace those with the same names, or are added.
    `table`: read only the records of this `Table`, whose fields are then the default schema.
    `nulls`: texts that mean null in a column of numbers, booleans or times, such as the "" and "NA" of a CSV file.

    Each use reads the rows again. One that does not fit the schema raises InvalidArgument, which names its key.

    Names match as in `--key`: `id` also finds `ID`, and `device.id` a field inside `device`. Exact names are several
    times faster. A warning names each column that no row has; for Dask, no row of a sample.

    The type `"float"` has 32 bits here, unlike in `export --schema`, and gets a warning. With "infer", ISO texts become
    times, other texts stay strings, and a field of mixed types becomes JSON.

    With `table`, UUIDs become strings, and so do dicts and unions, as JSON. Decimals do too, with a warning, unless you
    pass `types={"total": "decimal(18,2)"}`. `export --table` lacks the type, so it writes lists and nested objects as
    JSON too, and applies no defaults.
    """

    _is_one_task = False
    _sure: Collection[str] = ()
    """The columns whose names cannot be misspelled."""

    def __init__(
        self,
        partitions: Iterable[KeyPartition] | Snapshot[Any],
        schema: Any = None,
        *,
        table: Table[Any] | None = None,
        nulls: Iterable[str] = (),
        types: Any = None,
        sample: int | None = None,
    ) -> None:
        if isinstance(partitions, Snapshot):
            partitions = partitions.partitions()
        if not isinstance(partitions, Iterable):
            raise InvalidArgument(
                f"A dataset takes partitions or a snapshot, got {type(partitions).__name__}.",
                hint="Pass db.partitions(), or the snapshot of a blocking client.",
            )
        self.partitions = [partitions] if isinstance(partitions, KeyPartition) else list(partitions)
        if not all(isinstance(each, KeyPartition) for each in self.partitions):
            raise InvalidArgument("A dataset takes the result of db.partitions() or snapshot.partitions().")
        if isinstance(schema, Table) and table is None:
            schema, table = None, schema
        replaced = to_schema(types or {})
        infers = isinstance(schema, str) and schema == INFER
        if infers and table is not None:
            raise InvalidArgument("A table has a schema of its own.", hint='Omit "infer".')
        if sample is not None and not (infers and isinstance(sample, int) and sample > 0):
            raise InvalidArgument('`sample` needs the schema "infer", and a number of rows above 0.')
        if infers:
            schema = infer_schema(dict(sample_of(self.partitions, sample or SAMPLE_ROWS)), replaced.names)
        elif schema is None:
            schema = EXACT if table is None else table_schema(table, replaced.names)
        self.schema = to_schema(schema)
        for field in replaced:
            at = self.schema.get_field_index(field.name)
            self.schema = self.schema.append(field) if at < 0 else self.schema.set(at, field)
        names = frozenset(self.schema.names)
        self._whole = WholeSchema(names, names.difference(replaced.names) if infers else frozenset())
        if not self.schema.names:
            raise InvalidArgument("The schema has no column.", hint="Pass a schema with the columns to read.")
        self._table = None if table is None else TableRows.of(table)
        self._sure = self._whole.inferred if table is None else columns_of(table).names
        self._nulls = (nulls,) if isinstance(nulls, str) else tuple(map(str, nulls))
        self._reader()  # checks the types here, and not in a worker

    def __repr__(self) -> str:
        return f"<Dataset of {len(self.partitions)} partitions: {', '.join(self.schema.names)}>"

    def _reader(self) -> PageConverter:
        return PageConverter(self.schema, self._nulls, self._table, self._whole)

    def select(self, names: Iterable[str]) -> Dataset:
        """Return a dataset with only these columns. Other fields are then not converted."""
        chosen = [names] if isinstance(names, str) else list(names)
        if not chosen or not {*chosen} <= {*self.schema.names}:
            raise InvalidArgument(f"Cannot select {chosen}: the columns are {self.schema.names}.")
        return copy_with(self, schema=pa.schema(map(self.schema.field, chosen)))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Iterate over batches of about a megabyte, one partition after the other."""
        reader = self._reader()
        for partition in self.partitions:
            yield from reader.batches(partition)
        warn_of_columns(() if self._is_one_task else reader.column_warnings.empty, reader.column_warnings.rounded)

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(self.schema, BatchStream(self.batches())).__arrow_c_stream__(
            requested_schema
        )

    def to_arrow(self) -> pa.Table:
        """Read all rows into memory."""
        return pa.Table.from_batches(self.batches(), self.schema)

    def to_pandas(self) -> Any:
        """Read all rows into a DataFrame. It keeps Arrow's types, so that a null turns no integer into a float.

        In a column of floats, NaN becomes null, as pandas expects.
        """
        table = pa.table([*map(_with_nan_as_null, self.to_arrow().columns)], names=self.schema.names)
        return table.to_pandas(types_mapper=pandas.ArrowDtype)

    def to_dask(self) -> Any:
        """Return a Dask DataFrame with a task for each partition. Needs the extra `dask`.

        A NaN in a column of floats becomes null. It stays inside lists and structs: remove it before you sum such a
        field, or Dask skips its whole partition. Dask's `sum` fails on decimals, so read them as `"float64"`, or sum
        them exactly with DuckDB. Booleans have pandas' type `boolean` in Dask, which loses rows if it joins or groups
        by `bool[pyarrow]` with nulls. So give such a column of your own `.astype("boolean")`.
        """
        require_extras(["dask"])
        self._warn_of_unsampled()
        empty = copy_with(self, partitions=[])
        parts = [copy_with(self, partitions=[each], _is_one_task=True) for each in self.partitions]
        # Dask reuses the results of equal tasks, which would be the rows of an earlier read.
        read = partial(_frame, read_id=os.urandom(8))
        return dataframe.from_map(read, parts or [empty], meta=_frame(empty), enforce_metadata=False)

    def _warn_of_unsampled(self) -> None:
        """No task of Dask sees all rows, and the warnings of a worker go only to its log."""
        columns = [name for name in self.schema.names if name not in ROW_COLUMNS and name not in self._sure]
        names = FieldNames(columns, self._whole)
        missing = set[str]()
        with suppress(ShardKVError):  # the tasks report it
            for _, value in sample_of(self.partitions, SAMPLE_ROWS) if columns else ():
                with suppress(ValueError, RecursionError, msgspec.DecodeError):
                    names.respelled(value)
                if not (missing := set(columns) - names.present):
                    break
            warn_of_columns(missing, rows="sampled row")

    def to_parquet(
        self,
        folder: str | os.PathLike[str],
        *,
        map: TaskMap = map,
        resume: bool = False,
        start_over: bool = False,
        progress: Callable[[ExportProgress], object] | None = None,
    ) -> int:
        """Write a file for each partition to a new or empty folder, or to s3://BUCKET/PREFIX. Returns the rows.

        Only you can read the folder and its files. They show one moment if the partitions are those of a snapshot.

        `map`: that of a pool or of a Dask client, which then runs the tasks. All of them must see the same folder.
        `resume`: keep the finished files of an interrupted export. If those are of another snapshot, or of a keyspace
        that was replaced, it raises InvalidArgument, unless `start_over` allows it to delete them.
        `progress`: called at the start and after each file, with `rows`, `bytes_done` and `bytes_total`.
        """

        def before_discard(problem: str) -> None:
            if not start_over:
                raise InvalidArgument(problem, hint="Pass start_over=True, or choose another folder.")

        if start_over and not resume:
            raise InvalidArgument("`start_over` applies only with `resume`.", hint="Pass resume=True too.")
        export = self._export(Folder(folder))
        return (export.start(resume=resume, before_discard=before_discard) or export.run(map, progress=progress)).rows

    def _export(
        self, folder: Folder, file_size: int | None = None, exactness: Exactness | None = None
    ) -> ParquetExport:
        columns = self.schema, self._nulls, self._table, self._whole
        return ParquetExport(folder, self.partitions, columns, file_size, exactness or Exactness())


def table_schema(table: Table[Any], replaced: list[str]) -> pa.Schema:
    for name in decimal_columns(table):
        if name not in replaced:
            warn(
                f"The column {name!r} has decimals as text, which does not sort or add as numbers do. Name its type, "
                f"as in --types '{name}:decimal(18,2)' (in Python: types={{{name!r}: 'decimal(18,2)'}})."
            )
    return columns_of(table)


def _with_nan_as_null(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """A NaN makes the sum of its partition NaN. Dask takes that for a missing value, and skips the whole partition."""
    if not pa.types.is_floating(column.type):
        return column
    wide = column.cast(pa.float64())  # few functions take float16
    return pc.if_else(pc.is_nan(wide), None, wide).cast(column.type)


def _frame(data: Dataset, columns: Sequence[str] | None = None, read_id: bytes = b"") -> Any:
    """Dask passes the columns that it needs. To count rows, it needs none."""
    if columns is not None:
        data = data.select(columns) if columns else copy_with(data, schema=pa.schema([EXACT.field(KEY)]))
    frame = data.to_pandas()
    # pandas hashes these types differently once they have a null, so Dask would send equal keys to different places.
    for field in data.schema:
        kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        if pa.types.is_boolean(kind):
            frame[field.name] = pandas.BooleanDtype().__from_arrow__(pa.array(frame[field.name]).cast(kind))
        elif pa.types.is_integer(kind) and kind != field.type:
            frame[field.name] = pandas.arrays.ArrowExtensionArray(pa.array(frame[field.name]).cast(kind))
    return frame if columns is None else frame[columns]


class BatchStream:
    """The batches of a dataset, as a stream that ends before Python shuts down.

    Arrow's scanner reads ahead in its own threads, even after a query has ended. If one of them is in Python when that
    shuts down, the process aborts or hangs.
    """

    def __init__(self, batches: Iterator[pa.RecordBatch]) -> None:
        self._batches = batches
        self._reading = threading.Lock()
        self._has_ended = False
        _open.add(self)
        atexit.unregister(_end_all)
        atexit.register(_end_all)

    def __iter__(self) -> BatchStream:
        return self

    def __next__(self) -> pa.RecordBatch:
        with self._reading:
            if self._has_ended:  # a plain end would pass for the last row
                raise ClientClosed("The program is exiting.")
            return next(self._batches)

    def end(self) -> None:
        self._has_ended = True
        if self._reading.acquire(timeout=PAGE_WAIT_S):
            self._reading.release()


_open: weakref.WeakSet[BatchStream] = weakref.WeakSet()


def _end_all() -> None:
    if streams := list(_open):
        for stream in streams:
            stream.end()
        time.sleep(RELEASE_S)
