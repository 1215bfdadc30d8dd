"""`ColumnWarnings`: notices columns that have no value in any row, and floats that have lost digits."""

import inspect
import warnings
from collections.abc import Iterable, Iterator
from decimal import Decimal

import pyarrow as pa
import pyarrow.compute as pc

from shardkv.importing.blocks import decode_columns

CHECKED_ROWS = 4
"""Rows checked in each page, and again among its largest numbers. Comparing all would double the cost of a read."""


class LossWarning(UserWarning):
    """Columns lack something that the rows have. `shardkv export` fails instead."""


def warn(text: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning at the line of the caller's program."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        level += 1
        frame = frame.f_back
    warnings.warn(text, category, stacklevel=level)


def warn_of_columns(empty: Iterable[str], rounded: Iterable[str] = (), rows: str = "row") -> None:
    for name in sorted(empty):
        warn(
            f'No {rows} has a value for the column {name!r}. Check its name; the schema "infer" shows the fields.',
            LossWarning,
        )
    for name in sorted(rounded):
        warn(
            f"Numbers in the column {name!r} have lost digits as floats. Read it as an integer or a decimal.",
            LossWarning,
        )


class ColumnWarnings:
    def __init__(self, fields: list[pa.Field]) -> None:
        self._floats = [field.name for field in fields if field.type == pa.float64()]
        self._unfilled = [field.name for field in fields]
        self._filled: set[str] = set()
        self.empty: set[str] = set()
        """The columns without a value, including the fields of structs, with dots. Without any row, none is listed."""
        self.rounded: set[str] = set()

    def check(self, batch: pa.RecordBatch, values: list[bytes], present: set[str]) -> None:
        """`present`: the columns that some row has, if only as null."""
        for name in self._unfilled[:] if values else ():
            leaves = dict(_leaves(name, batch[name]))
            self._filled |= {path for path, leaf in leaves.items() if leaf.null_count < len(leaf) or path in present}
            self.empty = self.empty.union(leaves) - self._filled
            if self.empty.isdisjoint(leaves):
                self._unfilled.remove(name)
        first = [*map(decode_columns, values[:CHECKED_ROWS])] if self._floats else []
        for name in set(self._floats) - self.rounded:
            rows = first
            if any(abs(end or 0) >= 2**53 for end in pc.min_max(batch[name]).as_py().values()):
                large = pc.indices_nonzero(pc.greater_equal(pc.abs(batch[name]), float(2**53)))[:CHECKED_ROWS]
                rows = first + [decode_columns(values[at]) for at in large.to_pylist()]
            if any(_loses_digits(bytes(row.get(name, b"")).decode().strip('"')) for row in rows):
                self.rounded.add(name)


def _leaves(path: str, column: pa.Array) -> Iterator[tuple[str, pa.Array]]:
    if not pa.types.is_struct(column.type):
        yield path, column
        return
    for field, child in zip(column.type, column.flatten(), strict=True):
        yield from _leaves(f"{path}.{field.name}", child)


def _loses_digits(text: str) -> bool:
    try:
        exact = Decimal(text)
        digits = len(exact.as_tuple().digits)
        return digits > 15 and exact not in (Decimal(repr(float(text))), Decimal(f"{float(text):.{digits - 1}e}"))
    except ValueError, ArithmeticError:  # null, or a text that stands for it
        return False
