"""From the bytes of a Parquet or Arrow file to its batches. A decoder process runs this, so it imports little."""

from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq
lazy import pyarrow.compute as pc

from shardkv.limits import KIB, MIB

BUFFERS_BYTES = 32 * MIB
"""For all columns together. Without buffers, Arrow reads a whole row group, which may have gigabytes."""
FIRST_STEP_ROWS, STEP_ROWS = 8, 128
"""Rows in one read. Little shows their size in advance. Shorter reads cost more, and most pages have more rows."""

NANOSECONDS_REACH_US = 2**63 // 1000
"""A time in nanoseconds reaches this far from 1970, which is to the years 1677 and 2262."""

type Decode = Callable[[BinaryIO], Iterator[pa.RecordBatch]]


class LostDigits(Exception):
    """No unit holds all times of a row group. Its argument is the name of a column."""


class OtherColumns(Exception):
    """Arrow streams with different schemas were joined."""


# Parquet


def buffer_bytes(metadata: pq.FileMetaData) -> int:
    return int(min(4 * MIB, max(16 * KIB, BUFFERS_BYTES // max(1, metadata.num_columns))))


def open_parquet(stream: BinaryIO, metadata: pq.FileMetaData | None = None, int96_unit: str = "us") -> pq.ParquetFile:
    metadata = metadata or pq.read_metadata(stream)
    return pq.ParquetFile(
        stream,
        metadata=metadata,
        buffer_size=buffer_bytes(metadata),
        pre_buffer=False,
        page_checksum_verification=True,
        coerce_int96_timestamp_unit=int96_unit,
    )


def logical_type(leaf: pq.ColumnSchema) -> str:
    return str(leaf.logical_type).partition("(")[0].upper()


def parquet_schema(parquet: pq.ParquetFile) -> pa.Schema:
    """Return the schema of `parquet_batches`. pyarrow would read the text of an ENUM as bytes."""
    schema, leaves = parquet.schema_arrow, map(logical_type, parquet.schema)
    if "ENUM" not in map(logical_type, parquet.schema):
        return schema
    return pa.schema([field.with_type(_with_enums(field.type, leaves)) for field in schema], schema.metadata)


def _with_enums(kind: pa.DataType, leaves: Iterator[str]) -> pa.DataType:
    """`leaves`: the logical types of the columns of Parquet, from the first of this type."""
    storage = getattr(kind, "storage_type", kind)
    if not storage.num_fields:
        return pa.string() if next(leaves) == "ENUM" and kind == pa.binary() else kind
    old = [storage.field(at) for at in range(storage.num_fields)]
    new = [field.with_type(_with_enums(field.type, leaves)) for field in old]
    if new == old:
        return kind
    if pa.types.is_struct(storage):
        return pa.struct(new)
    return pa.map_(*new[0].type) if pa.types.is_map(storage) else pa.list_(new[0])


def _has_nanoseconds(coarse: pq.ParquetFile, fine: pq.ParquetFile, group: int, leaves: list[int]) -> bool:
    """Return whether a row group needs nanoseconds for its INT96 times. In those, 9999-12-31 silently overflows."""
    needs_fine = needs_coarse = None
    for leaf in leaves:
        name = coarse.reader.column_paths[leaf][0]
        both = (each.reader.iter_batches(8 * STEP_ROWS, [group], [leaf], use_threads=False) for each in (coarse, fine))
        for steps in zip(*both, strict=True):
            micros, nanos = (_only_leaf(step.column(0)).cast(pa.int64()) for step in steps)
            if not pc.multiply(micros, 1000).equals(nanos):  # both overflow alike
                needs_fine = name
            if (pc.max(pc.abs(micros)).as_py() or 0) >= NANOSECONDS_REACH_US:
                needs_coarse = name
    if needs_fine is not None and needs_coarse is not None:
        raise LostDigits(needs_fine)
    return needs_fine is not None


def _only_leaf(column: pa.Array) -> pa.Array:
    while column.type.num_fields:
        column = column.field(0) if pa.types.is_struct(column.type) else column.values
    return column


def parquet_batches(
    metadata: pq.FileMetaData, groups: range, leaves: list[int], rows_max: int, bytes_max: int, stream: BinaryIO
) -> Iterator[pa.RecordBatch]:
    """Yield some columns of some row groups. Only a batch of a single read exceeds `bytes_max`."""
    coarse = open_parquet(stream, metadata)
    int96 = [leaf for leaf in leaves if coarse.schema.column(leaf).physical_type == "INT96"]
    fine = open_parquet(stream, metadata, "ns") if int96 else coarse
    for group in groups:
        parquet = fine if _has_nanoseconds(coarse, fine, group, int96) else coarse
        steps: list[pa.RecordBatch] = []
        rows = size = 0
        for step in _fitting_steps(parquet, group, leaves, rows_max, bytes_max):
            step_bytes = step.get_total_buffer_size()
            if steps and (rows + len(step) > rows_max or size + step_bytes > bytes_max):
                yield _joined(steps)
                steps.clear()
                rows = size = 0
            steps.append(step)
            rows += len(step)
            size += step_bytes
        if steps:
            yield _joined(steps)


def _joined(steps: list[pa.RecordBatch]) -> pa.RecordBatch:
    return pa.concat_batches(steps) if len(steps) > 1 else steps[0]  # it would copy a large one


def _fitting_steps(
    parquet: pq.ParquetFile, group: int, leaves: list[int], rows_max: int, bytes_max: int
) -> Iterator[pa.RecordBatch]:
    """If a read exceeds the memory, its rows may still fit one by one. Arrow cannot seek, so that starts over."""
    finished = 0
    try:
        for step in _steps(parquet, group, leaves, rows_max, bytes_max, inf):
            yield step
            finished += 1
        return
    except MemoryError:
        pass  # its traceback holds the memory
    yield from islice(_steps(parquet, group, leaves, rows_max, bytes_max, finished), finished, None)


def _steps(
    parquet: pq.ParquetFile, group: int, leaves: list[int], rows_max: int, bytes_max: int, long_steps: float
) -> Iterator[pa.RecordBatch]:
    """Yield the reads of a row group. After `long_steps` of them, each has one row."""
    names = {path[0] for path in map(parquet.reader.column_paths.__getitem__, leaves)}
    dictionaries = [each.name for each in parquet.schema_arrow if each.name in names and _has_dictionary(each.type)]
    steps = parquet.reader.iter_batches(FIRST_STEP_ROWS if long_steps else 1, [group], leaves, use_threads=False)
    has_enums = any(logical_type(parquet.schema.column(leaf)) == "ENUM" for leaf in leaves)
    schema = pa.schema(field for field in parquet_schema(parquet) if field.name in names) if has_enums else None
    for count, step in enumerate(steps, 1):
        yield step if schema is None else step.cast(schema)
        # Arrow copies a whole dictionary for each step. Longer steps keep that to a KiB for each row.
        copied = sum(step.column(name).get_total_buffer_size() for name in dictionaries)
        fitting = bytes_max * len(step) // max(1, step.get_total_buffer_size() - copied)
        rows = max(1, min(max(STEP_ROWS, copied // KIB), fitting, rows_max))
        parquet.reader.set_batch_size(rows if count < long_steps else 1)


def _has_dictionary(kind: pa.DataType) -> bool:
    return pa.types.is_dictionary(kind) or any(_has_dictionary(kind.field(at).type) for at in range(kind.num_fields))


# Arrow's own files


def open_arrow(
    stream: BinaryIO, fields: list[int] | None = None
) -> pa.ipc.RecordBatchFileReader | pa.ipc.RecordBatchStreamReader:
    """`fields`: the positions of the columns to read. Default: all."""
    stream.seek(0)
    is_file = stream.read(6) == b"ARROW1"
    stream.seek(0)
    return (pa.ipc.open_file if is_file else pa.ipc.open_stream)(stream, options=_read_options(fields))


def _read_options(fields: list[int] | None) -> pa.ipc.IpcReadOptions:
    return pa.ipc.IpcReadOptions(use_threads=False, included_fields=fields)


def arrow_batches(stream: BinaryIO, fields: list[int] | None = None) -> Iterator[pa.RecordBatch]:
    reader = open_arrow(stream, fields)
    if isinstance(reader, pa.ipc.RecordBatchFileReader):
        yield from map(_validated, map(reader.get_batch, range(reader.num_record_batches)))
        return
    schema = open_arrow(stream).schema
    start = stream.seek(0)
    while stream.read(1):  # streams may be joined
        stream.seek(start)
        if pa.ipc.open_stream(stream).schema != schema:
            raise OtherColumns
        stream.seek(start)
        yield from map(_validated, pa.ipc.open_stream(stream, options=_read_options(fields)))
        start = stream.tell()


def _validated(records: pa.RecordBatch) -> pa.RecordBatch:
    records.validate(full=True)  # Arrow trusts the offsets in a file
    return records
