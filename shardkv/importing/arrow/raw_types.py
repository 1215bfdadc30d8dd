"""Refuses the columns whose type pyarrow shows only as its storage, such as an INTERVAL as twelve bytes."""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.importing.arrow.file_batches import logical_type
from shardkv.importing.lines import BadRow
from shardkv.importing.rows import quoted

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


def refuse_raw_types(name: str, schema: pa.Schema, stored: list[str], parquet: pq.ParquetFile | None = None) -> None:
    """`stored`: the columns that the import uses. Raises BadRow."""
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
