"""Infers a schema from a sample of JSON values.

Invariant: each sampled value fits its column exactly. A text never becomes a number, so 007 stays as it is.
"""

import math
import random
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa

from shardkv.client.blocking.client_cache import client_at
from shardkv.client.core.partitions import KeyPartition, scan_of
from shardkv.contrib.arrow.column_warnings import LossWarning, warn
from shardkv.contrib.arrow.reading import NEEDS_ESCAPE, ROW_COLUMNS, from_stored, refuse_msgpack
from shardkv.contrib.arrow.sampled import EXACT_IN_FLOAT, NOT_FINITE, TIMES
from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.manifest import AS_JSON, KEY
from shardkv.limits import KIB

INFER = "infer"
SAMPLE_ROWS = 10_000
PLACES = 16
"""The sample is spread over this many partitions, and over more if those have too few rows."""
ROW_BYTES = 2 * KIB
"""A larger row counts as several, which bounds the memory."""
DEPTH_MAX = 32
FIELDS_MAX = 200
"""An object with more names is probably a map, which keeps getting new ones."""


def sample_of(partitions: list[KeyPartition], rows: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the first rows of some partitions. The same partitions give the same sample."""
    share = math.ceil(rows / min(PLACES, len(partitions) or 1))
    for partition in random.Random(0).sample(partitions, len(partitions)):
        stop_at = rows - share
        pages = client_at(partition._locator)._partition_pages(partition, scan_of(partition))
        for key, value in chain.from_iterable(zip(page.keys, page.values or (), strict=True) for page in pages):
            yield key, value
            rows -= 1 + len(value) // ROW_BYTES
            if rows <= stop_at:
                break
        if rows <= 0:
            break


def infer_schema(sample: dict[bytes, bytes], given: list[str]) -> pa.Schema:
    """`given`: the columns whose types the caller will replace. Raises InvalidArgument."""
    is_text = all(key.decode(errors="ignore").encode() == key for key in sample)
    fields = [pa.field(KEY, pa.string() if is_text else pa.binary())]
    for name, cells in _columns([*map(_record, sample, sample.values(), strict=False)]).items():
        if name in ROW_COLUMNS:
            warn(
                f"The field {name!r} is left out, since that column describes the row. To get it, read _value.",
                LossWarning,
            )
        elif (kind := _type_of(cells, 0)) is not None:
            fields.append(pa.field(name, kind))
        else:
            fields.append(pa.field(name, pa.string(), metadata=AS_JSON))
            if name not in given and {int, float} & {*map(type, cells)}:
                warn(f"No type fits all of the column {name!r}, so its numbers become JSON text. Name one in `types`.")
    return pa.schema(fields)


def _record(key: bytes, value: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(value, type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        refuse_msgpack(key, value)
        raise InvalidArgument(
            f"Cannot infer a schema from the row with the key {key[:200]!r}: {error}.",
            detail={"key": key},
            hint="Choose a prefix whose values are all JSON objects. For a table, pass the table instead.",
        ) from None


def _columns(records: list[dict[str, Any]]) -> dict[str, list[Any]]:
    columns = defaultdict(list)
    for name, cell in chain.from_iterable(record.items() for record in records):
        columns[name].append(cell)
    return columns


def _type_of(cells: list[Any], depth: int) -> pa.DataType | None:
    """None: only their JSON fits them all."""
    cells = [cell for cell in cells if cell is not None]
    kinds = {*map(type, cells)}
    if kinds <= {str}:
        return _type_of_texts(cells)
    if kinds == {bool}:
        return pa.bool_()
    if kinds == {int}:
        ranges = {pa.int64(): range(-(2**63), 2**63), pa.decimal128(38, 0): range(1 - 10**38, 10**38)}
        return next((kind for kind, own in ranges.items() if min(cells) in own and max(cells) in own), None)
    if kinds == {list} and depth < DEPTH_MAX:
        item = _type_of([*chain.from_iterable(cells)], depth + 1)
        return None if item is None else pa.list_(item)
    if kinds == {dict} and depth < DEPTH_MAX:
        fields = {name: _type_of(own, depth + 1) for name, own in _columns(cells).items()}
        fits = all(kind is not None and not NEEDS_ESCAPE.search(name) for name, kind in fields.items())
        return pa.struct(fields) if fits and 0 < len(fields) <= FIELDS_MAX else None
    return pa.float64() if all(map(_is_float, cells)) else None


def _is_float(cell: Any) -> bool:
    return type(cell) is float or (type(cell) is int and abs(cell) <= EXACT_IN_FLOAT) or cell in NOT_FINITE


def _type_of_texts(texts: list[str]) -> pa.DataType:
    for pattern, kinds in TIMES.items():
        if texts and all(map(re.compile(pattern).fullmatch, texts)):
            for kind in kinds:
                with suppress(ValueError, OverflowError):
                    return from_stored(pa.array(texts), kind).type
    return pa.string()
