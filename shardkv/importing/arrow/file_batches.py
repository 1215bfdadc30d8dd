"""From the bytes of a Parquet or Arrow file to its batches. A decoder process runs this, so it imports little."""

from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.limits import KIB, MIB

BUFFERS_BYTES = 32 * MIB
"""For all columns together. Without buffers, Arrow reads a whole row group, which may have gigabytes."""
FIRST_STEP_ROWS, STEP_ROWS = 8, 128
"""Rows in one read. Little shows their size in advance. Shorter reads cost more, and most pages have more rows."""

type Decode = Callable[[BinaryIO], Iterator[pa.RecordBatch]]


# Parquet


def buffer_bytes(metadata: pq.FileMetaData) -> int:
    return int(min(4 * MIB, max(16 * KIB, BUFFERS_BYTES // max(1, metadata.num_columns))))


def open_parquet(stream: BinaryIO, metadata: pq.FileMetaData | None = None) -> pq.ParquetFile:
    metadata = metadata or pq.read_metadata(stream)
    return pq.ParquetFile(
        stream,
        metadata=metadata,
        buffer_size=buffer_bytes(metadata),
        pre_buffer=False,
        page_checksum_verification=True,
        # In nanoseconds, the common 9999-12-31 would silently overflow.
        coerce_int96_timestamp_unit="us",
    )


def parquet_batches(
    metadata: pq.FileMetaData, groups: range, leaves: list[int], rows_max: int, bytes_max: int, stream: BinaryIO
) -> Iterator[pa.RecordBatch]:
    """Yield some columns of some row groups. Only a batch of a single read exceeds `bytes_max`."""
    parquet = open_parquet(stream, metadata)
    for group in groups:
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
    for count, step in enumerate(steps, 1):
        yield step
        # Arrow copies a whole dictionary for each step. Longer steps keep that to a KiB for each row.
        copied = sum(step.column(name).get_total_buffer_size() for name in dictionaries)
        fitting = bytes_max * len(step) // max(1, step.get_total_buffer_size() - copied)
        rows = max(1, min(max(STEP_ROWS, copied // KIB), fitting, rows_max))
        parquet.reader.set_batch_size(rows if count < long_steps else 1)


def _has_dictionary(kind: pa.DataType) -> bool:
    return pa.types.is_dictionary(kind) or any(_has_dictionary(kind.field(at).type) for at in range(kind.num_fields))


# Arrow's own files


def open_arrow(stream: BinaryIO) -> pa.ipc.RecordBatchFileReader | pa.ipc.RecordBatchStreamReader:
    stream.seek(0)
    is_file = stream.read(6) == b"ARROW1"
    stream.seek(0)
    return (pa.ipc.open_file if is_file else pa.ipc.open_stream)(
        stream, options=pa.ipc.IpcReadOptions(use_threads=False)
    )


def arrow_batches(stream: BinaryIO) -> Iterator[pa.RecordBatch]:
    reader = open_arrow(stream)
    if isinstance(reader, pa.ipc.RecordBatchFileReader):
        yield from map(_validated, map(reader.get_batch, range(reader.num_record_batches)))
    else:
        yield from map(_validated, reader)
        if stream.read(1):
            raise OSError("more data follows the end of its stream")


def _validated(records: pa.RecordBatch) -> pa.RecordBatch:
    records.validate(full=True)  # Arrow trusts the offsets in a file
    return records
