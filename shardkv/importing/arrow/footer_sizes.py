"""What the footer of a Parquet file shows about the rows of a group, before Arrow decodes any of them.

A few stored bytes can stand for gigabytes, and Arrow decodes a row whole. The footer has only totals, so one large row
among many small ones is found after that, by `ArrowRows`.
"""

from typing import NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.importing.arrow.stored_values import JSON_BYTES_MIN, SCALAR_BYTES


class GroupSizes(NamedTuple):
    """Totals for the columns that an import reads."""

    decoded_bytes: int
    """An estimate of their memory."""
    text_bytes_min: int
    """A lower bound on their size as text."""


def group_sizes(parquet: pq.ParquetFile, group: int, leaves: list[int]) -> GroupSizes:
    metadata, paths = parquet.metadata.row_group(group), parquet.reader.column_paths
    dictionaries = {field.name for field in parquet.schema_arrow if has_dictionary(field.type)}
    decoded_bytes = string_bytes = 0
    items: dict[str, int] = {}
    for leaf in leaves:
        chunk, name = metadata.column(leaf), paths[leaf][0]
        width = max(SCALAR_BYTES, parquet.schema.column(leaf).length)  # that of fixed-size binary values
        decoded_bytes += max(chunk.total_uncompressed_size, width * chunk.num_values)
        items[name] = max(items.get(name, 0), chunk.num_values)  # the leaves of a struct count the same nulls
        if chunk.physical_type == "BYTE_ARRAY" and name not in dictionaries:  # those may have unused entries
            # Both totals include the headers of the pages. Each value also has a length and levels.
            overhead = chunk.total_compressed_size + SCALAR_BYTES * chunk.num_values
            string_bytes += max(0, chunk.total_uncompressed_size - overhead)
    return GroupSizes(decoded_bytes, max(string_bytes, JSON_BYTES_MIN * sum(items.values())))


def has_dictionary(kind: pa.DataType) -> bool:
    return pa.types.is_dictionary(kind) or any(has_dictionary(kind.field(at).type) for at in range(kind.num_fields))
