"""Converts the text of a cell or an argument to a value of a field, and checks values of JSON. Pure.

A *kind* is what the stored definition knows of a field's type (`RecordField.kind`).
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import cached_property
from itertools import compress, count
from typing import Any, cast
from uuid import UUID

import msgspec

_FORMS = {
    "text": "a text",
    "integer": "an integer such as -1234",
    "number": "a number such as -1234.5",
    "decimal": "a number such as -1234.50",
    "bool": "true or false",
    "date": "a date such as 2027-01-31",
    "datetime": "a time such as 2027-01-31T09:00:00Z",
    "uuid": "a UUID",
    "json": "valid JSON",
}
KINDS = tuple(_FORMS)

_TYPES: dict[str, Any] = {
    "text": str,
    "integer": int,
    "number": float,
    "decimal": Decimal,
    "bool": bool,
    "date": date,
    "datetime": datetime,
    "uuid": UUID,
    "json": msgspec.Raw,
}
_DECODERS = {kind: msgspec.json.Decoder(wanted) for kind, wanted in _TYPES.items()}
_decode_strings = msgspec.json.Decoder(str | None).decode_lines
_encode_lines = msgspec.json.Encoder().encode_lines
_BOOLS = dict.fromkeys(("true", "t", "yes", "1"), True) | dict.fromkeys(("false", "f", "no", "0"), False)
_INTEGER = re.compile(r"([+-]?\d+)(?:\.0)?", re.ASCII)
"""pandas writes 7.0 in a column with gaps. More zeros could be thousands."""
_NUMBER = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?", re.ASCII)
_AS_IN_JSON = {
    "integer": re.compile(r"(?:(?:0|-?[1-9]\d{0,17}),)*+", re.ASCII),
    "number": re.compile(r"(?:-?(?:0(?!\.0{6})|[1-9]\d{0,17})(?:\.\d{1,30})?,)*+", re.ASCII),
}
"""Texts that `json_of` returns unchanged, each before a comma."""
_POSTGRES_TIME = re.compile(r"(?P<time>.*\d:\d\d:\d\d(?:\.\d+)?[+-]\d\d)(?P<seconds>:\d\d:\d\d)?", re.ASCII)
"""The offsets that PostgreSQL writes and RFC 3339 lacks: only hours, or with the seconds of a historical zone."""
_BELOW_MICROSECONDS = re.compile(r"\d\.\d{6}0*[1-9]", re.ASCII)
_MIDNIGHT = re.compile(r"[T ]00:00:00(?:\.0+)?$")
"""pandas has no dates, and writes them with this time. With a zone, the day would depend on the reader's."""
_SIGNS = r"=+\-@\uff1d\uff0b\uff0d\uff20"
_FORMULA = re.compile(rf"\s*[{_SIGNS}]|[\t\r]")
"""What a spreadsheet may compute, if a cell starts with it. In East Asia, that includes the full-width signs."""
TEXT_MARK = "'"
INNER_MARK = "'_"
"""Follows a delimiter or a line break inside a cell. A lone apostrophe there is too common to be removed again."""
_INNER_FORMULA = rf"""(?:"|[^\S\t\r\n])*+[{_SIGNS}\t]"""
_AFTER_INNER_MARK = f"(?:{INNER_MARK})*+{_INNER_FORMULA}"
_INNER_MARKED = re.compile(rf"(?<=[,;|\t\r\n]){INNER_MARK}(?={_AFTER_INNER_MARK})")
_NEEDS_INNER_MARK = {
    ",": re.compile(rf"[,;|\t\r\n](?={_AFTER_INNER_MARK})(?:(?<!,)|(?={INNER_MARK}))"),
    "\t": re.compile(rf"[,;|\t\r\n](?={_AFTER_INNER_MARK})"),
}
"""By the delimiter of the file. A program that splits CSV at its commas respects its quotes.

Each starts with a set of characters, which `re` finds far faster than one of two alternatives."""
_STARTS_TEXT = re.compile(f"{TEXT_MARK}|{_FORMULA.pattern}")
_STARTS_OTHER = re.compile(rf"(?!(?a:{_NUMBER.pattern})\Z)(?:{_STARTS_TEXT.pattern})")
"""_STARTS_TEXT and this match the cells that may need a mark in front: those of texts, and those of other values."""
_MAY_START_FORMULA = re.compile(rf"\0[{TEXT_MARK}\s{_SIGNS}]")
"""Searches cells that each follow a zero byte."""
_SWAP_MARKS = str.maketrans(",.", ".,")


