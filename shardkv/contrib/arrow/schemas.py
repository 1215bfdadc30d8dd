"""The names of types, for a `Dataset` and for `export --schema`."""

import re
from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from shardkv.contrib.arrow.column_warnings import warn
from shardkv.errors import InvalidArgument

TYPES = {
    "int": pa.int64(),
    "float": pa.float64(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us", "UTC"),
    "time": pa.time64("us"),
    "duration": pa.duration("us"),
}
"""Besides Arrow's own names."""
DECIMAL = r"decimal\((\d{1,2}), ?(\d{1,2})\)"


def type_named(name: str) -> pa.DataType:
    """Raises ValueError."""
    if found := re.fullmatch(DECIMAL, name):
        return pa.decimal128(int(found[1]), int(found[2]))
    return TYPES[name] if name in TYPES else pa.type_for_alias(name)


def to_schema(given: Any) -> pa.Schema:
    """Convert an argument of `Dataset`. Raises InvalidArgument."""
    try:
        if hasattr(given, "__arrow_c_schema__"):
            return pa.schema(given)
        return pa.schema([*map(_field, given.items() if isinstance(given, Mapping) else given)])
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            f"This is not a schema of Arrow: {error}.",
            hint='Use names such as "int64" and "timestamp[us]", or types such as pyarrow.decimal128(9, 2).',
        ) from None


def _field(given: Any) -> Any:
    match given:
        case (name, "float", *_):  # programs rely on Arrow's meaning
            warn(f'The column {name!r} has the type "float", which keeps seven digits. Write "float64" or "float32".')
        case (name, str(kind), *rest):
            return name, type_named(kind), *rest
    return given
