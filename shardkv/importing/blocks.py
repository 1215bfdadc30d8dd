"""`RecordBlock`: consecutive records that were parsed together, and how to build their rows column by column.

A block makes a few calls into C for all its records. It has no rules of its own: at anything unusual, from an error to
an empty line, it raises ValueError, and the reader then takes the same records one at a time.

Invariant: the rows of a block are exactly those that rows.py builds from each record.
"""

import base64
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import accumulate, repeat
from typing import Any, NamedTuple

import msgspec

from shardkv.importing.column_choice import ColumnChoice
from shardkv.importing.json_objects import encode_objects
from shardkv.importing.rows import (
    EXPIRY_DIGITS_MAX,
    NUMBER_CHARACTERS_MAX,
    ROW_NUMBER,
    STORED_NAMES,
    Columns,
    FolderColumns,
    KeyTemplate,
    expiry_of,
    field_of,
    folded,
    format_column,
    look_up,
    with_columns,
)

BLOCK_BYTES = 256 * 1024
"""Maximum text of a block. No record of this size can exceed the limits on columns and values."""

decode_columns = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class RecordBlock(ABC):
    """Records that follow the position of `Lines`, and have not been taken from it."""

    def __init__(self, lines: Sequence[int], ends: Sequence[int]) -> None:
        self.lines = lines
        """The line that messages name for each."""
        self.ends = ends
        """The number of bytes up to the end of each."""
        self.first_row = 1
        """The number of the first record in its file, if the key needs that."""

    def __len__(self) -> int:
        return len(self.lines)

    @cached_property
    @abstractmethod
    def names(self) -> set[str]:
        """The names of all columns."""

    @cached_property
    @abstractmethod
    def exact(self) -> list[Columns]:
        """The records as rows.py takes them."""

    @abstractmethod
    def column(self, name: str | None) -> list[Any]:
        """Return this field of each record as Python objects, which lose the notation of numbers; or None."""

    @abstractmethod
    def exact_columns(self) -> dict[str, list[Any]]:
        """Return `exact` in columns, with None for a missing field. Raises ValueError unless they have one order."""

    @abstractmethod
    def add_columns(self, added: FolderColumns) -> None:
        """Give each record those of these columns that it lacks. Requires: no property was read yet."""

    @abstractmethod
    def values(self, choice: ColumnChoice) -> list[bytes]:
        """Return each record as compact JSON."""


class JsonBlock(RecordBlock):
    """`texts`: the JSON of each record."""

    def __init__(self, records: list[Columns], texts: list[bytes], lines: Sequence[int], ends: Sequence[int]) -> None:
        super().__init__(lines, ends)
        self._records = records
        self._texts = texts

    @cached_property
    def names(self) -> set[str]:
        return set[str]().union(*self._records)

    @cached_property
    def exact(self) -> list[Columns]:
        return list(map(decode_columns, self._texts))

    def column(self, name: str | None) -> list[Any]:
        return [record.get(name) for record in self._records]  # type: ignore[arg-type]  # None is never found

    def exact_columns(self) -> dict[str, list[Any]]:
        layouts = set(map(tuple, self._records))
        names = max(layouts, key=len)
        if any(own != tuple(filter(set(own).__contains__, names)) for own in layouts):
            raise ValueError("no record has all columns in their order")
        return {name: list(map(dict.get, self.exact, repeat(name), strict=False)) for name in names}

    def add_columns(self, added: FolderColumns) -> None:
        self._texts = list(map(with_columns, self._texts, self._records, repeat(added)))
        for name, value in added.items():
            for record in self._records:
                record.setdefault(name, value)

    def values(self, choice: ColumnChoice) -> list[bytes]:
        texts = map(msgspec.json.encode, map(choice.apply, self.exact)) if choice else self._texts
        return [msgspec.json.format(text, indent=-1) for text in texts]


class CellBlock(RecordBlock):
    """Rows of CSV or TSV. `rows`: a cell for each of the `names`. `unnamed`: those that a row lacks if it is empty."""

    def __init__(
        self, names: list[str], rows: list[list[str]], lines: Sequence[int], ends: Sequence[int], unnamed: list[str]
    ) -> None:
        super().__init__(lines, ends)
        self._columns: dict[str, list[Any]] = dict(zip(names, map(list, zip(*rows, strict=True)), strict=False))
        for name in unnamed if rows else ():
            if not any(self._columns[name]):
                del self._columns[name]
            elif not all(self._columns[name]):
                raise ValueError("only some rows have a column")

    @cached_property
    def names(self) -> set[str]:
        return set(self._columns)

    @cached_property
    def exact(self) -> list[Columns]:
        return list(map(dict, map(zip, repeat(self._columns), zip(*self._columns.values(), strict=True))))

    def column(self, name: str | None) -> list[Any]:
        return self._columns[name] if name in self._columns else [None] * len(self)

    def exact_columns(self) -> dict[str, list[Any]]:
        return self._columns

    def add_columns(self, added: FolderColumns) -> None:
        self._columns |= {name: [value] * len(self) for name, value in added.items() if name not in self._columns}

    def values(self, choice: ColumnChoice) -> list[bytes]:
        return encode_objects(choice.apply(self._columns) if choice else self._columns, len(self))


