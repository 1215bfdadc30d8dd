"""What is stored about a table, and the keys of its records and index entries. Pure. TABLES.md has the grammar.

Index entries are computed from a record's JSON and the stored definition alone. So a program maintains the indexes that
newer code has added, even on fields that its own record type lacks.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import product, repeat, takewhile
from operator import add, itemgetter
from typing import Any, Literal
from uuid import UUID

import msgspec

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.tables.history import TypeHistory
from shardkv.tables.keys import END, NONE, PATTERN_OF_KIND, encode_part

FORMAT = 2
FORMATS = 1, 2

EACH = "[]"
"""A step of a path: to each item of a list."""

IndexState = Literal["building", "ready", "hidden", "dropping"]
"""Readers use an index only while it is ready. Writers maintain it until it is dropping. Format 1 may
have stored "hidden", the first step of a drop."""

EntryLayout = Literal["spread", "both", "moved", "local"]
"""Where the entries are: in any shard, as in format 1, or in that of their record. An upgrade passes all four in this
order. Writers write two entries for "both". With "moved", spread ones are left that nothing needs."""

_TYPE_IN_STRING: dict[str, type] = {"number": Decimal, "datetime": datetime, "date": date, "uuid": UUID}
"""By kind: the type that a JSON string stands for."""

decode_document = msgspec.json.Decoder(dict[str, Any]).decode
"""Naming the type in each call would cost more than decoding a small record."""

_PROGRESS = re.compile(rb"!(progress\.|builder\.|migration\.~?)[\w./-]{1,100}")
_PENDING_KEY = re.compile(rb"([\da-f]{16})~[\da-f]{16}\{\d+\}")


class KeyField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of a key or an index."""

    name: str
    """The field's name in the JSON of a record."""
    kind: str
    default: str = NONE
    """The part for an object that lacks the field, or the last name of the path."""
    path: tuple[str, ...] = ()
    """The steps from its value to the indexed ones: names, and EACH."""
    folded: bool = False
    """Whether its text is indexed without regard to case."""

    def is_key_field(self, field: KeyField) -> bool:
        """Return whether this field of an index has the part that a field of the key has."""
        return (self.name, self.kind) == (field.name, field.kind) and not (self.path or self.folded)

    def part_of(self, value: object) -> str:
        """Return the part for a value. Raises InvalidArgument."""
        if self.folded:
            value = value.value if isinstance(value, Enum) else value
            value = value.casefold() if isinstance(value, str) else value
        return encode_part(value, self.kind)

    def part_of_json(self, value: object) -> str:
        """Return the part for a value of JSON. Raises InvalidArgument."""
        try:
            if isinstance(value, str) and self.kind in _TYPE_IN_STRING:
                value = msgspec.convert(value, _TYPE_IN_STRING[self.kind])
            return self.part_of(value) if self.folded else encode_part(value, self.kind)
        except (InvalidArgument, msgspec.ValidationError) as error:
            raise InvalidArgument(f"The field {self.describe()} cannot be indexed: {error}") from None

    def parts_in(self, document: dict[str, Any]) -> list[str]:
        """Return the parts for a record's JSON object: one, unless the path has EACH. Raises InvalidArgument."""
        if not self.path:
            return [self.part_of_json(document[self.name]) if self.name in document else self.default]
        last = self.path[-1]
        parents = self.values_at(document, len(self.path))
        if last == EACH:
            return [self.part_of_json(item) for item in self._step(parents, EACH)]
        return [
            self.default if parent is not None and last not in parent else self.part_of_json(value)
            for parent, value in zip(parents, self._step(parents, last), strict=True)
        ]

    def values_at(self, document: dict[str, Any], depth: int) -> list[Any]:
        """Return the values after the first steps, of which `name` is one. Raises InvalidArgument."""
        values = [document]
        for step in (self.name, *self.path)[:depth]:
            values = self._step(values, step)
        return values

    def _step(self, values: list[Any], step: str) -> list[Any]:
        wanted = list if step == EACH else dict
        if not all(value is None or isinstance(value, wanted) for value in values):
            raise InvalidArgument(f"The field {self.describe()} cannot be indexed: expected a {wanted.__name__}.")
        if step == EACH:
            return [item for value in values for item in value or ()]
        return [None if value is None else value.get(step) for value in values]

    def named_steps(self) -> list[tuple[int, str, str]]:
        """Return the depth and the name of each field on the way, and its path as shapes.py has it."""
        steps = []
        parent = ""
        for depth, step in enumerate((self.name, *self.path)):
            if step != EACH:
                steps.append((depth, step, parent + step))
                parent = f"{step}."
        return steps

    def describe(self) -> str:
        """Return the field as a `Table` declares it, but with the names of the JSON."""
        text = self.name + "".join(step if step == EACH else f".{step}" for step in self.path)
        return f"casefold({text})" if self.folded else text


