"""What the definition of a table remembers about the record types that have written to it (TABLES.md: later-fields).

A record that has a field which a type lacks leaves two explanations: the type is older than the field, or the field
was removed from it. Only the order in which the types first wrote tells them apart. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import replace

READINGS_MAX = 100
"""Forgetting a reading only means that it is compared again."""

ReadingState = Literal["comparing", "shared", "alone"]
"""Programs with other readings leave notes. While a reading is alone, they must first change its state."""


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


class KnownReading(msgspec.Struct, frozen=True):
    """A way to read the fields of an index, on which a program relies; see readings.py."""

    notes: str
    """The random text in the keys of its notes."""
    state: ReadingState


class TypeHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    types: tuple[str, ...] = ()
    """The marks of the types, in the order of their first writes."""
    fields: dict[str, KnownField] = {}
    """By path; see shapes.py."""
    readings: dict[str, KnownReading] = {}
    """By their marks, the oldest first."""

    def with_type(self, mark: str, fields: Mapping[str, KnownField]) -> TypeHistory:
        """Return the history in which a type has written."""
        if mark in self.types:
            return self
        added = {path: replace(each, type=len(self.types)) for path, each in sorted(fields.items())}
        return replace(self, types=(*self.types, mark), fields=self.fields | added)

    def with_readings(self, changes: Mapping[str, KnownReading | None]) -> TypeHistory:
        """Return the history with these readings. None removes one."""
        kept = [(mark, each) for mark, each in {**self.readings, **changes}.items() if each is not None]
        return replace(self, readings=dict(kept[-READINGS_MAX:]))

    def known(self, path: str) -> KnownField:
        """Return what is known about a field. Only a client of 0.4.0 may have written it."""
        return self.fields.get(path) or KnownField(type=0)

    def later_paths(self, mark: str) -> set[str]:
        """Return the fields of the types that first wrote after this one."""
        position = self.types.index(mark) if mark in self.types else len(self.types)
        return {path for path, each in self.fields.items() if each.type > position}


def type_mark(fields: Mapping[str, KnownField]) -> str:
    """Return what identifies a record type in a history. Its name does not matter."""
    return mark_of(sorted(fields.items()))


def mark_of(facts: object) -> str:
    return f"{crc32(msgspec.json.encode(facts)):08x}"