def line_places(texts: list[bytes], first_line: int) -> tuple[range, list[int]]:
    """Return `lines` and `ends` for records of one line each. `texts`: the lines without their newlines."""
    return range(first_line, first_line + len(texts)), list(accumulate([len(text) + 1 for text in texts]))


class RowColumns(NamedTuple):
    """Rows in columns. `expiries`: as in `ImportRow`."""

    keys: list[bytes]
    values: list[bytes]
    expiries: list[int]


def stored_rows(choice: ColumnChoice, block: RecordBlock) -> RowColumns:
    """Do what `stored_row` does, for all records."""
    if choice:
        raise ValueError("only some columns count")
    spelled = {folded(name): name for name in block.names}
    if len(spelled) < len(block.names) or not spelled.keys() <= STORED_NAMES:
        raise ValueError("other columns")
    return RowColumns(_fields(block, "key", spelled), _fields(block, "value", spelled), _expiries(block, spelled))


def _fields(block: RecordBlock, name: str, spelled: dict[str, str]) -> list[bytes]:
    """Return the keys or the values. `spelled`: the name of each column in the file."""
    coded_name = f"{name}_b64"
    if coded_name not in spelled and _all_are(str, texts := block.column(spelled.get(name))):
        return list(map(str.encode, texts))
    if name not in spelled and _all_are(str, texts := block.column(spelled.get(coded_name))):
        return [base64.b64decode(text, validate=True) for text in texts]
    if not block.names <= STORED_NAMES:
        raise ValueError("other spellings")
    return [field_of(columns, name) for columns in block.exact]


def _expiries(block: RecordBlock, spelled: dict[str, str]) -> list[int]:
    name = spelled.get("expires_at_ms")
    if name is None:
        return [0] * len(block)
    fields = block.column(name)
    given = [field for field in fields if field is not None]
    if _all_are(int, given) and min(given) > 0 and max(given) < 10**EXPIRY_DIGITS_MAX:
        return [field or 0 for field in fields]
    return [expiry_of(columns.get(name)) for columns in block.exact]


def templated_rows(template: KeyTemplate, choice: ColumnChoice, block: RecordBlock) -> RowColumns:
    """Do what `KeyTemplate.row` does, for all records."""
    count = len(block)
    parts: list[Iterable[str]] = []
    for literal, name, spec in template.parts:
        parts.append(repeat(literal, count))
        if name is not None:
            texts = list(_formatted(block, name, spec))
            if (padded := template.padded.get((name, spec))) and padded.problem(texts):
                raise ValueError("a number needs a warning")
            parts.append(texts)
    keys = list(map(str.encode, map("".join, zip(*parts, strict=True))))
    return RowColumns(keys, block.values(choice), [0] * count)


def _formatted(block: RecordBlock, name: str, spec: str) -> Iterable[str]:
    """Return the text that a column adds to each key."""
    if name == ROW_NUMBER:
        numbers = range(block.first_row, block.first_row + len(block))
        if not spec or spec[-1] in "dxXob":
            return map(format, numbers, repeat(spec))
        return [format_column(name, {name: str(number)}, spec) for number in numbers]
    spelled = look_up({each: each for each in block.names}, name)
    top, *below = name.split(".") if spelled is None else [spelled]
    fields = block.column(top)
    for step in below:
        fields = [field.get(step) if type(field) is dict else None for field in fields]
    wants_text = not spec or spec[-1] == "s"
    convert: Callable[[Any], object] = str if wants_text else int
    # `all` also leaves out the number 0, which may have been written as -0.
    if all(fields) and (wants_text or spec[-1] not in "eEfF"):
        if _all_are(str, fields):
            is_plain = wants_text or _are_digits(fields)
        else:
            is_plain = _all_are(int, fields) and max(map(abs, fields)).bit_length() <= NUMBER_CHARACTERS_MAX
        if is_plain:
            return map(format, map(convert, fields), repeat(spec))
    return [format_column(name, columns, spec) for columns in block.exact]


def _are_digits(texts: list[str]) -> bool:
    joined = "".join(texts)
    return joined.isascii() and joined.isdigit() and max(map(len, texts)) <= NUMBER_CHARACTERS_MAX


def _all_are(kind: type, fields: list[Any]) -> bool:
    return set(map(type, fields)) == {kind}
