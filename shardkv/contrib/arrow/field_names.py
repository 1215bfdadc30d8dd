"""`FieldNames`: finds the field of a column as --key does: `id` also as `ID`, and `device.id` inside `device`."""

from functools import lru_cache
from typing import NamedTuple

import msgspec

from shardkv.importing.blocks import decode_columns
from shardkv.importing.rows import Columns, folded, look_up, nested_field


class WholeSchema(NamedTuple):
    """What a dataset remembers of its schema, also after `select`."""

    names: frozenset[str] = frozenset()
    inferred: frozenset[str] = frozenset()
    """The columns whose types are those of a sample."""


class FieldNames:
    def __init__(self, columns: list[str], whole: WholeSchema) -> None:
        self._columns = columns
        self._exact = whole.names.union(columns)
        """A field that has a column of its own stands for no other."""
        self._inferred = whole.inferred
        """The inferred columns. They match only exactly, since a sample gives each spelling its own column."""
        named = [name for name in columns if name not in whole.inferred]
        self._wanted = {*map(folded, named)}
        self._parents = {folded(name.partition(".")[0]) for name in named if "." in name}
        self._spelling = lru_cache(4096)(self._spelling_in)
        self.present: set[str] = set()
        """The columns that a row was seen to have."""
        self.must_respell = False

    def learn(self, values: list[bytes]) -> list[str]:
        """Return the names in these values."""
        seen: Columns = {}
        for record in map(decode_columns, values):
            seen.update(record)
        self.present |= seen.keys() & self._columns
        has_similar = not self._wanted.isdisjoint(map(folded, seen.keys() - self._exact))
        self.must_respell |= has_similar or not self._parents.isdisjoint(map(folded, seen))
        return list(seen)

    def respelled(self, value: bytes) -> bytes:
        """Return a value whose fields have the names of the columns. Raises ValueError for an ambiguous one."""
        record = decode_columns(value)
        found = {}
        for column, name in self._spelling(tuple(record)):
            field = nested_field(record, column.split(".")) if name is None else record[name]
            if field is not None:
                found[column] = field
        self.present.update(found)
        return msgspec.json.encode(found)

    def _spelling_in(self, names: tuple[str, ...]) -> list[tuple[str, str | None]]:
        """Return the columns that such a row may have, each with its field. None: it may be nested."""
        free = {name: name for name in names if name not in self._exact}
        columns = [column for column in self._columns if column in names or column not in self._inferred]
        found = {column: column if column in names else look_up(free, column) for column in columns}
        return [(column, name) for column, name in found.items() if name is not None or "." in column]