class IndexDefinition(msgspec.Struct, frozen=True):
    fields: tuple[KeyField, ...]
    unique: bool
    tag: bool
    """Whether the first field is the {tag} of the entries."""
    state: IndexState = "ready"
    added: int = 0
    """Tells the index from a dropped one of the same name: a random number, in format 1 the revision that added it.
    0: it came with the table."""
    layout: EntryLayout = "spread"

    @property
    def needs_format_2(self) -> bool:
        return any(field.path or field.folded for field in self.fields)

    @property
    def has_list(self) -> bool:
        """Whether a record can have several entries."""
        return any(EACH in field.path for field in self.fields)

    def position_of(self, entry: bytes) -> bytes:
        """Return the key of an entry without the tag of its record. It is the same in every layout."""
        return entry if self.tag or not entry.endswith(b"}") else entry[: entry.rfind(b"{")]

    def positions_of(self, entries: list[bytes]) -> list[bytes]:
        """Return `position_of` each entry."""
        if self.tag:
            return entries
        positions = [*map(itemgetter(0), map(bytes.rpartition, entries, repeat(b"{")))]
        all_have_tags = all(positions) and all(map(bytes.endswith, entries, repeat(b"}")))
        return positions if all_have_tags else [*map(self.position_of, entries)]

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
    stamp: str | None = None
    """The value of the fences; new with each change of an index. None: it has no fences, as in format 1."""

    def with_index(self, name: str, index: IndexDefinition | None) -> TableDefinition:
        """Return the next revision, in which the index `name` is `index`; None removes it."""
        indexes = {other: kept for other, kept in self.indexes.items() if other != name}
        if index is not None:
            indexes[name] = index
        return msgspec.structs.replace(self, indexes=indexes, revision=self.revision + 1)

    def indexed_fields(self) -> dict[str, tuple[bool, tuple[str, ...]]]:
        """Return the paths that maintained indexes need, each with `computed` and `aliases` of its history."""
        fields = [field for index in self.maintained().values() for field in index.fields]
        known = {path: self.history.known(path) for field in fields for *_, path in field.named_steps()}
        return {path: (each.computed, each.aliases) for path, each in known.items()}

    def is_beside_records(self, index: IndexDefinition) -> bool:
        """Return whether the entries of an index have the tags of their records, and so share their shards."""
        if index.tag:
            first = index.fields[0]
            return self.tag and first.name == self.key[0].name and not first.folded
        return index.layout == "local" and not index.unique

    def shared_start(self, index: IndexDefinition) -> int:
        """Return the number of leading fields that the key and an index have in common."""
        return sum(takewhile(bool, map(KeyField.is_key_field, index.fields, self.key, strict=False)))

    def id_start_for(self, index: IndexDefinition, record_id: bytes) -> bytes:
        """Return what the id of any record starts with that has the same values in an index as this one."""
        count = sum(takewhile(bool, (any(each.is_key_field(field) for each in index.fields) for field in self.key)))
        return join_parts(untagged(record_id).decode().split(END)[:count], tag=self.tag)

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
        return decode_document(data)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidArgument(f"The record is not a JSON object: {error}.") from None


def encode_definition(definition: TableDefinition) -> bytes:
    fields = msgspec.to_builtins(definition)
    if definition.format == 1:
        del fields["stamp"]
        for index in fields["indexes"].values():
            del index["layout"]
    return msgspec.json.encode(fields)


