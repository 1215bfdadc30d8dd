"""Turns Arrow columns into the Python objects whose JSON is stored. docs/cli-import.md has the table of types.

Invariant: a value is stored exactly or raises ValueError. It never becomes null.
"""

import json
import math
from collections.abc import Iterable
from datetime import datetime
from itertools import accumulate, pairwise
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from shardkv.importing.json_objects import to_records

FIRST_S, END_S = -62_135_596_800, 253_402_300_800
"""The starts of the years 1 and 10000. Times outside them have no ISO text of fixed width."""
SCALAR_BYTES = 8
JSON_BYTES_MIN = len("0,")
DAY_NS = 86_400 * 10**9
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
TO_NANOSECONDS = {"s": ".000000000", "ms": "000000", "us": "000", "ns": ""}
"""Files with different units must give the same time the same key."""
_BINARY = (types.is_binary, types.is_large_binary, types.is_fixed_size_binary, types.is_binary_view)
_TEXT = (types.is_string, types.is_large_string, types.is_string_view)
_PLAIN = (types.is_integer, types.is_boolean, types.is_null, *_TEXT, *_BINARY)
_LIST = (types.is_list, types.is_large_list, types.is_fixed_size_list, types.is_list_view, types.is_large_list_view)


def to_objects(column: pa.Array) -> list[Any]:
    """Raises TypeError for a type that is not supported, even if the column is empty."""
    kind = column.type
    objects: list[Any]
    if any(test(kind) for test in _PLAIN):
        objects = column.to_pylist()
    elif types.is_floating(kind):
        objects = _floats(column.cast(pa.float64()))
    elif types.is_timestamp(kind) or types.is_date(kind):
        objects = _times(column).to_pylist()
    elif types.is_time(kind):
        column.validate(full=True)  # the cast would write a remark for a time outside the day
        objects = column.cast(pa.time64("ns")).cast(pa.string()).to_pylist()
    elif types.is_duration(kind):
        tick_ns = 10**9 // PER_SECOND[kind.unit]
        objects = [None if each is None else _duration(each * tick_ns) for each in column.cast(pa.int64()).to_pylist()]
    elif kind == pa.month_day_nano_interval():  # the durations of DuckDB
        objects = [None if each is None else _interval(*each) for each in column.to_pylist()]
    elif types.is_decimal(kind):
        objects = [None if each is None else format(each, "f") for each in column.to_pylist()]
    elif types.is_dictionary(kind):
        objects = to_objects(decoded(column))
    elif types.is_struct(kind):
        records = to_records([field.name for field in kind], list(map(to_objects, column.flatten())), len(column))
        objects = with_nulls(column, records)
    elif types.is_map(kind):
        lists = as_lists(column)
        objects = to_lists(lists, list(zip(*map(to_objects, lists.flatten().flatten()), strict=True)))
    elif is_list(kind):
        objects = to_lists(column, to_objects(column.flatten()))
    elif getattr(kind, "extension_name", "") == "arrow.uuid":
        objects = [each and str(each) for each in column.to_pylist()]
    elif getattr(kind, "extension_name", "") == "arrow.json":
        objects = to_objects(column.storage)
    else:
        raise TypeError(f"has the type {kind}, which is not supported")
    return objects


def to_json(column: pa.Array, *, holds_json: bool) -> list[bytes]:
    """Return the JSON that the cells of a table's export stand for. Its column `_exact` has what differs from that."""
    if holds_json:
        texts: list[bytes] = column.fill_null("null").cast(pa.large_binary()).to_pylist()
        return texts
    objects = to_objects(column)
    if types.is_timestamp(column.type):  # without the trailing zeros
        objects = msgspec.convert(objects, list[datetime | None])
    return list(map(msgspec.json.encode, objects))


def is_list(kind: pa.DataType) -> bool:
    return any(test(kind) for test in _LIST)


def is_text(kind: pa.DataType) -> bool:
    return any(test(kind) for test in _TEXT)


def is_binary(kind: pa.DataType) -> bool:
    return any(test(kind) for test in _BINARY)


