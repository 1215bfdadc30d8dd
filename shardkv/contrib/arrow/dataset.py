"""`Dataset`: partitions with a schema."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from shardkv.client.core.partitions import KeyPartition
from shardkv.contrib.arrow.exporting import ExportProgress, ParquetExport, TaskMap
from shardkv.contrib.arrow.reading import PageConverter
from shardkv.contrib.arrow.table_columns import TableRows, columns_of
from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.folders import Folder
from shardkv.importing.arrow.manifest import EXACT, KEY
from shardkv.layers.views import copy_with
from shardkv.platform.extras import require_extras
from shardkv.tables.table import Table


class Dataset:
    """The rows of some partitions as columns. DuckDB, Polars and pyarrow accept it as it is:

        events = Dataset(db.partitions(prefix="event:"), {"kind": "string", "cents": "int64"})
        duckdb.sql("select kind, sum(cents) from events group by kind")

    `schema`: anything that `pyarrow.schema` takes. Its columns are fields of the JSON values, except `_key`, `_value`,
    `_expires_at_ms` and `_version`. Default: the first three of these, with the bytes as they are stored.
    `table`: read only the records of this `Table`, whose fields are then the default schema.
    `nulls`: texts that mean null in a column of numbers, booleans or times, such as the "" and "NA" of a CSV file.

    Each use reads the rows again. One that does not fit the schema raises InvalidArgument, which names its key.
    """

    def __init__(
        self,
        partitions: Iterable[KeyPartition],
        schema: Any = None,
        *,
        table: Table[Any] | None = None,
        nulls: Iterable[str] = (),
    ) -> None:
        self.partitions = [partitions] if isinstance(partitions, KeyPartition) else list(partitions)
        if not all(isinstance(each, KeyPartition) for each in self.partitions):
            raise InvalidArgument("A dataset takes the result of db.partitions() or snapshot.partitions().")
        if isinstance(schema, Table) and table is None:
            schema, table = None, schema
        if schema is None:
            schema = EXACT if table is None else columns_of(table)
        try:
            self.schema = pa.schema(schema)
        except (TypeError, ValueError) as error:
            raise InvalidArgument(
                f"This is not a schema of Arrow: {error}.",
                hint='Use names such as "int64" and "timestamp[us]", or types such as pyarrow.decimal128(9, 2).',
            ) from None
        if not self.schema.names:
            raise InvalidArgument("The schema has no column.", hint="Pass a schema with the columns to read.")
        self._table = None if table is None else TableRows.of(table)
        self._nulls = (nulls,) if isinstance(nulls, str) else tuple(map(str, nulls))
        self._reader()  # checks the types here, and not in a worker

    def __repr__(self) -> str:
        return f"<Dataset of {len(self.partitions)} partitions: {', '.join(self.schema.names)}>"

    def _reader(self) -> PageConverter:
        return PageConverter(self.schema, self._nulls, self._table)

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

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(self.schema, self.batches()).__arrow_c_stream__(requested_schema)

    def to_arrow(self) -> pa.Table:
        """Read all rows into memory."""
        return pa.Table.from_batches(self.batches(), self.schema)

    def to_pandas(self) -> Any:
        """Read all rows into a DataFrame. It keeps Arrow's types, so that a null turns no integer into a float.

        In a column of floats, NaN becomes null, as pandas expects.
        """
        import pandas

        table = pa.table([*map(_with_nan_as_null, self.to_arrow().columns)], names=self.schema.names)
        return table.to_pandas(types_mapper=pandas.ArrowDtype)

    def to_dask(self) -> Any:
        """Return a Dask DataFrame with a task for each partition. Needs the extra `dask`."""
        require_extras(["dask"])
        from dask import dataframe

        empty = copy_with(self, partitions=[])
        parts = [copy_with(self, partitions=[each]) for each in self.partitions]
        # Dask reuses the results of equal tasks, which would be the rows of an earlier read.
        read = partial(_frame, read_id=os.urandom(8))
        return dataframe.from_map(read, parts or [empty], meta=empty.to_pandas(), enforce_metadata=False)

    def to_parquet(
        self,
        folder: str | os.PathLike[str],
        *,
        map: TaskMap = map,
        resume: bool = False,
        progress: Callable[[ExportProgress], object] | None = None,
    ) -> int:
        """Write a file for each partition to a new or empty folder, or to s3://BUCKET/PREFIX. Returns the rows.

        `map`: that of a pool or of a Dask client, which then runs the tasks. All of them must see the same folder.
        `resume`: keep the finished files of an interrupted export. If those are of another snapshot, start over.
        `progress`: called at the start and after each file, with `rows`, `bytes_done` and `bytes_total`.
        """
        return self._export(Folder(folder)).run(map, resume=resume, progress=progress).rows

    def _export(self, folder: Folder, file_size: int | None = None) -> ParquetExport:
        return ParquetExport(folder, self.partitions, (self.schema, self._nulls, self._table), file_size)


def _with_nan_as_null(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """A NaN makes the sum of its partition NaN. Dask takes that for a missing value, and skips the whole partition."""
    if not pa.types.is_floating(column.type):
        return column
    wide = column.cast(pa.float64())  # few functions take float16
    return pc.if_else(pc.is_nan(wide), None, wide).cast(column.type)


def _frame(data: Dataset, columns: Sequence[str] | None = None, read_id: bytes = b"") -> Any:
    """Dask passes the columns that it needs. To count rows, it needs none."""
    if columns is None:
        return data.to_pandas()
    data = data.select(columns) if columns else copy_with(data, schema=pa.schema([EXACT.field(KEY)]))
    return data.to_pandas()[columns]
