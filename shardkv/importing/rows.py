"""Builds the key and value of a row from the columns of a record. Pure.

Invariants: a record that cannot be stored exactly raises ValueError with the reason. Numbers keep their notation. Case
and surrounding spaces are ignored only in looking up a column.

Without a key template, a row has `key` and `value` (or `key_b64` and `value_b64`), and optionally `expires_at_ms`, as
written by `shardkv export`. With a template, the key is built from the columns, and the value is the row as JSON.
"""

import base64
import binascii
import json
import re
import string
import unicodedata
from collections.abc import Iterable
from decimal import Decimal
from itertools import islice, repeat
from typing import Any, NamedTuple

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.limits import DEFAULT_LIMITS, Limits

COLUMNS_MAX = 500_000
EXPIRY_DIGITS_MAX = 18
NUMBER_CHARACTERS_MAX = 1000
STORED_NAMES = {"key", "key_b64", "value", "value_b64", "expires_at_ms"}
ROW_NUMBER = "row!n"
"""In a key template: the number of the row in its file, from 1. Headers and skipped lines do not count.

A template cannot name a column with "!" in it, so this hides none.
"""
_NUMBER_STARTS = set("-0123456789")
_OBJECTS_START = re.compile(rb"(\[\s*)?\{")

Columns = dict[str, Any]
"""Fields by name: str for CSV and TSV, msgspec.Raw (the original JSON text) for JSONL."""
FolderColumns = dict[str, str | None]
"""The columns in the path of a file, such as day=2026-03-01/."""
_PADDED = re.compile(r"(?:.?[<>=^])?[-+ ]?z?#?0*[1-9]\d*[,_]?(?:\.\d+)?[dxXobeEfF]", re.DOTALL)


def is_padded(spec: str) -> bool:
    """Return whether a format gives a number a minimum width."""
    return _PADDED.fullmatch(spec) is not None


class PaddedColumn:
    """Notices numbers of one column that `spec` pads, but that still do not sort by their values.

    A number without padding, as in `user:{id}`, is usually only a name. It gets no warning.
    """

    def __init__(self, spec: str) -> None:
        kind = Decimal if spec[-1] in "eEfF" else int
        samples = [format(kind(number), spec) for number in (0, 2, 9, 10, 16, 100)]
        self._width = len(samples[0])
        self._is_dash_a_sign = "-" not in samples[0]
        fitting = [text for text in samples if len(text) == self._width]
        self._can_sort = fitting == sorted(fitting)
        self._point: int | None = None
        """The position of the decimal point in the first number; -1: it has none."""

    def problem(self, texts: list[str]) -> str | None:
        """Return why one of these formatted numbers may sort out of place, and what to do."""
        if not self._can_sort:
            return "its format does not keep the order. Pad it with zeros, as in :08d or :012.4f"
        if self._is_dash_a_sign and "-" in "".join(texts):
            return "negative numbers sort backward. Add a constant that makes the whole column positive"
        if max(map(len, texts)) > self._width:
            return f"it is wider than its padding of {self._width}. Use a larger width"
        if self._point is None:
            self._point = texts[0].find(".")
        if {*map(str.find, texts, repeat("."))} != {self._point}:
            return "its number of decimals differs from that of earlier rows. Give a precision, as in :012.4f"
        return None


class ImportRow(NamedTuple):
    """A row to store. `expires_at_ms`: milliseconds since 1970, or 0 for never."""

    key: bytes
    value: bytes
    expires_at_ms: int = 0


def check_sizes(key_bytes: int, value_bytes: int, limits: Limits = DEFAULT_LIMITS) -> None:
    """Raise ValueError for a key or value that the client would refuse."""
    if not key_bytes:
        raise ValueError("its key is empty")
    if key_bytes > limits.key_bytes_max:
        raise ValueError(f"its key has {key_bytes:,} bytes; the limit is {limits.key_bytes_max:,}")
    if value_bytes > limits.value_bytes_max:
        raise ValueError(f"its value has {value_bytes:,} bytes; the limit is {limits.value_bytes_max:,}")


def folded(name: str) -> str:
    """Return the form in which column names are compared."""
    return unicodedata.normalize("NFC", name.strip().casefold())


def look_up(columns: Columns, name: str) -> Any:
    """Return the field of the column with this name, else of the only one with a similar name, else None."""
    if name in columns:
        return columns[name]
    wanted = folded(name)
    similar = [column for column in columns if folded(column) == wanted]
    if len(similar) > 1:
        raise ValueError(f"{quoted(name)} could be any of its columns {listed(similar)}; spell the name exactly")
    return columns[similar[0]] if similar else None