def expanded_bytes(column: pa.Array, scalar_bytes: int = SCALAR_BYTES) -> int:
    """Estimate the size of the values. `nbytes` counts a dictionary's entries once, and all buffers of a view.

    With JSON_BYTES_MIN for each scalar, it is a lower bound on their size as text.
    """
    kind = column.type
    if _has_lengths(kind):
        return pc.sum(_lengths(column)).as_py() or 0
    if types.is_dictionary(kind) and _has_lengths(kind.value_type):
        return pc.sum(_lengths(column.dictionary).take(column.indices)).as_py() or 0
    if types.is_struct(kind):
        return sum(expanded_bytes(child, scalar_bytes) for child in column.flatten())
    if types.is_map(kind):
        return expanded_bytes(as_lists(column), scalar_bytes)
    if is_list(kind):
        items = column.flatten()
        return max(scalar_bytes * len(items), expanded_bytes(items, scalar_bytes))
    if isinstance(column, pa.ExtensionArray):
        return expanded_bytes(column.storage, scalar_bytes)
    return int(scalar_bytes * (len(column) - column.null_count))


def _has_lengths(kind: pa.DataType) -> bool:
    return is_text(kind) or is_binary(kind)


def _lengths(column: pa.Array) -> pa.Array:
    is_view = types.is_string_view(column.type) or types.is_binary_view(column.type)
    return pc.binary_length(column.cast(pa.large_binary()) if is_view else column)


def as_lists(maps: pa.Array) -> pa.Array:
    return maps.cast(pa.list_(pa.struct([maps.type.key_field, maps.type.item_field])))


def _floats(column: pa.Array) -> list[Any]:
    numbers: list[Any] = column.to_pylist()
    if pc.all(pc.is_finite(column), min_count=0).as_py():
        return numbers
    # JSON has no NaN or infinity, and msgspec would write null.
    return [each if each is None or math.isfinite(each) else json.dumps(each) for each in numbers]


def _times(column: pa.Array) -> pa.Array:
    kind = column.type
    unit = kind.unit if types.is_timestamp(kind) else "ms"
    in_utc = column.cast(pa.timestamp(unit))
    for ticks in pc.min_max(in_utc.cast(pa.int64())).as_py().values():
        if ticks is not None and not FIRST_S <= ticks // PER_SECOND[unit] < END_S:
            raise ValueError("a time outside the years 1 to 9999")
    if types.is_date(kind):
        return column.cast(pa.string())
    texts = pc.binary_replace_slice(in_utc.cast(pa.string()), 10, 11, "T")
    return pc.binary_join_element_wise(texts, TO_NANOSECONDS[unit] + ("Z" if kind.tz else ""), "")


def _duration(nanoseconds: int) -> str:
    """Return the ISO text that a table stores for a timedelta."""
    days, rest = divmod(abs(nanoseconds), DAY_NS)
    seconds = f"{rest // 10**9}.{rest % 10**9:09}".rstrip("0").rstrip(".")
    return (
        ("-P" if nanoseconds < 0 else "P") + (f"{days}D" if days or not rest else "") + (f"T{seconds}S" if rest else "")
    )


def _interval(months: int, days: int, nanoseconds: int) -> str:
    if months:
        raise ValueError("an interval of months has no fixed length; cast it to a string")
    return _duration(days * DAY_NS + nanoseconds)


def decoded(column: pa.Array) -> pa.Array:
    """Return the values of a dictionary column."""
    values = column.dictionary
    if types.is_string_view(values.type):  # as from Polars; `take` does not support views
        values = values.cast(pa.large_string())
    elif types.is_binary_view(values.type):
        values = values.cast(pa.large_binary())
    return values.take(column.indices)


def to_lists(column: pa.Array, items: list[Any]) -> list[Any]:
    ends = accumulate(pc.list_value_length(column).fill_null(0).to_pylist(), initial=0)
    return with_nulls(column, (items[start:stop] for start, stop in pairwise(ends)))


def with_nulls(column: pa.Array, objects: Iterable[Any]) -> list[Any]:
    if not column.null_count:
        return list(objects)
    return [each if is_valid else None for each, is_valid in zip(objects, column.is_valid().to_pylist(), strict=True)]
