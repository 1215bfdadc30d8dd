"""`UntypedTable`: a table as its stored definition declares it, for tools that lack the record type. Pure.

A record is the bytes of its JSON object. A put replaces all fields, and runs none of the application's validators.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

import msgspec

from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.tables.definition import (
    IndexDefinition,
    TableDefinition,
    TableKeys,
    id_pattern,
    join_parts,
    parse_document,
    untagged,
)
from shardkv.tables.keys import NONE, decode_key
from shardkv.tables.records import REPLACE_OR_DELETE, RecordCodec
from shardkv.tables.schema import TableSchema
from shardkv.tables.shapes import JsonShape
from shardkv.tables.table import Table

_TYPE_OF_KIND = {"text": str, "bool": bool, "number": Decimal, "datetime": datetime, "date": date, "uuid": UUID}
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode_key_fields = msgspec.json.Encoder(decimal_format="number").encode


class UntypedTable(Table[bytes]):
    """Pass it to `db.table`, like any `Table`."""

    def __init__(self, name: str, definition: TableDefinition) -> None:
        self.name = name
        self.record_type = bytes
        self.definition = definition
        self._schema = _UntypedSchema(name, definition)

    def with_key_fields(self, key: bytes, data: bytes) -> bytes:
        """Return a stored record with all fields of its key: a struct may omit a default. Raises InvalidRecord."""
        schema = self._schema
        fields = _decode_fields(schema.decode(data, key.removeprefix(schema.keys.prefix)))
        if fields.keys() >= {*schema.key_names}:
            return data
        return _encode_key_fields(dict(zip(schema.key_names, schema.decode_key(key), strict=True)) | fields)


class _JsonCodec:
    def encode(self, record: bytes) -> bytes:
        return record

    def decode(self, data: bytes) -> bytes:
        try:
            parse_document(data)
        except InvalidArgument:
            raise InvalidRecord("is not a JSON object", hint=REPLACE_OR_DELETE) from None
        return data

    def decode_all(self, values: Iterable[bytes]) -> None:
        return None


class _UntypedSchema(TableSchema[bytes]):
    """A schema that reads every field just as it is stored, and never enters the history."""

    def __init__(self, name: str, definition: TableDefinition) -> None:
        self.name = name
        self.record_type = bytes
        self.codec = cast(RecordCodec[bytes], _JsonCodec())
        self.key_names = tuple(field.name for field in definition.key)
        self.index_names = {
            name: tuple(field.describe() for field in index.fields) for name, index in definition.indexes.items()
        }
        self.declared = definition
        self.keys = TableKeys(name)
        self.shape = JsonShape()
        self.paths = {}
        self.choices = {}
        self.forms = {}
        self.exact_forms = {}
        self.type_mark = ""
        self.removed = frozenset()
        self.drop_unknown = True
        self._id_pattern = id_pattern(definition)

    def transform_mark(self, name: str, stored: IndexDefinition) -> None:
        return None

    def id_of(self, record: bytes) -> bytes:
        document = parse_document(record)
        parts = [field.parts_in(document)[0] for field in self.declared.key]
        if NONE in parts:
            raise InvalidArgument(f"The key field {self.key_names[parts.index(NONE)]} is missing or null.")
        return join_parts(parts, tag=self.declared.tag)

    def has_id(self, record: bytes, record_id: bytes) -> bool:
        is_complete = parse_document(record).keys() >= {*self.key_names}  # a struct may omit a key field's default
        return not is_complete or super().has_id(record, record_id)

    def decode_key(self, key: bytes) -> tuple[Any, ...]:
        types = [_TYPE_OF_KIND[field.kind] for field in self.declared.key]
        values = decode_key(untagged(key.removeprefix(self.keys.prefix)), *types)
        return tuple(int(each) if isinstance(each, Decimal) and each == int(each) else each for each in values)

    def positions_of(self, name: str, record: bytes, record_id: bytes) -> set[bytes] | None:
        with suppress(InvalidArgument):
            return {*self.keys.positions_in(name, self.declared.indexes[name], record_id, parse_document(record))}
        return None