def value_of(text: str, kind: str, *, decimal_comma: bool = False) -> Any:
    """Return the value that a text stands for. Raises ValueError with the form that is expected."""
    if kind == "text":
        return text
    text = text.strip()
    try:
        if kind in ("integer", "number", "decimal"):
            return _number_of(text.translate(_SWAP_MARKS) if decimal_comma else text, kind)
        if kind == "bool":
            return _BOOLS[text.lower()]
        if kind == "json":
            return _DECODERS[kind].decode(text)
        if kind == "datetime" and (found := _POSTGRES_TIME.fullmatch(text)):
            if found["seconds"]:  # the JSON of a time cannot hold them
                return datetime.fromisoformat(text).astimezone(UTC)
            text += ":00"
        return msgspec.convert(_MIDNIGHT.sub("", text) if kind == "date" else text, _TYPES[kind])
    except ValueError, KeyError, OverflowError, RecursionError, msgspec.DecodeError:
        form = _FORMS[kind]
        raise ValueError(form.replace(".", ",") if decimal_comma and "number" in form else form) from None


def _number_of(text: str, kind: str) -> int | Decimal:
    found = (_INTEGER if kind == "integer" else _NUMBER).fullmatch(text)
    if found is None:
        raise ValueError(text)
    return int(found[1]) if kind == "integer" else Decimal(text)


def json_of(text: str, kind: str, *, decimal_comma: bool = False) -> msgspec.Raw:
    """Return the JSON that a record has for a text. Raises ValueError with the form that is expected."""
    value = value_of(text, kind, decimal_comma=decimal_comma)
    data = msgspec.Raw(str(value).encode() if kind == "number" else msgspec.json.encode(value))
    check_json(data, kind)  # a number may be too large
    return data


def plain_column(cells: list[Any], kind: str) -> list[Any] | None:
    """Return the fields for a column of JSON or of texts that are not empty. None: one may need more than C does."""
    with suppress(msgspec.DecodeError):
        if isinstance(cells[0], msgspec.Raw):
            is_plain = kind != "json" and list(map(_DECODERS[kind].decode, cells))
            return cells if is_plain and not (kind == "datetime" and loses_digits(b",".join(cells).decode())) else None
        if kind == "text":
            return cells
        joined = ",".join([*cells, ""])
        if kind in ("date", "datetime", "uuid") and not loses_digits(joined):
            return msgspec.convert(cells, list[_TYPES[kind]])  # type: ignore[valid-type]
        pattern = _AS_IN_JSON.get("number" if kind == "decimal" else kind)
        if pattern and pattern.fullmatch(joined) and joined.count(",") == len(cells):
            return cells if kind == "decimal" else list(map(msgspec.Raw, cells))
    return None


def checked_json(data: msgspec.Raw, kind: str) -> msgspec.Raw:
    """Return the JSON that a record has for a value of JSON. Raises ValueError with the form that is expected."""
    if kind == "date" and (text := bytes(data)).startswith(b'"') and b":" in text:
        return json_of(msgspec.json.decode(text), kind)
    check_json(data, kind)
    return data


def check_json(data: msgspec.Raw, kind: str) -> None:
    """Raise ValueError with the form that is expected, unless a value of JSON has this kind."""
    try:
        _DECODERS[kind].decode(data)
    except msgspec.DecodeError:
        raise ValueError(_FORMS[kind]) from None


