"""`TableSchema`: what a `Table` declares, as the other files use it, and how it compares with what is stored. Pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from shardkv.errors import InvalidArgument, InvalidRecord, TableMismatch
from shardkv.tables.definition import (
    EACH,
    FORMAT,
    IndexDefinition,
    KeyField,
    TableDefinition,
    TableKeys,
    describe,
    id_pattern,
    join_parts,
    parse_document,
    untagged,
)
from shardkv.tables.field_paths import FieldPath, resolve_path
from shardkv.tables.field_transforms import choices_of, transforms_of
from shardkv.tables.history import FieldTransform, KnownField, mark_of, type_mark
from shardkv.tables.json_forms import TEXT, JsonForm, exact_forms_of, inexact
from shardkv.tables.keys import NONE, decode_key, encode_column, kind_of
from shardkv.tables.records import RecordCodec
from shardkv.tables.shapes import JsonShape, fields_by_path, shape_of
from shardkv.tables.time_zones import TimeField, time_fields_of

NAME = re.compile(r"[\w./-]{1,100}", re.ASCII)

FieldNames = str | Sequence[str]


class TableSchema[Record]:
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
        removed: str | Sequence[str],
        drop_unknown: bool,
    ) -> None:
        self.name = check_name(name, "a table")
        self.record_type = record_type
        self.codec = RecordCodec(record_type)
        self.removed = frozenset(map(self._removed_path, [removed] if isinstance(removed, str) else removed))
        self.drop_unknown = bool(drop_unknown)
        self.key_names = self._to_names(key, "The key")
        for field in self.key_names:
            self._require_field(field, "The key")
            if self.codec.fields[field].is_optional:
                raise InvalidArgument(f"The key field {field} of the table {name} must not allow None.")
        tagged = [tag_indexes] if isinstance(tag_indexes, str) else list(tag_indexes)
        self.index_names: dict[str, tuple[str, ...]] = {}
        self._index_paths: dict[str, list[FieldPath]] = {}
        declared: dict[str, IndexDefinition] = {}
        for argument, given in (("indexes", indexes or {}), ("unique", unique or {})):
            if not isinstance(given, Mapping):
                raise InvalidArgument(f'`{argument}` maps names to fields, as in {argument}={{"by_email": "email"}}.')
            for index, fields in given.items():
                if check_name(index, "an index") in declared:
                    raise InvalidArgument(f"The index {index} is in both `indexes` and `unique`.")
                names = self.index_names[index] = self._to_names(fields, f"The index {index}")
                paths = self._index_paths[index] = [self._path(each, f"The index {index}") for each in names]
                declared[index] = IndexDefinition(
                    fields=tuple(map(self._key_field, names, paths, strict=False)),
                    unique=argument == "unique",
                    tag=index in tagged or (bool(tag) and names[0] == self.key_names[0]),
                    layout="local",
                )
                self._check_index(index, declared[index])
        key_fields = [self._key_field(field, self._path(field, "The key")) for field in self.key_names]
        self.declared = TableDefinition(
            format=FORMAT,
            key=tuple(replace(field, default=NONE) for field in key_fields),
            tag=bool(tag),
            indexes=declared,
            stamp="unstored",
        )
        self._plain_fields = {
            name: list(zip(index.fields, self.index_names[name], strict=True))
            for name, index in declared.items()
            if not index.needs_format_2
        }
        """By index without paths: each field with its attribute."""
        self.keys = TableKeys(name)
        for index in tagged:
            self.index(index)
        self._id_pattern = id_pattern(self.declared)

    # These are computed on first use, because a type may name classes that are defined after its table.

    @cached_property
    def shape(self) -> JsonShape:
        return shape_of(self.record_type)

    @cached_property
    def history_shape(self) -> JsonShape:
        """The part of `shape` from which the stored mark of the type is computed."""
        return shape_of(self.record_type, is_for_history=True)

    @cached_property
    def paths(self) -> dict[str, KnownField]:
        """The fields at all depths, as the history gets them."""
        own = {field.json_name: field for field in self.codec.fields.values()}
        paths = {}
        for path, field in fields_by_path(self.history_shape).items():
            known = KnownField(type=0, computed=field.is_computed, aliases=field.aliases)
            if path in own:
                known = replace(known, kind=own[path].kind, nullable=own[path].is_optional, required=field.is_required)
            paths[path] = known
        return paths

    @cached_property
    def choices(self) -> dict[str, tuple[str | int, ...]]:
        """The values of the record's own enums and literals. They are no part of the stored mark."""
        fields = {name: field for each in self.shape.objects for name, field in each.fields.items()}
        return {name: values for name, field in fields.items() if (values := choices_of(self.record_type, field))}

    @cached_property
    def forms(self) -> dict[str, tuple[JsonForm, ...]]:
        """The forms of the record's own fields whose kind says too little. They are no part of the mark either."""
        return {name: forms for name, exact in self._exact_forms_of("json").items() if (forms := inexact(exact))}

    @cached_property
    def exact_forms(self) -> dict[str, tuple[JsonForm, ...]]:
        """The exact forms that say more than `forms`. A str is a text even if a validator reads it."""
        fields = self.codec.fields.values()
        texts = {each.json_name: TEXT for each in fields if each.type and kind_of(each.type) == "text"}
        found = self._exact_forms_of("json") | self._exact_forms_of("text") | texts
        return {name: forms for name, forms in found.items() if forms and forms != self.forms.get(name)}

    def _exact_forms_of(self, kind: str) -> dict[str, tuple[JsonForm, ...]]:
        names = {field.json_name for field in self.codec.fields.values() if field.kind == kind}
        fields = {name: field for each in self.shape.objects for name, field in each.fields.items() if name in names}
        return {name: exact_forms_of(self.record_type, field) for name, field in fields.items()}

    @cached_property
    def type_mark(self) -> str:
        return type_mark(self.paths)

    @cached_property
    def names(self) -> set[str]:
        """The names that the type reads in the JSON object of a record."""
        return {name for each in self.shape.objects for name in each.names}

    @cached_property
    def aliases(self) -> set[str]:
        """The names, at all depths, that the type reads but does not write."""
        return {alias for known in self.paths.values() for alias in known.aliases}

    @cached_property
    def _transforms(self) -> dict[str, list[str]]:
        """By index."""
        own = {field.name: (self.record_type, field) for each in self.shape.objects for field in each.fields.values()}
        return {
            index: [
                fact
                for path in paths
                for owner in path.owners or [own[path.steps[0]]]
                for fact in transforms_of(*owner)
            ]
            for index, paths in self._index_paths.items()
        }

    @cached_property
    def time_fields(self) -> list[TimeField]:
        """The datetimes in the key and in the declared indexes."""
        found = time_fields_of(self.key_names, self.declared.key, self.keys.prefix, is_index=False)
        for name, index in self.declared.indexes.items():
            found += time_fields_of(self.index_names[name], index.fields, self.keys.index_prefix(name), is_index=True)
        return found

    def transform_mark(self, name: str, stored: IndexDefinition) -> str | None:
        """Return what identifies how the type reads the fields of a declared index; None: just as the index does."""
        fields = self.declared.indexes[name].fields
        if not self._transforms[name] and fields == stored.fields:
            return None
        return mark_of([name, stored.added, fields, self._transforms[name]])

    def other_transforms(self, stored: TableDefinition) -> dict[str, FieldTransform]:
        """Return the transforms in the history that this program does not have, by their marks."""
        if not stored.history.readings:
            return {}
        own = {self.transform_mark(name, index) for name, index in stored.indexes.items() if self.declares(name, index)}
        return {mark: transform for mark, transform in stored.history.readings.items() if mark not in own}

    def _to_names(self, given: FieldNames, owner: str) -> tuple[str, ...]:
        names = (given,) if isinstance(given, str) else tuple(given) if isinstance(given, Sequence) else ()
        if not names:
            raise InvalidArgument(f"{owner} of the table {self.name} needs the name of a field, or a tuple of them.")
        return names

    def _removed_path(self, path: str) -> str:
        if not isinstance(path, str) or shape_of(self.record_type).has_field(path.replace(EACH, "")):
            raise InvalidArgument(
                f"`removed` takes the names of stored fields that {self.record_type.__name__} lacks, got {path!r:.80}."
            )
        return path.replace(EACH, "")

    def _require_field(self, name: object, owner: str) -> None:
        if not isinstance(name, str) or name not in self.codec.fields:
            raise InvalidArgument(
                f"{owner} of the table {self.name} names {name!r}, not a field of {self.record_type.__name__}.",
                hint=f"Its fields are {', '.join(self.codec.fields)}.",
            )

    def _path(self, name: str, owner: str) -> FieldPath:
        if not isinstance(name, str) or name.isidentifier():
            self._require_field(name, owner)
            field = self.codec.fields[name]
            return FieldPath((name,), (field.json_name,), field)
        try:
            return resolve_path(self.record_type, name)
        except InvalidArgument as error:
            message = f"{owner} of the table {self.name} names {name!r}, {error.message}."
            raise InvalidArgument(message, hint=error.hint) from None

    def _key_field(self, name: str, path: FieldPath) -> KeyField:
        kind = None if path.leaf.type is None else kind_of(path.leaf.type)
        if kind is None or kind == "bytes":  # libraries disagree on the JSON of bytes
            raise InvalidArgument(
                f"The type of {self.record_type.__name__}.{name} cannot be used in a key or an index.",
                hint="Declare it as one of str, int, float, Decimal, bool, UUID, date, datetime, or as an enum. "
                f'An index can also have each item of a list, as "{name}[]", or a nested field, as "{name}.FIELD".',
            )
        if path.is_folded and kind != "text":
            raise InvalidArgument(f"The table {self.name} cannot index {name}, because that field is not a text.")
        field = KeyField(path.json_steps[0], kind, path=path.json_steps[1:], folded=path.is_folded)
        return replace(field, default=self.parts([name], [field], [path.leaf.default])[0])

    def _check_index(self, name: str, index: IndexDefinition) -> None:
        if sum(EACH in field.path for field in index.fields) > 1:
            raise InvalidArgument(f"The index {name} of the table {self.name} may have [] in only one of its fields.")

    def parts(self, names: Sequence[str], fields: Sequence[KeyField], values: Sequence[object]) -> list[str]:
        """Encode values of the first of these fields. Raises InvalidArgument with the name of a wrong one."""
        parts = []
        for name, field, value in zip(names, fields, values, strict=False):
            try:
                parts.append(field.part_of(value))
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
        parts = self.parts(self.key_names, self.declared.key, key)
        if NONE in parts:
            field = self.key_names[parts.index(NONE)]
            raise InvalidArgument(f"The key field {field} of the table {self.name} must not be None.")
        return join_parts(parts, tag=self.declared.tag)

    def id_of(self, record: Record) -> bytes:
        return self.id([getattr(record, name) for name in self.key_names])

    def check_changes(self, changes: dict[str, Any]) -> dict[str, Any]:
        """Check the names of the fields that `update` sets. Raises InvalidArgument."""
        for name in changes:
            if name in self.key_names:
                raise InvalidArgument(
                    f"The field {name} is part of the key of the table {self.name}, so update cannot change it.",
                    hint="Pass the key without names. To change it, put a new record and delete the old one.",
                )
            self._require_field(name, "An update")
        return changes

    def has_id(self, record: Record, record_id: bytes) -> bool:
        try:
            return self.id_of(record) == record_id
        except InvalidArgument:
            return False

    def id_in(self, key: bytes) -> bytes | None:
        """Return the id in a key with the table's prefix; None if no record can have that key."""
        record_id = key[len(self.keys.prefix) :]
        return record_id if self._id_pattern.fullmatch(record_id) else None

    def records_among(self, keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if self.id_in(key) is not None]

    def is_own(self, key: bytes, data: bytes) -> bool:
        """Return whether a value proves to be a record of this table, by having the values of its key."""
        record_id = key[len(self.keys.prefix) :]
        with suppress(InvalidArgument):
            document = parse_document(data)
            parts = [field.parts_in(document)[0] for field in self.declared.key]
            if join_parts(parts, tag=self.declared.tag) == record_id:
                return True
            return self.has_id(self.codec.decode(data), record_id)  # a struct may omit a key field's default
        return False

    def decode(self, data: bytes, record_id: bytes | None = None) -> Record:
        """Return a stored record. Raises InvalidRecord."""
        try:
            return self.codec.decode(data)
        except InvalidRecord as error:
            raise self.invalid(record_id, data, error.message, error.hint) from None

    def misplaced(self, record_id: bytes, data: bytes) -> InvalidRecord:
        """Return the error for a stored record that the type reads with another key."""
        hint = "Put the record with its new key, and delete this one."
        return self.invalid(record_id, data, "has key fields that do not match its key", hint)

    def invalid(self, record_id: bytes | None, data: bytes, problem: str, hint: str) -> InvalidRecord:
        """Return the error for a stored record. `problem`: the rest of a sentence about it."""
        key = None if record_id is None else self.keys.prefix + record_id
        values = None
        with suppress(InvalidArgument):
            values = None if key is None else self.decode_key(key)
        subject = f"A record of the table {self.name}" if record_id is None else self.label(record_id)
        detail = {"table": self.name, "key": key, "key_values": values, "value": data}
        return InvalidRecord(f"{subject} {problem}.", detail=detail, hint=hint)

    def label(self, record_id: bytes) -> str:
        """Return the start of a sentence about a record."""
        return f"The record {(self.keys.prefix + record_id).decode(errors='replace')!r:.200}"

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

    def declares(self, name: str, stored: IndexDefinition) -> bool:
        """Return whether this program declares a stored index, with the same fields."""
        declared = self.declared.indexes.get(name)
        return declared is not None and stored.is_like(declared)

    def positions_of(self, name: str, record: Record, record_id: bytes) -> set[bytes] | None:
        """Return a record's positions in a declared index, as this program sees it. None: the index cannot hold it."""
        index = self.declared.indexes[name]
        try:
            if name in self._plain_fields:  # the usual index, which a page asks about for each record
                parts = [[field.part_of(getattr(record, each))] for field, each in self._plain_fields[name]]
            else:
                paths = zip(index.fields, self._index_paths[name], strict=True)
                parts = [[*map(field.part_of, path.values_in(record))] for field, path in paths]
        except InvalidArgument, AttributeError, TypeError:
            return None
        return {*self.keys.positions(name, index, parts, record_id)}

    def position_column(self, name: str, records: list[Record], record_ids: Sequence[bytes]) -> list[bytes] | None:
        """Return the one position of each record in a declared index. None: ask `positions_of` for each."""
        if name not in self._plain_fields:
            return None
        try:
            columns = [_column_of(records, attribute, field) for field, attribute in self._plain_fields[name]]
        except InvalidArgument, AttributeError, TypeError:
            return None
        return self.keys.position_column(name, self.declared.indexes[name], columns, record_ids)

    def require_key(self, stored: TableDefinition) -> None:
        """Raise TableMismatch if the table is stored with another key."""
        found, wanted = (describe(each.key, tag=each.tag) for each in (stored, self.declared))
        if found != wanted:
            raise TableMismatch(
                f"The table {self.name} is stored with the key {found}, but this program declares {wanted}.",
                hint="To change the key, copy the records to a table with another name.",
            )

    def require_like(self, name: str, stored: IndexDefinition) -> None:
        """Raise TableMismatch if an index is stored with other fields."""
        declared = self.index(name)
        if not stored.is_like(declared):
            found, wanted = stored.describe(), declared.describe()
            raise TableMismatch(
                f"The index {name} of the table {self.name} is stored as {found}, but this program declares {wanted}.",
                hint="Give the new index another name, and call add_index.",
            )

    def require_ready(self, name: str, stored: TableDefinition) -> None:
        """Raise TableMismatch unless a declared index can be read."""
        index = stored.indexes.get(name)
        if index is not None:
            self.require_like(name, index)
        if index is not None and index.state in ("hidden", "dropping"):
            raise TableMismatch(f"The index {name} of the table {self.name} is being dropped.")
        if index is None or index.state == "building":
            raise TableMismatch(
                f"The index {name} of the table {self.name} is {'not complete' if index else 'not stored'}.",
                hint=f"Call add_index({name!r}) on the table, and wait until it returns.",
            )


def _column_of(records: Sequence[object], attribute: str, field: KeyField) -> list[str]:
    return encode_column([*map(attrgetter(attribute), records)], field.kind)


def check_name(name: object, owner: str) -> str:
    """Check the name of a table or an index. Raises InvalidArgument."""
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise InvalidArgument(f"The name of {owner} has 1 to 100 letters, digits, and any of _./-, not {name!r:.120}.")
    return name