def listed(names: Iterable[str]) -> str:
    """Format the first names for a message."""
    first = [quoted(name) for name in islice(names, 9)]
    return ", ".join(first[:8] + ["..."] * (len(first) > 8)) or "nothing"


def first_duplicate(names: Iterable[str]) -> str:
    """Return the first duplicate. There must be one."""
    seen = set[str]()
    return next(name for name in names if name in seen or seen.add(name))  # type: ignore[func-returns-value]


def quoted(text: str) -> str:
    return json.dumps(text[:60], ensure_ascii=False)


def stored_row(columns: Columns, text: str) -> ImportRow:
    """Build a row from the columns `key` and `value`. Raises ValueError with the reason."""
    if not columns.keys() <= STORED_NAMES:
        known = {folded(name): field for name, field in columns.items() if folded(name) in STORED_NAMES}
        if known.keys() & {"key", "key_b64"}:
            if len(known) < len(columns):
                other = min(columns.keys() - STORED_NAMES, key=lambda name: (folded(name) in known, name))
                raise ValueError(f"besides key and value, it has {quoted(other)}; use --key to store whole rows")
            columns = known
    return ImportRow(field_of(columns, "key"), field_of(columns, "value"), expiry_of(columns.get("expires_at_ms")))


def field_of(columns: Columns, name: str) -> bytes:
    """Return a key or value: strings as they are, other fields as JSON. Raises ValueError with the reason."""
    coded, field = columns.get(f"{name}_b64"), columns.get(name)
    if coded is not None and field is not None:
        raise ValueError(f'it has both "{name}" and "{name}_b64"')
    if coded is not None:
        try:
            return base64.b64decode(_scalar_text(coded) or "", validate=True)
        except (binascii.Error, ValueError) as error:
            raise ValueError(f'its "{name}_b64" is not base64 ({error})') from None
    json_text = _json_of(field)
    if field is None or json_text == "null":
        raise ValueError(f'it has no "{name}" but {listed(columns)}; use --key for other rows')
    text = _scalar_text(field)
    if text is None and name == "key":
        raise ValueError('its "key" is neither a string nor a number')
    return _encoded(msgspec.json.format(json_text, indent=-1) if text is None else text)


def expiry_of(field: Any) -> int:
    """Return the time in `expires_at_ms`, or 0 if there is none."""
    text = "" if field is None or _json_of(field) == "null" else _scalar_text(field)
    if text == "":
        return 0
    if text is None or len(text) > EXPIRY_DIGITS_MAX or not (text.isascii() and text.isdigit()):
        raise ValueError('its "expires_at_ms" is not a number of milliseconds since 1970')
    return int(text)


def _json_of(field: Any) -> str:
    """Return the JSON text of a field of a JSONL file, or an empty string for a field of another file."""
    return bytes(field).decode() if isinstance(field, msgspec.Raw) else ""


def _scalar_text(field: Any) -> str | None:
    """Return a string, or the original text of a number. None for other fields."""
    if isinstance(field, str):
        return field
    raw = _json_of(field)
    if raw.startswith('"'):
        return str(json.loads(raw))
    return raw if raw[:1] in _NUMBER_STARTS else None


def may_contain_rows(columns: Columns) -> bool:
    """Whether a JSON object has a list of objects, or only objects, as a whole document often does."""
    starts = [_OBJECTS_START.match(field) for field in columns.values() if not isinstance(field, str)]
    return any(start and start[1] for start in starts) or (bool(starts) and all(starts))


