"""What the definition of a table remembers about the record types that have written to it. Pure.

A put is refused before it loses a field of a type that first wrote after its own. So each type must enter the history
before it writes (TABLES.md: unknown-fields).
"""

from collections.abc import Collection, Mapping
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import replace

from shardkv.tables.json_forms import JsonForm

TRANSFORMS_MAX = 100
"""Forgetting a transform only means that it is compared again."""

TransformState = Literal["comparing", "shared", "alone"]
"""Programs with other transforms leave pending validations. While one is alone, they must first change its state."""


class KnownField(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field, as the latest type that has it declares it."""

    type: int
    """The position of that type in `types`."""
    computed: bool = False
    aliases: tuple[str, ...] = ()
    kind: str = ""
    """Only of the record's own fields, like the next two: see `RecordField.kind`."""
    nullable: bool = False
    required: bool = False


class FieldTransform(msgspec.Struct, frozen=True):
    """A way to read the fields of an index, on which a program relies; see field_transforms.py."""

    notes: str
    """The random text in the keys of its pending validations. "notes" is their stored name."""
    state: TransformState


class TypeHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    types: tuple[str, ...] = ()
    """The marks of the types, in the order of their first writes."""
    fields: dict[str, KnownField] = {}
    """By path; see shapes.py."""
    readings: dict[str, FieldTransform] = {}
    """The field transforms by their marks, the oldest first. "readings" is their stored name."""
    choices: dict[str, tuple[str | int, ...]] = {}
    """By field of the record: the values that the enums and literals of all types allow. Empty: one allows any."""
    forms: dict[str, tuple[JsonForm, ...]] = {}
    """By field of the kind "json": the JSON that it can have in any type. Empty: one allows any."""
    exact_forms: dict[str, tuple[JsonForm, ...]] = {}
    """By field, where they say more than `forms`: for the kind "text", which may be bytes, and for some others."""

    def with_choices(self, fields: Collection[str], own: Mapping[str, tuple[str | int, ...]]) -> TypeHistory:
        """Return the history that allows the values of a type's fields; itself if it does. Choices only ever widen."""
        changes = _widened(self.choices, fields, own)
        return replace(self, choices=self.choices | changes) if changes else self

    def with_forms(
        self,
        fields: Collection[str],
        own: Mapping[str, tuple[JsonForm, ...]],
        exact: Mapping[str, tuple[JsonForm, ...]],
    ) -> TypeHistory:
        """Do what `with_choices` does, for the forms and the exact forms."""
        changes, exact_changes = _widened(self.forms, fields, own), _widened(self.exact_forms, fields, exact)
        if not changes and not exact_changes:
            return self
        return replace(self, forms=self.forms | changes, exact_forms=self.exact_forms | exact_changes)

    def with_type(self, mark: str, fields: Mapping[str, KnownField]) -> TypeHistory:
        """Return the history in which a type has written."""
        if mark in self.types:
            return self
        added = {path: replace(each, type=len(self.types)) for path, each in sorted(fields.items())}
        return replace(self, types=(*self.types, mark), fields=self.fields | added)

    def with_transforms(self, changes: Mapping[str, FieldTransform | None]) -> TypeHistory:
        """Return the history with these transforms. None removes one."""
        kept = [(mark, each) for mark, each in {**self.readings, **changes}.items() if each is not None]
        return replace(self, readings=dict(kept[-TRANSFORMS_MAX:]))

    def known(self, path: str) -> KnownField:
        """Return what is known about a field. A table of format 1 may have fields that its history lacks."""
        return self.fields.get(path) or KnownField(type=0)

    def later_paths(self, mark: str) -> set[str]:
        """Return the fields of the types that first wrote after this one."""
        position = self.types.index(mark) if mark in self.types else len(self.types)
        return {path for path, each in self.fields.items() if each.type > position}


def _widened[T](
    known: Mapping[str, tuple[T, ...]], fields: Collection[str], own: Mapping[str, tuple[T, ...]]
) -> dict[str, tuple[T, ...]]:
    """Return the entries that must change to allow a type's `own`. Its other `fields` allow anything."""
    changes: dict[str, tuple[T, ...]]
    changes = {name: () for name, stored in known.items() if stored and name in fields and name not in own}
    for name, values in own.items():
        stored = known.get(name)
        if stored is None or (stored and not {*values} <= {*stored}):
            changes[name] = tuple(dict.fromkeys((*(stored or ()), *values)))
    return changes


def type_mark(fields: Mapping[str, KnownField]) -> str:
    """Return what identifies a record type in a history. Its name does not matter."""
    return mark_of(sorted(fields.items()))


def mark_of(facts: object) -> str:
    return f"{crc32(msgspec.json.encode(facts)):08x}"
