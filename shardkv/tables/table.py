"""`Table`: a program's declaration of a table, and how it compares with the stored definition. Pure."""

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


class Table(Generic[Record]):
    """The declaration of a table. It makes no request; pass it to `db.table` or `tx.table`.

        ORDERS = Table("orders", Order, key=("customer", "number"), indexes={"by_state": ("state", "placed")})

    `name`: all keys of the table start with it and a colon. `record_type`: a dataclass, a msgspec struct or a pydantic
    model. `key`: the field or fields that identify a record. `indexes`, `unique`: the fields of each index, by its
    name. In a unique index, no two records have the same values, unless one of the values is None.
    `tag`: make the first field of the key the {tag}, so that records with the same value in it share a shard, with
    their entries in indexes that start with that field. `tag_indexes`: other indexes whose first field is the {tag}.

    Raises InvalidArgument.
    """

    def __init__(
        self,
        name: str,
        record_type: type[Record],
        *,
        key: FieldNames,
        indexes: Mapping[str, FieldNames] | None = None,
        unique: Mapping[str, FieldNames] | None = None,
        tag: bool = False,
        tag_indexes: str | Sequence[str] = (),
    ) -> None:
        self.name = check_name(name, "a table")
        self.record_type = record_type
        self._codec = RecordCodec(record_type)
        self._key_names = self._to_names(key, "The key")
        for field in self._key_names:
            if self._codec.fields[field].is_optional:
                raise InvalidArgument(f"The key field {field} of the table {name} must not allow None.")
        tagged = [tag_indexes] if isinstance(tag_indexes, str) else list(tag_indexes)
        self._index_names: dict[str, tuple[str, ...]] = {}
        declared: dict[str, IndexDefinition] = {}
        for argument, given in (("indexes", indexes or {}), ("unique", unique or {})):
            if not isinstance(given, Mapping):
                raise InvalidArgument(f'`{argument}` maps names to fields, as in {argument}={{"by_email": "email"}}.')
            for index, fields in given.items():
                if check_name(index, "an index") in declared:
                    raise InvalidArgument(f"The index {index} is in both `indexes` and `unique`.")
                names = self._index_names[index] = self._to_names(fields, f"The index {index}")
                declared[index] = IndexDefinition(
                    fields=tuple(map(self._key_field, names)),
                    unique=argument == "unique",
                    tag=index in tagged or (bool(tag) and names[0] == self._key_names[0]),
                )
        key_fields = tuple(replace(self._key_field(field), default=NONE) for field in self._key_names)
        self._declared = TableDefinition(format=FORMAT, key=key_fields, tag=bool(tag), indexes=declared)
        self._keys = TableKeys(name)
        for index in tagged:
            self._index(index)

    def __repr__(self) -> str:
        return f"<Table {self.name} of {self.record_type.__name__}>"

    def _to_names(self, given: FieldNames, owner: str) -> tuple[str, ...]:
        names = (given,) if isinstance(given, str) else tuple(given) if isinstance(given, Sequence) else ()
        if not names:
            raise InvalidArgument(f"{owner} of the table {self.name} needs the name of a field, or a tuple of them.")
        for name in names:
            if not isinstance(name, str) or name not in self._codec.fields:
                raise InvalidArgument(
                    f"{owner} of the table {self.name} names {name!r}, not a field of {self.record_type.__name__}.",
                    hint=f"Its fields are {', '.join(self._codec.fields)}.",
                )
        return names

    def _key_field(self, name: str) -> KeyField:
        field = self._codec.fields[name]
        kind = None if field.type is None else kind_of(field.type)
        if kind is None or kind == "bytes":  # libraries disagree on the JSON of bytes
            raise InvalidArgument(
                f"The type of {self.record_type.__name__}.{name} cannot be used in a key or an index.",
                hint="Declare it as one of str, int, float, Decimal, bool, UUID, date, datetime, or as an enum.",
            )
        return KeyField(field.json_name, kind, default=self._parts([name], [kind], [field.default])[0])

    def _parts(self, names: Sequence[str], kinds: Sequence[str], values: Sequence[object]) -> list[str]:
        """Encode values of the first of these fields. Raises InvalidArgument with the name of a wrong one."""
        parts = []
        for name, kind, value in zip(names, kinds, values, strict=False):
            try:
                parts.append(encode_part(value, kind))
            except InvalidArgument as error:
                message = f"Wrong value for the field {name} of the table {self.name}. {error.message}"
                raise InvalidArgument(message, hint=error.hint) from None
        return parts

    def _id(self, key: Sequence[object]) -> bytes:
        """Return the id of the record with these values in its key fields: its key without the table's prefix."""
        if len(key) != len(self._key_names):
            raise InvalidArgument(
                f"The key of the table {self.name} is ({', '.join(self._key_names)}), but got {key!r:.80}.",
                hint="Pass one argument for each field.",
            )
        fields = self._declared.key
        parts = self._parts(self._key_names, [field.kind for field in fields], key)
        if NONE in parts:
            field = self._key_names[parts.index(NONE)]
            raise InvalidArgument(f"The key field {field} of the table {self.name} must not be None.")
        return join_parts(parts, tag=self._declared.tag)

    def _id_of(self, record: Record) -> bytes:
        return self._id([getattr(record, name) for name in self._key_names])

    def _decode_key(self, key: bytes) -> tuple[Any, ...]:
        """Return the values of the key fields in the key of a record."""
        types = [self._codec.fields[name].type or object for name in self._key_names]
        return decode_key(untagged(key.removeprefix(self._keys.prefix)), *types)

    def _index(self, name: str) -> IndexDefinition:
        """Return an index that this program declares."""
        if not isinstance(name, str) or name not in self._declared.indexes:
            raise InvalidArgument(
                f"The table {self.name} declares no index {name!r}.",
                hint=f"It declares: {', '.join(self._declared.indexes) or 'none'}.",
            )
        return self._declared.indexes[name]

    def _entry_of(self, name: str, record: Record, record_id: bytes) -> bytes:
        """Return the key of the entry that a record, as this program sees it, has in a declared index."""
        index = self._declared.indexes[name]
        parts = [encode_part(getattr(record, field)) for field in self._index_names[name]]
        return self._keys.entry(name, index, parts, record_id)

    def _require_key(self, stored: TableDefinition) -> None:
        """Raise InvalidArgument if the table is stored with another key."""
        found, wanted = (describe(each.key, tag=each.tag) for each in (stored, self._declared))
        if found != wanted:
            raise InvalidArgument(
                f"The table {self.name} is stored with the key {found}, but this program declares {wanted}.",
                hint="To change the key, copy the records to a table with another name.",
            )

    def _require_like(self, name: str, stored: IndexDefinition) -> None:
        """Raise InvalidArgument if an index is stored with other fields."""
        declared = self._index(name)
        if not stored.is_like(declared):
            found, wanted = stored.describe(), declared.describe()
            raise InvalidArgument(
                f"The index {name} of the table {self.name} is stored as {found}, but this program declares {wanted}.",
                hint="Give the new index another name, and call add_index.",
            )

    def _require_ready(self, name: str, stored: TableDefinition) -> None:
        """Raise InvalidArgument unless a declared index can be read."""
        index = stored.indexes.get(name)
        if index is not None:
            self._require_like(name, index)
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