class _Format(msgspec.Struct):
    format: int


def parse_definition(data: bytes, key: bytes) -> TableDefinition:
    """Raises UnsupportedFormat."""
    try:
        number = msgspec.json.decode(data, type=_Format).format
        if number in FORMATS:
            return msgspec.json.decode(data, type=TableDefinition)
    except (ValueError, msgspec.DecodeError) as error:
        raise UnsupportedFormat(
            f"The key {key.decode()} does not hold the definition of a table: {error}.",
            hint="Restore that key. Or delete it, and call add_index for each index.",
        ) from None
    raise UnsupportedFormat(
        f"The table definition {key.decode()} has format {number}; this release knows formats up to {FORMAT}.",
        hint="Upgrade shardkv.",
    )


def describe(fields: Sequence[KeyField], *, tag: bool) -> str:
    """Return the names and kinds of fields, which is what two definitions must agree on."""
    return "(" + ", ".join(f"{field.describe()}: {field.kind}" for field in fields) + ")" + " with a tag" * tag


class TableKeys:
    """The keys of one table."""

    def __init__(self, name: str) -> None:
        self.prefix = f"{name}:".encode()
        self.definition = self.prefix + b"!definition"
        self.records = (self.prefix + END.encode(), f"{name};".encode())
        """The range of all records. No part of their keys is None, so none starts with "!"."""
        self.entries = (self.prefix + b"!", self.prefix + b'"')
        """The range of all index entries, the definition, the fences, the pending validations and the progress keys."""
        self.all_pending = self.prefix + b"!note~"
        """What all pending validations start with. The name of an index has no "~"."""

    def index_prefix(self, index: str) -> bytes:
        return self.prefix + f"!{index}:".encode()

    def progress(self, index: str) -> bytes:
        """Return the key that records how far an index has been filled."""
        return self.prefix + f"!progress.{index}".encode()

    def builder(self, index: str) -> bytes:
        """Return the key that exists while a program builds an index."""
        return self.prefix + f"!builder.{index}".encode()

    def migration(self, name: str) -> bytes:
        """Return the key that records how far a migration has come."""
        return self.prefix + f"!migration.{name}".encode()

    def named_migrations(self, keys: Sequence[bytes]) -> list[str]:
        """Return the names that programs have given to the migrations among some keys."""
        start = self.migration("")
        own = [key.removeprefix(start).decode() for key in keys if key.startswith(start) and self.is_progress(key)]
        return [name for name in own if not name.startswith("~")]

    def pending(self, text: str) -> bytes:
        """Return what the pending validations of one transform start with."""
        return self.all_pending + f"{text}~".encode()

    def pending_with(self, key: bytes) -> bytes | None:
        """Return `pending` for the transform of a key that starts with `all_pending`. None: it is a foreign key."""
        found = _PENDING_KEY.fullmatch(key, len(self.all_pending))
        return None if found is None else self.pending(found[1].decode())

    def is_progress(self, key: bytes) -> bool:
        """Return whether a key in the range `entries` is one of `progress`, `builder` or `migration`."""
        return _PROGRESS.fullmatch(key, len(self.prefix)) is not None

    def index_of(self, entry: bytes) -> str | None:
        """Return the name of the index that a key in the range `entries` belongs to; None if it is no entry."""
        name, colon, _ = entry[len(self.entries[0]) :].partition(b":")
        return name.decode(errors="replace") if colon and entry.endswith((b"#", b"#}")) else None

    def positions(self, name: str, index: IndexDefinition, parts: Iterable[list[str]], record_id: bytes) -> list[bytes]:
        """Return a record's positions in an index, given the parts for each field.

        In a unique index, equal values have the same position, unless one is None.
        """
        template = _template(self.index_prefix(name), len(index.fields), tag=index.tag)
        positions = []
        for values in product(*parts):
            key = (template % values).encode()
            positions.append(key if index.unique and NONE not in values else key + untagged(record_id))
        return positions

    def position_column(
        self, name: str, index: IndexDefinition, columns: Sequence[list[str]], record_ids: Sequence[bytes]
    ) -> list[bytes]:
        """Return the one position of each of many records, given a column of parts for each field."""
        heads = join_columns(columns, tag=index.tag, prefix=self.index_prefix(name))
        tails = map(bytes.translate, record_ids, repeat(None), repeat(b"{}"))
        if index.unique:
            return [head if is_exclusive(index, head) else head + tail for head, tail in zip(heads, tails, strict=True)]
        return [*map(add, heads, tails, strict=False)]

    def positions_in(
        self, name: str, index: IndexDefinition, record_id: bytes, document: dict[str, Any]
    ) -> list[bytes]:
        """Return the positions for a record's JSON object. Raises InvalidArgument."""
        return self.positions(name, index, map(KeyField.parts_in, index.fields, repeat(document)), record_id)

    def positions_if_any(self, name: str, index: IndexDefinition, record_id: bytes, data: bytes | None) -> list[bytes]:
        """Return the positions for a stored value. It may be missing, or damaged by a plain write."""
        with suppress(InvalidArgument):
            return [] if data is None else self.positions_in(name, index, record_id, parse_document(data))
        return []

    def entries_at(self, index: IndexDefinition, positions: list[bytes], record_id: bytes) -> list[bytes]:
        """Return the keys of the entries that a record has at its positions."""
        if index.tag or index.layout == "spread":
            return positions
        # A key without a tag has the token of the same text as a tag.
        tag = record_id[: record_id.find(b"}") + 1] or b"{%s%s}" % (self.prefix, record_id)
        if index.unique:
            local = [position if is_exclusive(index, position) else position + tag for position in positions]
        else:
            local = [*map(add, positions, repeat(tag))]
        return positions + local if index.layout == "both" else local

    def entries_if_any(
        self, indexes: dict[str, IndexDefinition], record_id: bytes, data: bytes | None
    ) -> dict[bytes, str]:
        """Return the entries that a stored value should have, with their indexes. It may be missing or damaged."""
        entries: dict[bytes, str] = {}
        if data is None or not indexes:
            return entries
        try:
            document = parse_document(data)
        except InvalidArgument:
            return entries
        for name, index in indexes.items():
            try:
                positions = self.positions_in(name, index, record_id, document)
            except InvalidArgument:
                continue
            for entry in self.entries_at(index, positions, record_id):
                entries[entry] = name
        return entries


