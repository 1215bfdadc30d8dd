"""The inputs of an import that need pyarrow: Parquet files, Arrow's own files, and DataFrames."""

import os
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq
lazy import dask

from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.decoder_process import decode_apart
from shardkv.importing.arrow.field_values import binary_columns
from shardkv.importing.arrow.file_batches import (
    Decode,
    LostDigits,
    OtherColumns,
    arrow_batches,
    buffer_bytes,
    logical_type,
    open_arrow,
    open_parquet,
    parquet_batches,
    parquet_schema,
)
from shardkv.importing.arrow.folders import Folder
from shardkv.importing.arrow.manifest import MANIFEST, is_exported, read_manifest
from shardkv.importing.arrow.stored_rows import FIRST_ROWS, ArrowRows
from shardkv.importing.arrow.stored_values import JSON_BYTES_MIN, expanded_bytes
from shardkv.importing.binary_columns import SAMPLE_ROWS
from shardkv.importing.column_check import check_columns
from shardkv.importing.descriptions import FOOTER_KEY, ExportDescription, has_digest, parse_description, shape_of
from shardkv.importing.lines import BadRow, row_bytes_max
from shardkv.importing.parts import BATCH_BYTES, BATCH_ROWS, Batches, ColumnNames, InputFile, InputPart, RowRules
from shardkv.importing.rows import quoted
from shardkv.importing.tasks import Note, TaskMap
from shardkv.limits import MIB

PART_BYTES = 64 * MIB
PART_ROWS = 500_000
"""A part ends with the row group that reaches one of these. It then takes seconds, which a retry can afford."""
DECODER_ROWS = 21
"""A decoder may take this many times the limit of a row. Two bytes of text can take 12, in buffers that double."""
DECODER_EXPANSION = 100
"""A decoder may also take this many times the size of the file, since one page or batch can have all its rows."""
DECODER_COLUMN_BYTES, DECODER_COLUMNS_MAX = 4 * MIB, 1024
"""A decoder holds a page or a batch of every column that it reads, and usual ones take up to this much."""
INDEXES_BYTES = 4 * MIB
"""Page indexes and Bloom filters, which lie between the data and the footer, rarely take more."""
SEAMS = {"Parquet": b"\0PAR1PAR1", "Arrow": b"ARROW1ARROW1"}
"""The end of one file, and the start of the next."""
END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"
_UNREADABLE = (pa.ArrowException, OSError, UnicodeError, MemoryError)
_UNSUPPORTED = re.compile(r"(?i)not (yet )?(supported|implemented)|unsupported|unrecognized type|precision out of")
"""Arrow has no one class of errors for what it lacks."""


# Parquet
READ_AS_MEANT = {
    "NONE",
    "STRING",
    "ENUM",
    "DECIMAL",
    "DATE",
    "TIME",
    "TIMESTAMP",
    "INT",
    "JSON",
    "UUID",
    "FLOAT16",
    "NULL",
}
"""The logical types of Parquet that become a matching type of Arrow."""
STORED_AS_MEANT = ("BSON", "GEOMETRY", "GEOGRAPHY", "geoarrow.", "ogc.wkb")
"""The starts of the types whose storage is what programs exchange, such as the WKB of a shape."""


def exported_names(folder: str) -> list[str] | None:
    """Return the files of the export in a folder, if it has one. Raises InvalidArgument unless that is complete."""
    manifest = read_manifest(Folder(folder))
    return None if manifest is None else [file.name for file in manifest.files]


