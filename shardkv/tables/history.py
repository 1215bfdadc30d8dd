"""What the definition of a table remembers about the record types that have written to it (TABLES.md: later-fields).

A record that has a field which a type lacks leaves two explanations: the type is older than the field, or the field
was removed from it. Only the order in which the types first wrote tells them apart. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from zlib import crc32

import msgspec
from msgspec.structs import replace

CHECKED_MAX = 100
"""Forgetting a check only means that it is repeated."""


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


class TypeHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    types: tuple[str, ...] = ()
    """The marks of the types, in the order of their first writes."""
    fields: dict[str, KnownField] = {}
    """By path; see shapes.py."""
    checked: tuple[str, ...] = ()
    """The marks of the readings that were found to agree with their index; see readings.py."""

    def with_type(self, mark: str, fields: Mapping[str, KnownField]) -> TypeHistory:
        """Return the history in which a type has written."""
        if mark in self.types:
            return self
        added = {path: replace(each, type=len(self.types)) for path, each in sorted(fields.items())}
        return replace(self, types=(*self.types, mark), fields=self.fields | added)

    def with_checked(self, marks: Iterable[str]) -> TypeHistory:
        new = [mark for mark in marks if mark not in self.checked]
        return replace(self, checked=(*self.checked, *new)[-CHECKED_MAX:])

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
