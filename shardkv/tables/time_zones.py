"""Finds the times in the keys of a table, and whether they have a zone. Pure.

A time without a zone sorts as if it were in UTC. Among times with one, it would select other hours.
"""

import re
from collections.abc import Iterable, Iterator, Sequence, Set
from itertools import filterfalse
from operator import itemgetter

from shardkv.errors import InvalidArgument
from shardkv.tables.definition import KeyField

_FIELD_END = re.compile(rb"#}?")


class TimeField:
    """A datetime at one place of a key or an index, whose keys start with `prefix`."""

    def __init__(self, name: str, prefix: bytes, place: int, *, is_index: bool) -> None:
        self.name = name
        self.id = prefix, place
        self.is_index = is_index
        self._all = prefix if is_index else prefix + b'"', prefix + b"\xff"  # the records follow the keys with "!"
        no_entry = b"" if is_index else b"(?!!)"
        before = rb"%s%s(?:[^#]*#){%d}[{}]?" % (re.escape(prefix), no_entry, place)
        self._match_before = re.compile(before).match
        self._match = re.compile(rb"(%s)[\d-]{10}T[\d:.]{15}(Z?)" % before).match

    def zones_in(self, keys: Iterable[bytes]) -> set[bool]:
        """Return whether the times in these keys or bounds have a zone. Ignores those that lack this field."""
        return {*map(bool, map(itemgetter(2), filter(None, map(self._match, keys))))}

    def key_of_each_kind(self, keys: Iterable[bytes]) -> dict[bool, bytes]:
        """Return one key for each result of `zones_in`."""
        return {bool(each[2]): each.string for each in filter(None, map(self._match, keys))}

    def next_candidate(self, key: bytes) -> bytes:
        """Return the lowest key after this one that could have a time. It skips those with None at the same place."""
        before = self._match_before(key)
        return max(key + b"\0", before[0] + b"0" if before else b"")

    def ranges_around(self, keys: Iterable[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the range of all times that sort with the first one in `keys`, which must exist.

        Wider ranges follow, each with one leading field less, up to the whole key or index.
        """
        before = next(filter(None, map(self._match, keys)))[1]
        leading = [before[: end.end()] for end in _FIELD_END.finditer(before, len(self.id[0]))]
        wider = [(each, each + b"\xff") for each in reversed(leading[:-1])]
        return [(before + b"0", before + b":"), *wider, *[self._all] * bool(leading)]

    def mismatch(self, table: str, given: Set[bool], stored: Set[bool]) -> InvalidArgument:
        """Return the error for a call whose times differ from each other, or from the stored ones."""
        problem = "has times with and without a zone"
        remedy = "call migrate() with a function that adds it" if self.is_index else "copy the records to a new table"
        hint = f"To give the stored times a zone, {remedy}."
        if len(given) > 1:
            problem, hint = "got times with and without a zone", "Give all of them a zone."
        elif stored == {True}:
            problem = "has times with a zone, but got one without"
            hint = "Give it a zone, as datetime.now(UTC) does. For a local time, call astimezone()."
        elif stored == {False}:
            problem, hint = "has times without a zone, but got one with a zone", f"Pass it without one. {hint}"
        return InvalidArgument(
            f"The field {self.name} of the table {table} {problem}. The two kinds cannot be compared.",
            detail={"table": table, "field": self.name},
            hint=hint,
        )


class ZoneAudit:
    """Finds the fields that have both kinds, given all keys of a table. Plain writes and old releases can mix them."""

    def __init__(self, table: str, fields: Sequence[TimeField]) -> None:
        self._table = table
        self._found: dict[TimeField, dict[bool, bytes]] = {field: {} for field in fields}

    def add(self, keys: Sequence[bytes], ignored: Set[bytes] = frozenset()) -> None:
        for field, found in self._found.items():
            found |= field.key_of_each_kind(filterfalse(ignored.__contains__, keys))

    def mixes(self) -> Iterator[tuple[bytes, InvalidArgument]]:
        """Yield a key whose time lacks a zone, and the error, for each such field."""
        for field, found in self._found.items():
            if len(found) > 1:
                yield found[False], field.mismatch(self._table, {True}, found.keys())


def time_fields_of(
    names: Sequence[str], fields: Sequence[KeyField], prefix: bytes, *, is_index: bool
) -> list[TimeField]:
    return [
        TimeField(names[place], prefix, place, is_index=is_index)
        for place, field in enumerate(fields)
        if field.kind == "datetime"
    ]
