"""Finds the times in the keys of a table, and whether they have a zone. Pure.

A time without a zone sorts as if it were in UTC. Among times with one, it silently selects other hours.
"""

import re
from collections.abc import Iterable, Sequence
from operator import itemgetter

from shardkv.tables.definition import KeyField


class TimeField:
    """A datetime at one place of a key or an index, whose keys start with `prefix`."""

    def __init__(self, name: str, prefix: bytes, place: int, *, is_index: bool) -> None:
        self.name = name
        self.id = prefix, place
        no_entry = b"" if is_index else b"(?!!)"
        before = rb"%s%s(?:[^#]*#){%d}[{}]?" % (re.escape(prefix), no_entry, place)
        self._match = re.compile(rb"(%s)[\d-]{10}T[\d:.]{15}(Z?)" % before).match

    def zones_in(self, keys: Iterable[bytes]) -> set[bool]:
        """Return whether the times in these keys or bounds have a zone. Ignores those that lack this field."""
        return {*map(bool, map(itemgetter(2), filter(None, map(self._match, keys))))}

    def range_around(self, keys: Iterable[bytes]) -> tuple[bytes, bytes]:
        """Return the range of all times that sort with the first one in `keys`. Requires that there is one."""
        before = next(filter(None, map(self._match, keys)))[1]
        return before + b"0", before + b":"


def time_fields_of(
    names: Sequence[str], fields: Sequence[KeyField], prefix: bytes, *, is_index: bool
) -> list[TimeField]:
    return [
        TimeField(names[place], prefix, place, is_index=is_index)
        for place, field in enumerate(fields)
        if field.kind == "datetime"
    ]