def is_exclusive(index: IndexDefinition, entry: bytes) -> bool:
    """Return whether an entry claims unique values. Only the part for None has a "!" before END."""
    return index.unique and b"!#" not in entry


def join_parts(parts: Sequence[str], *, tag: bool) -> bytes:
    """Join the parts of leading fields. For all fields of the key, that is the id of a record."""
    if tag and parts:
        return ("{" + parts[0] + END + "}" + END.join([*parts[1:], ""])).encode()
    return END.join([*parts, ""]).encode()


def join_columns(columns: Sequence[list[str]], *, tag: bool, prefix: bytes = b"") -> list[bytes]:
    """Return `join_parts` of each row, after a prefix."""
    template = _template(prefix, len(columns), tag=tag)
    return [*map(str.encode, map(template.__mod__, zip(*columns, strict=True)))]


@lru_cache(maxsize=1024)
def _template(prefix: bytes, count: int, *, tag: bool) -> str:
    """Return the format for `%` that joins `count` parts after a prefix."""
    return (prefix.replace(b"%", b"%%") + join_parts(["%s"] * count, tag=tag)).decode()


def id_pattern(definition: TableDefinition) -> re.Pattern[bytes]:
    """Return what the ids of a table's records match. Other keys with its prefix belong to other programs."""
    first, *others = (PATTERN_OF_KIND[field.kind] + END for field in definition.key)
    return re.compile("".join([rf"\{{{first}\}}" if definition.tag else first, *others]).encode())


def untagged(record_id: bytes) -> bytes:
    """Return the id of a record as `encode_key` returns it."""
    return record_id.translate(None, b"{}")
