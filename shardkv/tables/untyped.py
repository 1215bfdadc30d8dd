"""`UntypedTable`: a table as its stored definition declares it, for tools that lack the record type. Pure.

A record is the bytes of its JSON object. A put replaces all fields, and runs none of the application's validators.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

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


class UntypedTable(Table[bytes]):
    """Pass it to `db.table`, like any `Table`."""

    def __init__(self, name: str, definition: TableDefinition) -> None:
        self.name = name
        self.record_type = bytes
        self.definition = definition
        self._schema = _UntypedSchema(name, definition)

    def with_known_keys(self, keys: list[bytes], records: list[bytes]) -> Iterator[bytes]:
        """Yield the records, and spare `load` from parsing each for its key again."""
        schema = cast(_UntypedSchema, self._schema)
        start = len(schema.keys.prefix)
        for key, record in zip(keys, records, strict=True):
            schema._last_id = record, key[start:]
            yield record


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
    """It reads every field just as it is stored, and never enters the history."""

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
        self._last_id: tuple[bytes | None, bytes] = None, b""

    def reading_mark(self, name: str, stored: IndexDefinition) -> None:
        return None

    def id_of(self, record: bytes) -> bytes:
        last_record, last_id = self._last_id
        if record is last_record:  # an import asks first, to name the line of a bad key
            return last_id
        document = parse_document(record)
        parts = [field.parts_in(document)[0] for field in self.declared.key]
        if NONE in parts:
            raise InvalidArgument(f"The key field {self.key_names[parts.index(NONE)]} is missing or null.")
        record_id = join_parts(parts, tag=self.declared.tag)
        self._last_id = record, record_id
        return record_id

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
