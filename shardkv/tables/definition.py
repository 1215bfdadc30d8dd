"""What is stored about a table, and the keys of its records and index entries. Pure. TABLES.md has the grammar.

Index entries are computed from a record's JSON and the stored definition alone. So a program maintains the indexes that
newer code has added, even on fields that its own record type lacks.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import msgspec

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.tables.history import TypeHistory
from shardkv.tables.keys import END, NONE, PATTERN_OF_KIND, encode_part

FORMAT = 1

IndexState = Literal["building", "ready", "hidden", "dropping"]
"""Readers use an index only while it is ready. Writers maintain it until it is dropping."""

_TYPE_IN_STRING: dict[str, type] = {"number": Decimal, "datetime": datetime, "date": date, "uuid": UUID}
"""By kind: the type that a JSON string stands for."""

_PROGRESS = re.compile(rb"!(progress\.|migration\.~?)[\w./-]{1,100}")


class KeyField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of a key or an index."""

    name: str
    """Its name in the JSON of a record."""
    kind: str
    default: str = NONE
    """The part for a record whose JSON lacks the field."""

    def part_in(self, document: dict[str, Any]) -> str:
        """Return the part for a record's JSON object. Raises InvalidArgument."""
        if self.name not in document:
            return self.default
        value = document[self.name]
        try:
            if isinstance(value, str) and self.kind in _TYPE_IN_STRING:
                value = msgspec.convert(value, _TYPE_IN_STRING[self.kind])
            return encode_part(value, self.kind)
        except (InvalidArgument, msgspec.ValidationError) as error:
            raise InvalidArgument(f"The field {self.name} cannot be indexed: {error}") from None


class IndexDefinition(msgspec.Struct, frozen=True):
    fields: tuple[KeyField, ...]
    unique: bool
    tag: bool
    """Whether the first field is the {tag} of the entries."""
    state: IndexState = "ready"
    added: int = 0
    """The revision that added it. It tells the index from a dropped one of the same name."""

    def describe(self) -> str:
        return "unique " * self.unique + describe(self.fields, tag=self.tag)

    def is_like(self, other: IndexDefinition) -> bool:
        """Return whether both index the same fields in the same way."""
        if self.fields == other.fields:  # faster, and every put asks
            return (self.unique, self.tag) == (other.unique, other.tag)
        return self.describe() == other.describe()


class TableDefinition(msgspec.Struct, frozen=True):
    format: int
    key: tuple[KeyField, ...]
    tag: bool
    indexes: dict[str, IndexDefinition]
    revision: int = 0
    history: TypeHistory = TypeHistory()

    def with_index(self, name: str, index: IndexDefinition | None) -> TableDefinition:
        """Return the next revision, in which the index `name` is `index`; None removes it."""
        indexes = {other: kept for other, kept in self.indexes.items() if other != name}
        if index is not None:
            indexes[name] = index
        return msgspec.structs.replace(self, indexes=indexes, revision=self.revision + 1)

    def maintained(self) -> dict[str, IndexDefinition]:
        """Return the indexes that writers keep in step."""
        return {name: index for name, index in self.indexes.items() if index.state != "dropping"}


class MigrationProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far a migration has come. The keys in [next, stop) are left."""

    next: bytes
    stop: bytes
    finished: bool = False


def parse_migration(data: bytes, key: bytes) -> MigrationProgress:
    """Raises UnsupportedFormat."""
    try:
        return msgspec.json.decode(data, type=MigrationProgress)
    except (ValueError, msgspec.DecodeError) as error:
        raise UnsupportedFormat(
            f"The key {key.decode()} does not hold the progress of a migration: {error}.",
            hint="Restore that key. Or delete it, and the migration starts again at the first record.",
        ) from None


def parse_document(data: bytes) -> dict[str, Any]:
    """Return the JSON object of a record. Raises InvalidArgument."""
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidArgument(f"The record is not a JSON object: {error}.") from None


class _Format(msgspec.Struct):
    format: int


def parse_definition(data: bytes, key: bytes) -> TableDefinition:
    """Raises UnsupportedFormat."""
    try:
        number = msgspec.json.decode(data, type=_Format).format
        if number == FORMAT:
            return msgspec.json.decode(data, type=TableDefinition)
    except (ValueError, msgspec.DecodeError) as error:
        raise UnsupportedFormat(
            f"The key {key.decode()} does not hold the definition of a table: {error}.",
            hint="Restore that key. Or delete it, and call add_index for each index.",
        ) from None
    raise UnsupportedFormat(
        f"The table definition {key.decode()} has format {number}; this release knows format {FORMAT}.",
        hint="Upgrade shardkv.",
    )


def describe(fields: Sequence[KeyField], *, tag: bool) -> str:
    """Return the names and kinds of fields, which is what two definitions must agree on."""
    return "(" + ", ".join(f"{field.name}: {field.kind}" for field in fields) + ")" + " with a tag" * tag


class TableKeys:
    """The keys of one table."""

    def __init__(self, name: str) -> None:
        self.prefix = f"{name}:".encode()
        self.definition = self.prefix + b"!definition"
        self.records = (self.prefix + END.encode(), f"{name};".encode())
        """The range of all records. No part of their keys is None, so none starts with "!"."""
        self.entries = (self.prefix + b"!", self.prefix + b'"')
        """The range of all index entries, the definition and the progress keys."""

    def index_prefix(self, index: str) -> bytes:
        return self.prefix + f"!{index}:".encode()

    def progress(self, index: str) -> bytes:
        """Return the key that records how far an index has been filled."""
        return self.prefix + f"!progress.{index}".encode()

    def migration(self, name: str) -> bytes:
        """Return the key that records how far a migration has come."""
        return self.prefix + f"!migration.{name}".encode()

    def is_progress(self, key: bytes) -> bool:
        """Return whether a key in the range `entries` is one of `progress` or `migration`."""
        return _PROGRESS.fullmatch(key, len(self.prefix)) is not None

    def index_of(self, entry: bytes) -> str | None:
        """Return the name of the index that a key in the range `entries` belongs to; None if it is no entry."""
        name, colon, _ = entry[len(self.entries[0]) :].partition(b":")
        return name.decode(errors="replace") if colon and entry.endswith((b"#", b"#}")) else None

    def entry(self, name: str, index: IndexDefinition, parts: Sequence[str], record_id: bytes) -> bytes:
        """Return the key of a record's entry. In a unique index, equal values have the same key, unless one is None."""
        key = self.index_prefix(name) + join_parts(parts, tag=index.tag)
        return key if index.unique and NONE not in parts else key + untagged(record_id)

    def entries_for(self, indexes: dict[str, IndexDefinition], record_id: bytes, data: bytes) -> dict[str, bytes]:
        """Return the key of the entry in each index for a record's JSON. Raises InvalidArgument."""
        if not indexes:
            return {}
        document = parse_document(data)
        return {
            name: self.entry(name, index, [field.part_in(document) for field in index.fields], record_id)
            for name, index in indexes.items()
        }

    def entries_if_any(self, indexes: dict[str, IndexDefinition], record_id: bytes, data: bytes | None) -> set[bytes]:
        """Return the entries that a stored value should have. It may be missing, or damaged by a plain write."""
        entries = set[bytes]()
        for name, index in indexes.items() if data is not None else ():
            with suppress(InvalidArgument):
                entries.update(self.entries_for({name: index}, record_id, data or b"").values())
        return entries


def join_parts(parts: Sequence[str], *, tag: bool) -> bytes:
    """Join the parts of leading fields. For all fields of the key, that is the id of a record."""
    if tag and parts:
        return ("{" + parts[0] + END + "}" + END.join([*parts[1:], ""])).encode()
    return END.join([*parts, ""]).encode()


def id_pattern(definition: TableDefinition) -> re.Pattern[bytes]:
    """Return what the ids of a table's records match. Other keys with its prefix belong to other programs."""
    first, *others = (PATTERN_OF_KIND[field.kind] + END for field in definition.key)
    return re.compile("".join([rf"\{{{first}\}}" if definition.tag else first, *others]).encode())


def untagged(record_id: bytes) -> bytes:
    """Return the id of a record as `encode_key` returns it."""
    return record_id.translate(None, b"{}")
