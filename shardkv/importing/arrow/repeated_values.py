"""How long the rows of a Parquet group get, once Arrow has replaced each index into a dictionary with its string.

The footer counts such a string once, however often it is repeated. So this reads the dictionary, and for a list also
its indexes. Values outside a dictionary are as large as the footer says.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import BinaryIO

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from shardkv.importing.arrow.footer_sizes import has_dictionary
from shardkv.importing.arrow.stored_values import expanded_bytes
from shardkv.limits import KIB, MIB

STEP_BYTES = 128 * MIB
"""What the repeated strings of one read may take."""
LIST_STEPS = 8
"""Indexes of lists are read in steps this many times as long, because Arrow copies the dictionary for each."""

type CheckRow = Callable[[int, int], None]
"""Takes the number of rows before a row in its group, and a lower bound on its size. It may raise."""


def safe_rows(
    stream: BinaryIO, parquet: pq.ParquetFile, group: int, leaves: list[int], rows: int, check: CheckRow
) -> int:
    """Return how many rows one read may have: `rows`, or fewer if they could expand beyond STEP_BYTES."""
    metadata, paths = parquet.metadata.row_group(group), parquet.reader.column_paths
    unexpanded = {field.name for field in parquet.schema_arrow if has_dictionary(field.type)}
    row_bytes = 0
    for leaf in leaves:
        chunk, is_list = metadata.column(leaf), parquet.schema.column(leaf).max_repetition_level > 0
        values = chunk.num_values if is_list else rows  # at most, in one read
        expands = chunk.physical_type == "BYTE_ARRAY" and any("DICTIONARY" in each for each in chunk.encodings)
        if not expands or paths[leaf][0] in unexpanded or chunk.total_uncompressed_size * values <= STEP_BYTES:
            continue
        longest = 0
        with suppress(pa.ArrowException, OSError):  # the import reports damage, with its row
            for place, column, entry_bytes in _steps(stream, parquet, group, leaf, rows * LIST_STEPS if is_list else 1):
                if not is_list or entry_bytes * values <= STEP_BYTES:
                    longest = entry_bytes
                    break
                longest = max(longest, _longest_row(column, place, STEP_BYTES // rows, check))
        row_bytes += longest
    return max(1, min(rows, STEP_BYTES // max(1, row_bytes)))


def _steps(
    stream: BinaryIO, parquet: pq.ParquetFile, group: int, leaf: int, rows: int
) -> Iterator[tuple[int, pa.Array, int]]:
    """Yield the number of earlier rows, the next rows of a leaf, and the size of the longest entry of its dictionary.

    Starts once Arrow has needed the dictionary. Ends once that grows, since the pages from there on have no indexes.
    """
    reader = pq.ParquetFile(
        stream,
        metadata=parquet.metadata,
        read_dictionary=[leaf],
        buffer_size=256 * KIB,
        pre_buffer=False,
        arrow_extensions_enabled=False,
    ).reader
    entries = entry_bytes = 0
    for number, step in enumerate(reader.iter_batches(rows, [group], [leaf], use_threads=False)):
        if dictionary := _dictionary_in(step.column(0)):
            if not entries:
                entries, entry_bytes = len(dictionary), pc.max(pc.binary_length(dictionary)).as_py() or 0
            yield number * rows, step.column(0), entry_bytes
            if len(dictionary) > entries:
                return


def _dictionary_in(column: pa.Array) -> pa.Array:
    """Return the dictionary of a column that has one leaf."""
    while column.type.num_fields:
        column = column.field(0) if pa.types.is_struct(column.type) else column.values
    return column.dictionary if pa.types.is_dictionary(column.type) else column


def _longest_row(column: pa.Array, place: int, harmless: int, check: CheckRow) -> int:
    """Return the size of the longest row, or 0 if none is longer than `harmless`. `place`: that of the first."""
    if (size := expanded_bytes(column, 0)) <= harmless:
        return 0
    if half := len(column) // 2:
        halves = (column[:half], place), (column[half:], place + half)
        return max(_longest_row(rows, first, harmless, check) for rows, first in halves)
    check(place, size)
    return size