class KeyTemplate:
    """Builds rows with a key from `template`, and the whole row as JSON for their value. Raises InvalidArgument.

    `template`: a column name, or text with {column} in it.
    """

    def __init__(self, template: str) -> None:
        pattern = template if "{" in template else f"{{{template}}}"
        try:
            parts = list(string.Formatter().parse(pattern))
        except ValueError as error:
            raise InvalidArgument(f"Invalid key template {template!r}: {error}.", hint="Use {column}.") from None
        if not all(name for _, name, _, _ in parts if name is not None):
            raise InvalidArgument(f"The key template {template!r} contains no column.", hint="Use {column}.")
        self.parts: list[tuple[str, str | None, str]] = []
        """Literal text, the column that follows it, if any, and the format of that column."""
        for literal, name, spec, conversion in parts:
            is_row_number = f"{name}!{conversion}" == ROW_NUMBER
            if (conversion and not is_row_number) or (spec and not _is_supported(spec)):
                raise InvalidArgument(
                    f"The key {template!r} has a format that is not supported.",
                    hint="Write {column:05d} for integers, {column:010.2f} for others, {column:>8s} for text.",
                )
            self.parts.append((literal, ROW_NUMBER if is_row_number else name, spec or ""))
        self.names = [name for _, name, _ in self.parts if name and name != ROW_NUMBER]
        self.counts_rows = any(name == ROW_NUMBER for _, name, _ in self.parts)
        self.padded = {(name, spec): PaddedColumn(spec) for _, name, spec in self.parts if name and is_padded(spec)}
        """By name and format: the padded columns that have not had a warning yet."""

    def order_warnings(self, columns: Columns, line: int) -> list[str]:
        """Return the first warning of each column whose number may sort out of place. Requires: `row` accepts it."""
        warnings = []
        for name, spec in list(self.padded):
            warnings += self.order_warning(name, spec, format_column(name, columns, spec), f"Line {line}")
        return warnings

    def order_warning(self, name: str, spec: str, text: str, place: str) -> list[str]:
        """Return the warning, if any, that one formatted number of a column in `padded` sorts wrongly."""
        problem = self.padded[name, spec].problem([text])
        if not problem:
            return []
        del self.padded[name, spec]
        return [
            f"Warning: the keys may not sort by {quoted(name)}. {place} has {quoted(text)}, and {problem}. "
            "If the order matters, delete these keys and import the file again."
        ]

    def row(self, columns: Columns, text: str) -> ImportRow:
        """Build the row of a record. Raises ValueError with the reason."""
        key = "".join(
            literal + ("" if name is None else format_column(name, columns, spec)) for literal, name, spec in self.parts
        )
        return ImportRow(_encoded(key), msgspec.json.format(text.strip(), indent=-1).encode())


_INTEGER = re.compile("[+-]?[0-9]+", re.ASCII)
_NUMBER = re.compile(r"[+-]?[0-9]+(\.[0-9]*)?([eE][+-]?[0-9]{1,3})?", re.ASCII)


def _is_supported(spec: str) -> bool:
    """Whether a format is valid and names its type, since strings and numbers are padded differently."""
    sample: Any = {"s": "x", "d": 1, "x": 1, "X": 1, "o": 1, "b": 1}.get(spec[-1], Decimal(1))
    if spec[-1] not in "sdxXobeEfF" or re.search(r"\d{4}", spec) or re.fullmatch(r"0\d*s", spec):
        return False
    try:
        format(sample, spec)
    except ValueError:
        return False
    return True


def format_column(name: str, columns: Columns, spec: str) -> str:
    """Return the text that a column adds to the key. Raises ValueError with the reason."""
    field = look_up(columns, name)
    if field is None and "." in name:
        field = nested_field(columns, name.split("."))
    if field is None:
        raise ValueError(f"it has no column {quoted(name)}, which its key needs, only {listed(columns)}")
    text = _scalar_text(field)
    if not text:
        raise ValueError(f"it has no text or number in the column {quoted(name)}, which its key needs")
    if not spec or spec[-1] == "s":
        return format(text, spec)
    is_integer = spec[-1] not in "eEfF"
    if len(text) > NUMBER_CHARACTERS_MAX or (_INTEGER if is_integer else _NUMBER).fullmatch(text) is None:
        expected = "an integer" if is_integer else "a number"
        raise ValueError(f'its "{name}" is {quoted(text)}, which is not {expected} as required by :{spec}')
    return format(int(text) if is_integer else Decimal(text), spec)


def nested_field(columns: Columns, path: list[str]) -> Any:
    """Return a field of nested JSON objects, or None."""
    for name in path[:-1]:
        field = look_up(columns, name)
        if not _json_of(field).startswith("{"):
            return None
        columns = msgspec.json.decode(field, type=dict[str, msgspec.Raw])
    return look_up(columns, path[-1])


def with_columns(text: bytes, own: Columns, added: FolderColumns) -> bytes:
    """Extend the JSON text of a record by those of the `added` columns that it lacks."""
    missing = {name: value for name, value in added.items() if name not in own}
    return text.rstrip()[:-1] + b"," * bool(own) + msgspec.json.encode(missing)[1:] if missing else text


def _encoded(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise ValueError("it contains half of a surrogate pair, which is not valid text") from None
