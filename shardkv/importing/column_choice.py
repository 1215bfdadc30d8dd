"""`ColumnChoice`: the columns that --columns and --ignore leave. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

from shardkv.importing.rows import Columns, folded, listed, look_up


class ColumnChoice:
    """Names match as in a key, but only at the top level. Its methods raise ValueError for an ambiguous one.

    `given`: names that need no column, since a folder above the input has their values.
    """

    def __init__(self, columns: Sequence[str], ignore: Sequence[str], given: Iterable[str] = ()) -> None:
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
        self._found = {name for name in spelled if spelled[name] is not None}.union(self._found or ())
        wanted: Iterable[str] = map(spelled.__getitem__, self._columns) if self._columns else names
        kept = set(wanted).difference(map(spelled.get, self._ignore))
        return [name for name in names if name in kept]

    def apply(self, record: Columns) -> Columns:
        return {name: record[name] for name in self.kept(tuple(record))}

    def missing(self, option: str = "--columns") -> list[str]:
        """Return the names of an option that no row has had."""
        if self._found is None:
            return []
        names = self._columns if option == "--columns" else self._ignore
        return [name for name in names if name not in self._found and folded(name) not in self._given]

    def warnings(self, options: Iterable[str] = ("--columns", "--ignore")) -> list[str]:
        return [
            f"Warning: no row has the column {listed(missing)} of {option}. Check the spelling."
            for option in options
            if (missing := self.missing(option))
        ]