def parquet_parts(file: InputFile, stream: BinaryIO, rules: RowRules) -> list[InputPart]:
    """Check the columns of a file, and divide it at its row groups. Raises InvalidArgument."""
    with _reading(lambda: file.name):
        parquet = open_parquet(stream)
        schema, _ = _parquet_schema_and_index(parquet)
        groups = [parquet.metadata.row_group(number) for number in range(parquet.num_row_groups)]
        total = sum(group.num_rows for group in groups)
        if total != parquet.metadata.num_rows:
            raise OSError("its counts of rows differ")
        _refuse_joined(file, stream, "Parquet", _parquet_gap(file.size, parquet.metadata))
    if file.lacks_manifest and is_exported(schema):
        raise InvalidArgument(
            f"{file.name} is part of an export, but its folder has no {MANIFEST}, so it may be incomplete.",
            hint="Copy the whole export. To import only some of its files, name them instead of the folder.",
        )
    with _reading(lambda: file.name):
        description = _description_in(parquet.metadata, schema, file, stream) if rules.table else None
    parts: list[InputPart] = []
    first_group = first_row = end_row = size = 0
    for end_group, group in enumerate(groups, 1):
        end_row += group.num_rows
        size += group.total_byte_size
        rows = range(first_row + 1, end_row + 1)
        if rows and (size >= PART_BYTES or len(rows) >= PART_ROWS or end_group == len(groups)):
            parts.append(ParquetPart(file, range(first_group, end_group), rows, file.size * len(rows) // total))
            parts[-1].description = description
            first_group, first_row, size = end_group, end_row, 0
    if parts:
        first = ArrowRows(parts[0], schema, rules, file.columns)
        refuse_raw_types(file.name, schema, first.needed, parquet)
        if names := first.binary_names(schema):
            batches = _read_groups(parquet, range(len(groups)), _leaves(parquet, names), file, stream, rules)
            _sample_binary(parts[0], names, batches, rules)
    return parts


def _description_in(
    metadata: pq.FileMetaData, schema: pa.Schema, file: InputFile, stream: BinaryIO
) -> ExportDescription | None:
    """Programs that rewrite an export keep its metadata, so that alone proves nothing."""
    if (data := (metadata.metadata or {}).get(FOOTER_KEY)) is None:
        return None
    found = parse_description(data, file.name)
    return found if has_digest(stream, found, shape_of(schema.names, metadata.num_rows)) else None


def _refuse_joined(file: InputFile, stream: BinaryIO, form: str, gap: int) -> None:
    """A footer counts from the start of its own file. Files before that look like a `gap` between it and its data."""
    if 0 < gap < file.size:
        start = stream.seek(max(0, gap - INDEXES_BYTES))
        if SEAMS[form] in stream.read(gap + len(SEAMS[form]) - start):
            problem = f"{file.name} consists of several {form} files, and only the footer of the last can be read."
            raise InvalidArgument(problem, hint="Import the original files, or their folder.")


def _parquet_gap(size: int, metadata: pq.FileMetaData) -> int:
    data_end = len(b"PAR1")
    if metadata.num_row_groups and metadata.num_columns:
        last = metadata.row_group(metadata.num_row_groups - 1).column(metadata.num_columns - 1)
        data_end = (last.dictionary_page_offset or last.data_page_offset) + last.total_compressed_size
    return int(size - len(b"sizePAR1") - metadata.serialized_size - data_end)


def _sample_binary(part: InputPart, names: list[str], batches: Iterator[pa.RecordBatch], rules: RowRules) -> None:
    """Record whether these columns are text in the first SAMPLE_ROWS, or in fewer if they are large."""
    rows = size = 0
    with suppress(*_UNREADABLE, LostDigits, OtherColumns):  # the import reports it, with its row
        for records in batches:
            records.validate(full=True)
            for start in range(0, len(records), FIRST_ROWS):
                some = records.slice(start, FIRST_ROWS)
                for column in names:
                    if expanded_bytes(some.column(column), JSON_BYTES_MIN) > len(some) * row_bytes_max(rules.limits):
                        return
                    size += expanded_bytes(some.column(column))
                    for name, is_text in binary_columns(column, some.column(column)):
                        part.binary_columns[name] = part.binary_columns.get(name, True) and is_text
                rows += len(some)
                if rows >= SAMPLE_ROWS or size >= BATCH_BYTES:
                    return


def _decoded(
    decode: Decode, columns: int, file: InputFile, stream: BinaryIO, rules: RowRules
) -> Iterator[pa.RecordBatch]:
    memory_bytes = DECODER_ROWS * row_bytes_max(rules.limits) + DECODER_EXPANSION * file.size
    memory_bytes += DECODER_COLUMN_BYTES * min(columns, DECODER_COLUMNS_MAX)
    try:
        yield from decode_apart(decode, stream, file.size, memory_bytes)
    except MemoryError:
        limits = (
            f"a row can have {row_bytes_max(rules.limits) >> 20} MiB, and decoding may take {memory_bytes >> 20:,} MiB"
        )
        raise MemoryError(limits) from None


def _leaves(parquet: pq.ParquetFile, names: list[str]) -> list[int]:
    wanted = set(names)
    return [at for at, path in enumerate(parquet.reader.column_paths) if path[0] in wanted]


def _read_groups(
    parquet: pq.ParquetFile, groups: range, leaves: list[int], file: InputFile, stream: BinaryIO, rules: RowRules
) -> Iterator[pa.RecordBatch]:
    decode = partial(parquet_batches, parquet.metadata, groups, leaves, BATCH_ROWS, BATCH_BYTES)
    return _decoded(decode, len(leaves), file, stream, rules)


def _parquet_schema_and_index(parquet: pq.ParquetFile) -> tuple[pa.Schema, range | None]:
    return _schema_and_index(parquet_schema(parquet), lambda: parquet.metadata.num_rows)


def _small_chunks(metadata: pq.FileMetaData, groups: range, leaves: list[int]) -> Iterator[range]:
    """Yield the places of the column chunks that Arrow takes with one read. It alternates between the larger ones."""
    for group in map(metadata.row_group, groups):
        for chunk in map(group.column, leaves):
            if chunk.total_compressed_size <= buffer_bytes(metadata):
                start = chunk.dictionary_page_offset or chunk.data_page_offset
                yield range(start, start + chunk.total_compressed_size)


def _schema_and_index(schema: pa.Schema, count_rows: Callable[[], int]) -> tuple[pa.Schema, range | None]:
    """pandas keeps an index such as 1, 2, 3 only in the footer. If it has a name, it becomes the last column."""
    with suppress(ValueError, TypeError, KeyError, OverflowError):  # there is no such index
        [index] = schema.pandas_metadata["index_columns"]
        numbers = range(index["start"], index["stop"], index["step"])
        if index["name"] not in (None, *schema.names) and len(numbers) == count_rows():
            return schema.append(pa.field(index["name"], pa.int64())), numbers
    return schema, None


@contextmanager
def _reading(place: Callable[[], str], form: str = "Parquet") -> Iterator[None]:
    try:
        yield
    except LostDigits as error:
        raise BadRow(
            f"{place()}: the column {quoted(str(error))} has nanoseconds of the legacy type INT96, which pyarrow "
            "cannot read beside times outside the years 1678 to 2261.",
            hint="Cast it to a string, or round it to microseconds, where the data is written.",
        ) from None
    except OtherColumns:
        problem = f"{place()}: it consists of several Arrow streams, which differ in their columns."
        raise BadRow(problem, hint="Import each stream from a file of its own.") from None
    except _UNREADABLE as error:
        reason = " ".join(str(error).split()).rstrip(".")
        if "decrypt" in reason.lower():
            raise BadRow(
                f"{place()}: the file is encrypted Parquet.", hint="Write it again without encryption."
            ) from None
        if isinstance(error, MemoryError):
            raise BadRow(
                f"{place()}: a row, page or batch of the {form} file is too large ({reason or 'out of memory'}).",
                hint="Write it again with smaller rows, pages or batches.",
            ) from None
        if isinstance(error, pa.ArrowNotImplementedError) or _UNSUPPORTED.search(reason):
            raise BadRow(
                f"{place()}: the {form} file has a type or a feature that pyarrow does not support ({reason}).",
                hint="Write it again without that. Cast a column of such a type to a string or a decimal, or drop it.",
            ) from None
        problem = f"{place()}: the {form} file is damaged or unreadable ({reason})."
        raise BadRow(problem, hint="Copy or create the file again.") from None


class ParquetPart(InputPart):
    """Consecutive row groups of a file. `rows`: their numbers in the file, from 1."""

    format = "Parquet"

    def __init__(self, file: InputFile, groups: range, rows: range, size: int) -> None:
        super().__init__(
            file.name, size, (file.path, file.size, file.modified_ns, file.columns, groups), file.columns_above
        )
        self._file = file
        self._groups = groups
        self._rows = rows

    def column_names(self, rules: RowRules) -> ColumnNames:
        with self._file.open() as stream, _reading(lambda: self.name):
            parquet = open_parquet(stream)
            schema, _ = _parquet_schema_and_index(parquet)
        yield (*schema.names, *self._file.columns)

    def batches(self, rules: RowRules, note: Note) -> Batches:
        next_row = self._rows.start
        with self._file.open() as stream, _reading(lambda: f"{self.name}, row {next_row} or later"):
            parquet = open_parquet(stream)
            schema, index = _parquet_schema_and_index(parquet)
            rows = ArrowRows(self, schema, rules, self._file.columns, next_row)
            leaves = _leaves(parquet, rows.needed)
            if expect := getattr(stream, "expect", None):  # a RemoteFile
                expect(_small_chunks(parquet.metadata, self._groups, leaves))
            for records in _read_groups(parquet, self._groups, leaves, self._file, stream, rules):
                for batch in rows.batches(_with_index(records, schema, index, next_row)):
                    next_row = rows.next_row
                    batch.done = self.size * (next_row - self._rows.start) // len(self._rows)
                    yield batch
            if next_row != self._rows.stop:
                raise OSError("it has fewer rows than its footer says")
        rows.report(note)


def _with_index(records: pa.RecordBatch, schema: pa.Schema, index: range | None, first_row: int) -> pa.RecordBatch:
    if index is None:
        return records
    return records.append_column(schema.names[-1], pa.array(index[first_row - 1 :][: len(records)], pa.int64()))


# Arrow's own files


def arrow_parts(file: InputFile, stream: BinaryIO, rules: RowRules) -> list[InputPart]:
    """Check the columns of a file or a stream. Raises InvalidArgument."""
    part = ArrowPart(file)
    with _reading(lambda: file.name, part.format):
        schema, _ = _arrow_schema_and_index(file, stream, rules)
        _refuse_joined(file, stream, part.format, _arrow_gap(stream, file.size))
        rows = ArrowRows(part, schema, rules, file.columns)
        refuse_raw_types(file.name, schema, rows.needed)
        if names := rows.binary_names(schema):
            _sample_binary(part, names, _read_columns(names, file, stream, rules), rules)
    return [part]


def _arrow_gap(stream: BinaryIO, size: int) -> int:
    """pyarrow has checked the footer, but does not show where its batches are. So this reads that FlatBuffer."""
    stream.seek(0)
    if stream.read(len(b"ARROW1")) != b"ARROW1":
        return 0
    end = stream.seek(size - len(b"sizeARROW1"))
    start = stream.seek(end - int.from_bytes(stream.read(4), "little"))
    footer, data_end = stream.read(end - start), len(b"ARROW1\0\0")

    def number(at: int, width: int = 4) -> int:
        return int.from_bytes(footer[at : at + width], "little", signed=width > 2)

    table = number(0)
    fields = table - number(table)
    for slot in 8, 10:  # the blocks of the dictionaries, and those of the batches
        if slot < number(fields, 2) and (offset := number(fields + slot, 2)):
            vector = table + offset + number(table + offset)
            blocks = struct.iter_unpack("<qi4xq", footer[vector + 4 :][: 24 * number(vector)])
            data_end = max([data_end, *map(sum, blocks)])
    return start - data_end


def _read_columns(names: list[str], file: InputFile, stream: BinaryIO, rules: RowRules) -> Iterator[pa.RecordBatch]:
    """Without `names`, it reads the first column, which is enough to count the rows."""
    wanted, schema = set(names), open_arrow(stream).schema
    fields = [at for at, name in enumerate(schema.names) if name in wanted] or [0][: len(schema)]
    columns = sum(_count_leaves(schema.field(at).type) for at in fields)
    return _decoded(partial(arrow_batches, fields=fields), columns, file, stream, rules)


def _count_leaves(kind: pa.DataType) -> int:
    return sum(_count_leaves(kind.field(at).type) for at in range(kind.num_fields)) or 1


def _arrow_schema_and_index(file: InputFile, stream: BinaryIO, rules: RowRules) -> tuple[pa.Schema, range | None]:
    return _schema_and_index(open_arrow(stream).schema, lambda: sum(map(len, _read_columns([], file, stream, rules))))


class ArrowPart(InputPart):
    """A whole file. It holds one of the file's batches in memory."""

    format = "Arrow"

    def __init__(self, file: InputFile) -> None:
        super().__init__(
            file.name, file.size, (file.path, file.size, file.modified_ns, file.columns), file.columns_above
        )
        self._file = file

    def column_names(self, rules: RowRules) -> ColumnNames:
        with self._file.open() as stream, _reading(lambda: self.name, self.format):
            schema, _ = _arrow_schema_and_index(self._file, stream, rules)
        yield (*schema.names, *self._file.columns)

    def batches(self, rules: RowRules, note: Note) -> Batches:
        with self._file.open() as stream, _reading(lambda: self.name, self.format):
            stream.seek(-len(END_OF_STREAM), os.SEEK_END)
            is_file = (end := stream.read()).endswith(b"ARROW1")
            if not is_file and end != END_OF_STREAM and not rules.options.allow_partial:
                hint = "Copy or create the file again. To import the rows that it has, pass --allow-partial."
                raise BadRow(f"{self.name} lacks the end of an Arrow stream, so it may be cut off.", hint=hint)
            schema, index = _arrow_schema_and_index(self._file, stream, rules)
            rows = ArrowRows(self, schema, rules, self._file.columns)
            if expect := getattr(stream, "expect", None):  # a RemoteFile
                expect()
            for records in _read_columns(rows.needed, self._file, stream, rules):
                for batch in rows.batches(_with_index(records, schema, index, rows.next_row)):
                    batch.done = stream.tell()
                    yield batch
        rows.report(note)


# DataFrames


class FramePart(InputPart):
    """Anything with Arrow's stream interface, or a partition that Dask has yet to compute."""

    def __init__(self, name: str, data: Any) -> None:
        super().__init__(name, 1, name)
        self.data = data
        self._names: list[str] = []

    def column_names(self, rules: RowRules) -> ColumnNames:
        """A stream can be opened only once, so they are known only inside `batches`."""
        yield tuple(self._names)

    def batches(self, rules: RowRules, note: Note) -> Batches:
        data = self.data
        try:
            if hasattr(type(data), "reset_index") and any(data.index.names):
                data = pa.Table.from_pandas(data, preserve_index=True)  # a stream omits a RangeIndex, even a named one
            stream = pa.RecordBatchReader.from_stream(data)
        except (pa.ArrowException, ValueError, OverflowError) as error:
            raise InvalidArgument(f"{self.name} has no Arrow form: {error}.", hint="Cast that column.") from error
        # pandas adds an unnamed index as a column as soon as rows were filtered out.
        kept = [at for at, name in enumerate(stream.schema.names) if not name.startswith("__index_level_")]
        schema = pa.schema(map(stream.schema.field, kept))
        self._names = schema.names
        check_columns([self], rules, None)
        rows = ArrowRows(self, schema, rules, {})
        refuse_raw_types(self.name, schema, rows.needed)
        for records in stream:
            yield from rows.batches(records.select(kept))
        rows.report(note)


def frame_parts(data: Any, task_map: TaskMap | None) -> tuple[list[InputPart], TaskMap | None]:
    """Return the parts of a DataFrame, and where their tasks run."""
    if task_map is not None:
        raise InvalidArgument("`map` applies only to files.", hint="Omit it. A Dask DataFrame uses Dask's workers.")
    if hasattr(type(data), "to_delayed"):
        partitions = enumerate(data.to_delayed())
        return [FramePart(f"Partition {number} of the DataFrame", each) for number, each in partitions], _on_dask
    if not hasattr(data, "__arrow_c_stream__"):
        hint = "Pass paths, an Arrow table, or a DataFrame of pandas, Polars, DuckDB or Dask."
        raise InvalidArgument(f"Cannot import from a value of the type {type(data).__name__}.", hint=hint)
    return [FramePart("The DataFrame", data)], None


def _on_dask(task: Callable[[Any], Any], items: list[tuple[int, Any]]) -> Any:
    """A `TaskMap` for Dask's current scheduler. A partition is computed where its task runs."""
    calls = []
    for number, item in items:
        name = f"shardkv-{os.urandom(16).hex()}"
        if isinstance(item, FramePart):
            calls.append(dask.delayed(partial(_with_frame, task, number, item.name))(item.data, dask_key_name=name))
        else:
            calls.append(dask.delayed(task)((number, item), dask_key_name=name))
    return dask.compute(*calls)


def _with_frame(task: Callable[[Any], Any], number: int, name: str, frame: Any) -> Any:
    return task((number, FramePart(name, frame)))


def refuse_raw_types(name: str, schema: pa.Schema, stored: list[str], parquet: pq.ParquetFile | None = None) -> None:
    """Refuse the columns whose type pyarrow shows only as its storage, such as an INTERVAL as twelve bytes.

    `stored`: the columns that the import uses. Raises BadRow.
    """
    kinds = [(field.name, kind) for field in schema for kind in _raw_kinds(field)]
    if parquet is not None:
        leaves = zip(parquet.reader.column_paths, map(logical_type, parquet.schema), strict=True)
        kinds += [(path[0], kind) for path, kind in leaves if kind not in READ_AS_MEANT]
    for column, kind in kinds:
        if column in stored and not kind.startswith(STORED_AS_MEANT):
            raise BadRow(
                f"{name}: the column {quoted(column)} has the type {kind}, which pyarrow reads only as raw data.",
                hint=f"Cast it to a string where the data is written, or pass --ignore {quoted(column)}.",
            )


def _raw_kinds(field: pa.Field) -> Iterator[str]:
    children = [field.type.field(at) for at in range(field.type.num_fields)]
    binary = {child.name for child in children if child.type in (pa.binary(), pa.large_binary(), pa.binary_view())}
    if binary == {"metadata", "value"}:
        yield "VARIANT"
    extension = (field.metadata or {}).get(b"ARROW:extension:name")
    if extension and not isinstance(field.type, pa.BaseExtensionType):
        yield extension.decode(errors="replace")
    for child in children:
        yield from _raw_kinds(child)
