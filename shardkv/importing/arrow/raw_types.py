"""Finds the columns whose type pyarrow shows only as its storage, such as an INTERVAL as twelve bytes."""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.importing.rows import quoted

READ_AS_MEANT = {"NONE", "STRING", "DECIMAL", "DATE", "TIME", "TIMESTAMP", "INT", "JSON", "UUID", "FLOAT16", "NULL"}
"""The logical types of Parquet that Arrow has a type for."""


def raw_warnings(schema: pa.Schema, stored: list[str], parquet: pq.ParquetFile | None = None) -> list[str]:
    """`stored`: the columns that the import uses."""
    kinds = {field.name: kind for field in schema for kind in _raw_kinds(field)}
    if parquet is not None:
        for path, leaf in zip(parquet.reader.column_paths, parquet.schema, strict=True):
            if (kind := str(leaf.logical_type).partition("(")[0].upper()) not in READ_AS_MEANT:
                kinds[path[0]] = kind
    return [
        f"Warning: the column {quoted(name)} has the type {kind}, which is stored as its raw encoding. Cast it to a "
        f"string where the data is written, or pass --ignore {quoted(name)}."
        for name, kind in kinds.items()
        if name in stored
    ]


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