def loses_digits(text: str) -> bool:
    """Return whether the text of a time or a duration is more precise than the microseconds of a datetime."""
    return _BELOW_MICROSECONDS.search(text) is not None


class CellColumn:
    """The cells of one field in many records. `values`: its JSON in each, on one line. `kind` may be unknown."""

    def __init__(self, values: list[msgspec.Raw], kind: str) -> None:
        self._kind = kind
        self._lines = lines = _encode_lines(values)
        self.has_strings = kind != "json" and b'"' in lines and (lines.startswith(b'"') or b'\n"' in lines)
        """Whether a cell is the content of a string."""
        self.has_others = False
        """Whether a cell is JSON. That of null is empty."""
        if self.has_strings:
            with suppress(msgspec.DecodeError):
                strings = _decode_strings(lines)
                self.cells = cast(list[str], strings) if all(strings) else [each or "" for each in strings]
                return
        self.cells = lines.replace(b"null\n", b"\n")[:-1].decode().split("\n")
        self.has_others = any(self.cells)
        if self.has_strings:
            self.cells = [_DECODERS["text"].decode(cell) if cell.startswith('"') else cell for cell in self.cells]

    @cached_property
    def texts(self) -> list[str]:
        """The JSON of each."""
        return self._lines[:-1].decode().split("\n")

    def empty_strings(self) -> list[int]:
        """Return the rows that have one."""
        may_have = not all(self.cells) if self.has_strings else self._kind == "json"
        if not (may_have and b'""\n' in self._lines):
            return []
        return [at for at, text in enumerate(self.texts) if text == '""']

    def marked(self, delimiter: str) -> list[str]:
        """Return `marked` of each cell."""
        cells, may_be_text = self.cells, self.has_strings and self._kind != "decimal"
        joined = "\0".join(["", *cells])
        rows: set[int] = set()
        if _MAY_START_FORMULA.search(joined):
            rows.update(compress(count(), map((_STARTS_TEXT if may_be_text else _STARTS_OTHER).match, cells)))
        if any(map(joined.__contains__, (*";|\t\r\n", INNER_MARK if delimiter == "," else ","))):
            rows.update(compress(count(), map(_NEEDS_INNER_MARK[delimiter].search, cells)))
        cells = cells.copy() if rows else cells
        for at in rows:
            cells[at] = marked(cells[at], delimiter, is_text=may_be_text and self.texts[at].startswith('"'))
        return cells


def is_formula(cell: str, *, is_text: bool) -> bool:
    """Return whether a spreadsheet may compute a cell. A negative number is no formula, unless it stands for a text."""
    return _FORMULA.match(cell) is not None and (is_text or not _NUMBER.fullmatch(cell))


def looks_marked(cell: str) -> bool:
    """Return whether a cell has a mark. Any other apostrophe is text, as in 'tis."""
    return TEXT_MARK in cell and (_starts_marked(cell) or _INNER_MARKED.search(cell) is not None)


def _starts_marked(cell: str) -> bool:
    return cell.startswith(TEXT_MARK) and (cell.startswith(TEXT_MARK, 1) or _FORMULA.match(cell, 1) is not None)


def marked(cell: str, delimiter: str, *, is_text: bool) -> str:
    """Return a cell that a spreadsheet keeps as text, even if it splits the file at another delimiter than its own.

    What already looks like a mark gets one too, for `unmarked`.
    """
    cell = _NEEDS_INNER_MARK[delimiter].sub(r"\g<0>" + INNER_MARK, cell)
    return TEXT_MARK + cell if is_formula(cell, is_text=is_text) or _starts_marked(cell) else cell


def unmarked(cell: str) -> str:
    """Undo `marked`."""
    cell = cell[1:] if _starts_marked(cell) else cell
    return _INNER_MARKED.sub("", cell) if INNER_MARK in cell else cell
