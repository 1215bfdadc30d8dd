"""`ColumnChoice`: the columns that --columns and --ignore leave. Pure."""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache

from shardkv.importing.rows import Columns, folded, listed, look_up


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
        self._found: set[str] | None = None
        """None until it has seen a row."""
        self.kept = lru_cache(256)(self._kept)

    def __bool__(self) -> bool:
        return bool(self._columns or self._ignore)

    def _kept(self, names: tuple[str, ...]) -> list[str]:
        own = {name: name for name in names}
        spelled = {name: look_up(own, name) for name in (*self._columns, *self._ignore)}
        by_field = self.by_field(names)
        self._found = {name for name in spelled if spelled[name] is not None}.union(by_field, self._found or ())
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

    def missing(self, option: str = "--columns") -> list[str]:
        """Return the names of an option that no row has had."""
        if self._found is None:
            return []
        names = self._columns if option == "--columns" else self._ignore
        return [name for name in names if name.strip() and name not in self._found and folded(name) not in self._given]

    def warnings(self, options: Iterable[str] = ("--columns", "--ignore")) -> list[str]:
        return [
            f"Warning: no row has the column {listed(missing)} of {option}. Check the spelling."
            for option in options
            if (missing := self.missing(option))
        ]

    def matched(self, columns: Sequence[str]) -> set[str]:
        """Return the names of both options that stand for one of these columns."""
        present = self._given.union(map(folded, columns))
        named = {name for name in (*self._columns, *self._ignore) if folded(name) in present}
        return named.union(self.by_field(columns))
