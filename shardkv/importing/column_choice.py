"""`ColumnChoice`: the columns that --columns and --ignore leave. Pure."""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache

from shardkv.importing.rows import Columns, folded, look_up


class ColumnChoice:
    """Names match as in a key, but only at the top level. Its methods raise ValueError for an ambiguous one.

    `given`: names that need no column, since a folder above the input has their values.
    `field_of`: returns a table's field for a name. A name of --columns that no column has then matches by its field.
    """

    def __init__(
        self,
        columns: Sequence[str],
        ignore: Sequence[str],
        given: Iterable[str] = (),
        field_of: Callable[[str], str | None] = lambda name: None,
    ) -> None:
        self._field_of = field_of
        self._given = {*map(folded, given)}
        self._columns = columns
        self._ignore = ignore
        self.kept = lru_cache(256)(self._kept)

    def __bool__(self) -> bool:
        return bool(self._columns or self._ignore)

    def _kept(self, names: tuple[str, ...]) -> list[str]:
        own = {name: name for name in names}
        spelled = {name: look_up(own, name) for name in (*self._columns, *self._ignore)}
        by_field = self.by_field(names)
        wanted: Iterable[str] = map(spelled.__getitem__, self._columns) if self._columns else names
        kept = set(wanted).union(*by_field.values()).difference(map(spelled.get, self._ignore))
        return [name for name in names if name in kept]

    def by_field(self, columns: Sequence[str]) -> dict[str, list[str]]:
        """Return the columns that fill the same field, for each name of --columns that is not itself a column."""
        present = {*map(folded, columns)}
        filled = {self._field_of(name) for name in self._columns if folded(name) in present}
        return {
            name: same
            for name in self._columns
            if (field := self._field_of(name)) and field not in filled
            if (same := [column for column in columns if self._field_of(column) == field])
        }

    def apply(self, record: Columns) -> Columns:
        return {name: record[name] for name in self.kept(tuple(record))}

    def matched(self, columns: Sequence[str]) -> set[str]:
        """Return the names of both options that stand for one of these columns."""
        present = self._given.union(map(folded, columns))
        named = {name for name in (*self._columns, *self._ignore) if folded(name) in present}
        return named.union(self.by_field(columns))
