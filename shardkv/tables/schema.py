"""`TableSchema`: what a `Table` declares, as the other files use it, and how it compares with what is stored. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Generic

from msgspec.structs import replace

from shardkv.errors import InvalidArgument
from shardkv.tables.definition import (
    FORMAT,
    IndexDefinition,
    KeyField,
    TableDefinition,
    TableKeys,
    describe,
    join_parts,
    untagged,
)
from shardkv.tables.keys import NONE, decode_key, encode_part, kind_of
from shardkv.tables.records import Record, RecordCodec

NAME = re.compile(r"[\w./-]{1,100}", re.ASCII)

FieldNames = str | Sequence[str]


class TableSchema(Generic[Record]):
    """A checked declaration. It takes the arguments of `Table`, and raises InvalidArgument."""

    def __init__(
        self,
        name: str,
        record_type: type[Record],
        *,
        key: FieldNames,
        indexes: Mapping[str, FieldNames] | None,
        unique: Mapping[str, FieldNames] | None,
        tag: bool,
        tag_indexes: str | Sequence[str],
    ) -> None:
        self.name = check_name(name, "a table")
        self.record_type = record_type
        self.codec = RecordCodec(record_type)
        self.key_names = self._to_names(key, "The key")
        for field in self.key_names:
            if self.codec.fields[field].is_optional:
                raise InvalidArgument(f"The key field {field} of the table {name} must not allow None.")
        tagged = [tag_indexes] if isinstance(tag_indexes, str) else list(tag_indexes)
        self.index_names: dict[str, tuple[str, ...]] = {}
        declared: dict[str, IndexDefinition] = {}
        for argument, given in (("indexes", indexes or {}), ("unique", unique or {})):
            if not isinstance(given, Mapping):
                raise InvalidArgument(f'`{argument}` maps names to fields, as in {argument}={{"by_email": "email"}}.')
            for index, fields in given.items():
                if check_name(index, "an index") in declared:
                    raise InvalidArgument(f"The index {index} is in both `indexes` and `unique`.")
                names = self.index_names[index] = self._to_names(fields, f"The index {index}")
                declared[index] = IndexDefinition(
                    fields=tuple(map(self._key_field, names)),
                    unique=argument == "unique",
                    tag=index in tagged or (bool(tag) and names[0] == self.key_names[0]),
                )
        key_fields = tuple(replace(self._key_field(field), default=NONE) for field in self.key_names)
        self.declared = TableDefinition(format=FORMAT, key=key_fields, tag=bool(tag), indexes=declared)
        self.keys = TableKeys(name)
        for index in tagged:
            self.index(index)

    def _to_names(self, given: FieldNames, owner: str) -> tuple[str, ...]:
        names = (given,) if isinstance(given, str) else tuple(given) if isinstance(given, Sequence) else ()
        if not names:
            raise InvalidArgument(f"{owner} of the table {self.name} needs the name of a field, or a tuple of them.")
        for name in names:
            if not isinstance(name, str) or name not in self.codec.fields:
                raise InvalidArgument(
                    f"{owner} of the table {self.name} names {name!r}, not a field of {self.record_type.__name__}.",
                    hint=f"Its fields are {', '.join(self.codec.fields)}.",
                )
        return names

    def _key_field(self, name: str) -> KeyField:
        field = self.codec.fields[name]
        kind = None if field.type is None else kind_of(field.type)
        if kind is None or kind == "bytes":  # libraries disagree on the JSON of bytes
            raise InvalidArgument(
                f"The type of {self.record_type.__name__}.{name} cannot be used in a key or an index.",
                hint="Declare it as one of str, int, float, Decimal, bool, UUID, date, datetime, or as an enum.",
            )
        return KeyField(field.json_name, kind, default=self.parts([name], [kind], [field.default])[0])

    def parts(self, names: Sequence[str], kinds: Sequence[str], values: Sequence[object]) -> list[str]:
        """Encode values of the first of these fields. Raises InvalidArgument with the name of a wrong one."""
        parts = []
        for name, kind, value in zip(names, kinds, values, strict=False):
            try:
                parts.append(encode_part(value, kind))
            except InvalidArgument as error:
                message = f"Wrong value for the field {name} of the table {self.name}. {error.message}"
                raise InvalidArgument(message, hint=error.hint) from None
        return parts

    def id(self, key: Sequence[object]) -> bytes:
        """Return the id of the record with these values in its key fields: its key without the table's prefix."""
        if len(key) != len(self.key_names):
            raise InvalidArgument(
                f"The key of the table {self.name} is ({', '.join(self.key_names)}), but got {key!r:.80}.",
                hint="Pass one argument for each field.",
            )
        fields = self.declared.key
        parts = self.parts(self.key_names, [field.kind for field in fields], key)
        if NONE in parts:
            field = self.key_names[parts.index(NONE)]
            raise InvalidArgument(f"The key field {field} of the table {self.name} must not be None.")
        return join_parts(parts, tag=self.declared.tag)

    def id_of(self, record: Record) -> bytes:
        return self.id([getattr(record, name) for name in self.key_names])

    def decode_key(self, key: bytes) -> tuple[Any, ...]:
        """Return the values of the key fields in the key of a record."""
        types = [self.codec.fields[name].type or object for name in self.key_names]
        return decode_key(untagged(key.removeprefix(self.keys.prefix)), *types)

    def index(self, name: str) -> IndexDefinition:
        """Return an index that this program declares."""
        if not isinstance(name, str) or name not in self.declared.indexes:
            raise InvalidArgument(
                f"The table {self.name} declares no index {name!r}.",
                hint=f"It declares: {', '.join(self.declared.indexes) or 'none'}.",
            )
        return self.declared.indexes[name]

    def entry_of(self, name: str, record: Record, record_id: bytes) -> bytes:
        """Return the key of the entry that a record, as this program sees it, has in a declared index."""
        index = self.declared.indexes[name]
        parts = [encode_part(getattr(record, field)) for field in self.index_names[name]]
        return self.keys.entry(name, index, parts, record_id)

    def require_key(self, stored: TableDefinition) -> None:
        """Raise InvalidArgument if the table is stored with another key."""
        found, wanted = (describe(each.key, tag=each.tag) for each in (stored, self.declared))
        if found != wanted:
            raise InvalidArgument(
                f"The table {self.name} is stored with the key {found}, but this program declares {wanted}.",
                hint="To change the key, copy the records to a table with another name.",
            )

    def require_like(self, name: str, stored: IndexDefinition) -> None:
        """Raise InvalidArgument if an index is stored with other fields."""
        declared = self.index(name)
        if not stored.is_like(declared):
            found, wanted = stored.describe(), declared.describe()
            raise InvalidArgument(
                f"The index {name} of the table {self.name} is stored as {found}, but this program declares {wanted}.",
                hint="Give the new index another name, and call add_index.",
            )

    def require_ready(self, name: str, stored: TableDefinition) -> None:
        """Raise InvalidArgument unless a declared index can be read."""
        index = stored.indexes.get(name)
        if index is not None:
            self.require_like(name, index)
        if index is not None and index.state in ("hidden", "dropping"):
            raise InvalidArgument(f"The index {name} of the table {self.name} is being dropped.")
        if index is None or index.state == "building":
            raise InvalidArgument(
                f"The index {name} of the table {self.name} is {'not complete' if index else 'not stored'}.",
                hint=f"Call add_index({name!r}) on the table, and wait until it returns.",
            )


def check_name(name: object, owner: str) -> str:
    """Check the name of a table or an index. Raises InvalidArgument."""
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise InvalidArgument(f"The name of {owner} has 1 to 100 letters, digits, and any of _./-, not {name!r:.120}.")
    return name
