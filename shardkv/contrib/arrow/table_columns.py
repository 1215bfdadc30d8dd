"""The columns of a table: from its record type or, for a command, from its stored definition."""

import re
import typing
from collections.abc import Callable
from typing import Any, NamedTuple

import pyarrow as pa

from shardkv.importing.arrow.manifest import AS_JSON
from shardkv.tables.definition import id_pattern
from shardkv.tables.records import RecordCodec, RecordField
from shardkv.tables.shapes import declared_fields, options_of
from shardkv.tables.table import Table, schema_of
from shardkv.tables.untyped import UntypedTable

_TYPE_OF_KIND = {
    "text": pa.string(),
    "bool": pa.bool_(),
    "integer": pa.int64(),
    "number": pa.float64(),
    "decimal": pa.string(),  # nothing declares its scale
    "uuid": pa.string(),
    "date": pa.date32(),
    "datetime": pa.timestamp("us", "UTC"),
}


class TableRows(NamedTuple):
    """What a task needs of a table."""

    key_pattern: re.Pattern[bytes]
    """Matches the keys of records, but not index entries or the keys of other programs."""
    record_type: type | None

    @classmethod
    def of(cls, table: Table[Any]) -> TableRows:
        schema = schema_of(table)
        pattern = re.compile(re.escape(schema.keys.prefix) + id_pattern(schema.declared).pattern)
        return cls(pattern, None if isinstance(table, UntypedTable) else table.record_type)

    def reading(self) -> Callable[[bytes], bytes] | None:
        """Return a function that applies the type's defaults, aliases and validators to a stored record."""
        if self.record_type is None:
            return None
        codec = RecordCodec[Any](self.record_type)
        return lambda data: codec._encode(codec._with_defaults(codec.decode(data)))


def decimal_columns(table: Table[Any]) -> list[str]:
    """Return the columns that have decimals as strings, at any depth."""
    marked = columns_of(table, _TYPE_OF_KIND | {"decimal": pa.null()})
    return [field.name for field, other in zip(columns_of(table), marked, strict=True) if field != other]


def columns_of(table: Table[Any], by_kind: dict[str, pa.DataType] = _TYPE_OF_KIND) -> pa.Schema:
    """Return a column for each field. One that Arrow has no type for, such as a union, has its JSON."""
    if isinstance(table, UntypedTable):
        known = table.definition.history.fields
        kinds = {name: by_kind.get(field.kind) for name, field in known.items() if field.kind}
    else:
        nested = _field_types(table.record_type, (), by_kind)
        fields = schema_of(table).codec.fields.values()
        kinds = {field.json_name: nested.get(field.json_name) or by_kind.get(field.kind) for field in fields}
    return pa.schema(
        pa.field(name, pa.string(), metadata=AS_JSON) if kind is None else pa.field(name, kind)
        for name, kind in kinds.items()
    )


def _field_types(kind: type, outer: tuple[type, ...], by_kind: dict[str, pa.DataType]) -> dict[str, pa.DataType | None]:
    return {
        field.json_name: _type_of(field.annotation, (*outer, kind), by_kind) for field in declared_fields(kind) or ()
    }


def _type_of(annotation: Any, outer: tuple[type, ...], by_kind: dict[str, pa.DataType]) -> pa.DataType | None:
    """`outer`: the classes that contain it."""
    options = [option for option in options_of(annotation) if option is not type(None)]
    if len(options) != 1 or (kind := options[0]) in outer:
        return None
    if typing.get_origin(kind) in (list, set, frozenset) and typing.get_args(kind):
        item = _type_of(typing.get_args(kind)[0], outer, by_kind)
        return None if item is None else pa.list_(item)
    if not isinstance(kind, type):
        return None
    if kind is bytes and not hasattr(outer[0], "model_validate_json"):  # pydantic stores text, and not base64
        return pa.binary()
    if fields := _field_types(kind, outer, by_kind):
        return None if any(each is None for each in fields.values()) else pa.struct(fields)
    return by_kind.get(RecordField("", kind, is_optional=False, default=None).kind)
