"""Writes a table as Parquet, so that an import gives its records back. importing/descriptions.py has the format.

Invariant: each cell is converted back as an import does it, and what differs from the record goes into EXACT_FIELDS.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime
from itertools import chain, repeat
from typing import IO, Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.contrib.arrow.table_columns import columns_of
from shardkv.importing.arrow.manifest import AS_JSON, holds_json
from shardkv.importing.arrow.stored_values import to_json
from shardkv.importing.descriptions import (
    EXACT_FIELDS,
    EXPIRY,
    FOOTER_KEY,
    OWN_COLUMNS,
    DigestingWriter,
    ExportDescription,
    RecordPage,
    shape_of,
)
from shardkv.limits import MIB
from shardkv.tables.untyped import UntypedTable

GROUP_BYTES = 32 * MIB
"""The size of a row group, which a task holds in memory."""
EXPIRY_COLUMN = pa.field(EXPIRY, pa.int64())
EXACT_COLUMN = pa.field(EXACT_FIELDS, pa.string())

_NULL = msgspec.Raw(b"null")
_DECODERS: dict[pa.DataType, msgspec.json.Decoder[Any]] = {
    pa.string(): msgspec.json.Decoder(list[str | None]),
    pa.bool_(): msgspec.json.Decoder(list[bool | None]),
    pa.int64(): msgspec.json.Decoder(list[int | None]),
    pa.float64(): msgspec.json.Decoder(list[float | None]),
    pa.date32(): msgspec.json.Decoder(list[date | None]),
    pa.timestamp("us", "UTC"): msgspec.json.Decoder(list[datetime | None]),
}


class UnfitColumn(ValueError):
    """A column's type cannot hold a value, such as an integer of 65 bits. The argument is the column's name."""


def write_batches(
    batches: Iterable[pa.RecordBatch],
    out: Any,
    schema: pa.Schema,
    description: ExportDescription | None,
    footer: Callable[[], dict[bytes, bytes]] = dict,
    **options: Any,
) -> int:
    """Write a Parquet file, and return its number of rows. `footer`: returns more metadata, after the last row."""
    digesting = DigestingWriter(out)
    group: list[pa.RecordBatch] = []
    rows = group_bytes = 0
    sink = out if description is None else digesting
    with pq.ParquetWriter(sink, schema, compression="zstd", write_page_checksum=True, **options) as writer:
        for batch in batches:
            group.append(batch)
            rows += len(batch)
            group_bytes += batch.nbytes
            if group_bytes >= GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(group))
                group, group_bytes = [], 0
        if group:
            writer.write_table(pa.Table.from_batches(group))
        metadata = footer()
        if description is not None:
            metadata[FOOTER_KEY] = digesting.describe(description, shape_of(schema.names, rows))
        if metadata:
            writer.add_key_value_metadata(metadata)
    return rows


def with_exact_fields(batch: pa.RecordBatch, rows: list[dict[str, msgspec.Raw]]) -> pa.RecordBatch:
    """Append the column EXACT_FIELDS. `rows`: the fields of each record. Raises UnfitColumn."""
    patches = defaultdict[int, dict[str, msgspec.Raw]](dict)
    fields = [field for field in batch.schema if field.name != EXPIRY]
    for field in fields:
        try:
            back = [*map(msgspec.Raw, to_json(batch[field.name], holds_json=holds_json(field)))]
        except ValueError:
            raise UnfitColumn(field.name) from None
        stored = [*map(dict.get, rows, repeat(field.name), strict=False)]
        if back != stored:
            for at, (cell, value) in enumerate(zip(back, stored, strict=True)):
                if cell != value:
                    patches[at][field.name] = value or _NULL
    for name in sorted(set[str]().union(*rows).difference(field.name for field in fields)):
        for at, row in enumerate(rows):
            if name in row:
                patches[at][name] = row[name]
    cells = [msgspec.json.encode(patches[at]) if at in patches else None for at in range(len(rows))]
    return batch.append_column(EXACT_COLUMN, pa.array(cells, EXACT_COLUMN.type))


def write_table_file(
    pages: Iterable[RecordPage], out: IO[bytes], table: UntypedTable, description: ExportDescription
) -> None:
    """Write one file. If a value does not fit its column, it starts again with JSON in that column, and new pages."""
    fields = {field.name: field for field in columns_of(table)}
    while True:
        remaining = iter(pages)
        first = next(remaining, None)
        for name in chain.from_iterable(first.fields if first else ()):  # the history may lack some
            if name not in fields:
                fields[name] = _json_field(name)
        schema = pa.schema([field for field in fields.values() if field.name not in OWN_COLUMNS])
        batches = map(_batch_of, chain([first] if first else [], remaining), repeat(schema), strict=False)
        try:
            write_batches(batches, out, pa.schema([*schema, EXPIRY_COLUMN, EXACT_COLUMN]), description)
            return
        except UnfitColumn as error:
            fields[error.args[0]] = _json_field(error.args[0])
            out.seek(0)
            out.truncate()


def _json_field(name: str) -> pa.Field:
    return pa.field(name, pa.string(), metadata=AS_JSON)


def _batch_of(page: RecordPage, schema: pa.Schema) -> pa.RecordBatch:
    columns = []
    for field in schema:
        values = [*map(dict.get, page.fields, repeat(field.name), repeat(_NULL), strict=False)]
        if holds_json(field):
            columns.append(pa.array([None if value == _NULL else bytes(value) for value in values], field.type))
            continue
        try:
            columns.append(pa.array(_DECODERS[field.type].decode(msgspec.json.encode(values)), field.type))
        except ValueError, OverflowError:
            raise UnfitColumn(field.name) from None
    expiries = pa.array([expiry or None for expiry in page.expiries], EXPIRY_COLUMN.type)
    return with_exact_fields(pa.record_batch([*columns, expiries], schema=schema.append(EXPIRY_COLUMN)), page.fields)


def has_rows(file: str) -> bool:
    """Return whether a file is anything but Parquet without a row."""
    with suppress(OSError, pa.ArrowException):
        return bool(pq.read_metadata(file).num_rows)
    return True
