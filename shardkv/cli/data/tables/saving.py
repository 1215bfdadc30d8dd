"""Reads the records of an export, and writes them as JSON lines or CSV. importing/descriptions.py has the format.

Invariant: an *exact* file gives an import the same records. A pipe gets only the columns of their fields.
"""

import re
import tempfile
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, compress, repeat
from operator import itemgetter
from typing import IO

import msgspec

from shardkv.cli.terminal import escaped_bytes
from shardkv.errors import InvalidRecord
from shardkv.importing.blocks import decode_columns
from shardkv.importing.cells import TEXT_MARK, CellColumn, marked
from shardkv.importing.descriptions import EXACT_FIELDS, EXPIRY, OWN_COLUMNS, RecordPage
from shardkv.importing.lines import BOM
from shardkv.tables.definition import id_pattern
from shardkv.tables.history import KnownField, TypeHistory
from shardkv.tables.table import schema_of
from shardkv.tables.untyped import UntypedTable

STRING_KINDS = ("text", "decimal", "date", "datetime", "uuid")
_NULL = msgspec.Raw(b"null")

type ExpiringRows = tuple[list[bytes], list[bytes], list[int]]
"""Keys, values, and expiries as in `RecordPage`."""


def one_line(record: bytes) -> bytes:
    """A plain write may have stored a record with line breaks."""
    return msgspec.json.format(record, indent=-1) if b"\n" in record or b"\r" in record else record


def record_pages(
    pages: Iterable[ExpiringRows], table: UntypedTable, on_invalid: Callable[[InvalidRecord], object]
) -> Iterator[RecordPage]:
    """Parse the records among the rows, each once. No page is empty."""
    schema = schema_of(table)
    is_record = re.compile(re.escape(schema.keys.prefix) + id_pattern(table.definition).pattern).fullmatch
    for keys, values, expiries in pages:
        with suppress(ValueError, KeyError, RecursionError):
            text = b" ".join(values).decode()
            if "\n" not in text and "\r" not in text and all(map(is_record, keys)):
                fields = [*map(decode_columns, values)]
                deque(map(itemgetter(*schema.key_names), fields), 0)
                yield RecordPage(values, fields, expiries)
                continue
        page = RecordPage([], [], [])
        for key, value, expiry in compress(zip(keys, values, expiries, strict=True), map(is_record, keys)):
            try:
                record = one_line(table.with_key_fields(key, value))
            except InvalidRecord as error:
                on_invalid(error)
                continue
            page.records.append(record)
            page.fields.append(decode_columns(record))
            page.expiries.append(expiry)
        if page.records:
            yield page


def write_lines(pages: Iterable[RecordPage], out: IO[bytes], *, exact: bool) -> None:
    for page in pages:
        lines = b"\n".join(page.records) + b"\n"
        if exact and (any(page.expiries) or any(f'"{name}"'.encode() in lines for name in OWN_COLUMNS)):
            lines = b"\n".join(map(_with_own_columns, *page, strict=True)) + b"\n"
        out.write(escaped_bytes(lines, json=True) if out.isatty() else lines)


def _with_own_columns(record: bytes, fields: dict[str, msgspec.Raw], expiry: int) -> bytes:
    if EXPIRY in fields or EXACT_FIELDS in fields:
        namesakes = {name: fields.pop(name) for name in OWN_COLUMNS if name in fields}
        record = msgspec.json.encode({**fields, EXACT_FIELDS: namesakes})
    return b'%b,"%b":%d}' % (record.rstrip()[:-1], EXPIRY.encode(), expiry) if expiry else record


class _SpooledPage(msgspec.Struct):
    lines: list[bytes]
    """The cells of the columns that are known so far, as they are written."""
    width: int
    """The number of these columns. Later ones follow them."""
    names: list[str]
    """The columns that its records have."""
    expiries: list[bytes]
    exact: dict[int, dict[str, bytes]]
    """By row: the JSON for the column EXACT_FIELDS, as far as this page shows it."""


class CsvWriter:
    """Writes a column for each field that any record has. Only the last record shows which these are.

    `spreadsheet`: mark what a spreadsheet would run.
    """

    def __init__(self, history: TypeHistory, delimiter: str, *, spreadsheet: bool, exact: bool) -> None:
        self._history = history
        self._delimiter = delimiter
        self._spreadsheet = spreadsheet
        self._is_exact = exact
        self._names: dict[str, None] = {}
        self._is_text: dict[str, bool] = {}
        """By column, once it has had a value."""
        self._sizes = Counter[int]()
        """The records by their number of columns; -1 if their cells are ambiguous in another way."""

    @property
    def texts(self) -> tuple[str, ...]:
        """The columns whose cells are strings."""
        return tuple(compress(self._is_text, self._is_text.values()))

    @property
    def ambiguous(self) -> int:
        """The number of records that their cells alone do not give back."""
        return self._sizes.total() - self._sizes[len(self._names)]

    def write(self, pages: Iterable[RecordPage], out: IO[bytes]) -> None:
        sizes = []
        expires = False
        with tempfile.TemporaryFile() as spool:
            for page in pages:
                expires |= self._is_exact and any(page.expiries)
                sizes.append(spool.write(msgspec.msgpack.encode(self._convert(page))))
            spool.seek(0)
            has_exact = self._is_exact and self.ambiguous > 0
            header = [*self._names, *[EXPIRY] * expires, *[EXACT_FIELDS] * has_exact]
            if header:
                self._write_lines(out, [self._delimiter.join(map(self._text_cell, header)).encode()], len(header))
            for size in sizes:
                spooled = msgspec.msgpack.decode(spool.read(size), type=_SpooledPage)
                empty = [b""] * len(spooled.lines)
                columns = [spooled.lines] * bool(spooled.width) + [empty] * (len(self._names) - spooled.width)
                columns += [spooled.expiries or empty] if expires else []
                columns += [self._exact_cells(spooled)] if has_exact else []
                self._write_lines(out, _joined(columns, self._delimiter.encode()), len(header))

    def _convert(self, page: RecordPage) -> _SpooledPage:
        rows = page.fields
        names = [*rows[0]]
        if len(set[str]().union(*rows)) > len(names):
            names = [*dict.fromkeys(chain.from_iterable(rows))]
        exact = defaultdict[int, dict[str, bytes]](dict)
        for name in OWN_COLUMNS if self._is_exact else ():
            if name in names:
                names.remove(name)
                for at, row in enumerate(rows):
                    if name in row:
                        exact[at][name] = bytes(row.pop(name))
        sizes = [-1 if at in exact else len(row) for at, row in enumerate(rows)] if exact else [*map(len, rows)]
        has_gaps = min(sizes) < len(names)
        cells = {}
        for name in names:
            values = [*map(dict.get, rows, repeat(name), repeat(_NULL), strict=False)]
            field = self._history.known(name)
            column = CellColumn(values, field.kind)
            cells[name] = self._cells(field, column)
            for at in self._ambiguous_rows(name, field, column):
                exact[at][name] = bytes(values[at])
                sizes[at] = -1
            for at in [at for at, row in enumerate(rows) if name not in row] if has_gaps and self._is_exact else ():
                exact[at][name] = b"null"
        self._names |= dict.fromkeys(names)
        self._sizes.update(sizes)
        empty = [""] * len(rows)
        lines = _joined([cells.get(name, empty) for name in self._names] or [empty], self._delimiter)
        expiries = [b"%d" % expiry if expiry else b"" for expiry in page.expiries] if any(page.expiries) else []
        return _SpooledPage([*map(str.encode, lines)], len(self._names), names, expiries, exact)

    def _ambiguous_rows(self, name: str, field: KnownField, column: CellColumn) -> list[int]:
        """Return the rows whose cell is read as another value, such as a number in a column of strings."""
        if not self._is_exact:
            return column.empty_strings() if field.nullable else []
        if field.kind == "json" or not (column.has_strings or column.has_others):
            return []
        is_text = self._is_text.setdefault(name, field.kind in STRING_KINDS if field.kind else column.has_strings)
        if not (column.has_others if is_text else column.has_strings):
            return []
        return [at for at, text in enumerate(column.texts) if text != "null" and text.startswith('"') != is_text]

    def _cells(self, field: KnownField, column: CellColumn) -> list[str]:
        cells = self._quoted(column.marked(self._delimiter) if self._spreadsheet else column.cells)
        if self._is_exact and field.kind != "json" and (rows := column.empty_strings()):
            cells = cells.copy()
            for at in rows:
                cells[at] = '""'
        return cells

    def _exact_cells(self, page: _SpooledPage) -> list[bytes]:
        lacked = {name: b"null" for name in self._names if name not in page.names}
        patches = [tuple((page.exact.get(at, {}) | lacked).items()) for at in range(len(page.lines))]
        cells = {
            patch: self._text_cell(msgspec.json.encode({name: msgspec.Raw(data) for name, data in patch}).decode())
            for patch in set(patches) - {()}
        }
        return [*map(str.encode, map(cells.get, patches, repeat(""), strict=False))]

    def _text_cell(self, text: str) -> str:
        return self._quoted([marked(text, self._delimiter, is_text=True) if self._spreadsheet else text])[0] or '""'

    def _quoted(self, cells: list[str]) -> list[str]:
        """Put the cells that need it into quotes."""
        delimiter = self._delimiter
        if not any(map("".join(cells).__contains__, f'{delimiter}"\r\n{BOM}')):
            return cells
        return [
            '"' + cell.replace('"', '""') + '"'
            if delimiter in cell or '"' in cell or "\r" in cell or "\n" in cell or BOM in cell
            else cell
            for cell in cells
        ]

    def _write_lines(self, out: IO[bytes], lines: list[bytes], width: int) -> None:
        if width == 1:  # an empty line is no row
            lines = [line or b'""' for line in lines]
        elif self._spreadsheet and self._is_exact:  # split at another delimiter, a line such as -5,0+A1 is a formula
            lines = [TEXT_MARK.encode() + line if line[:1] == b"-" else line for line in lines]
        if out.isatty():
            out.writelines(escaped_bytes(line) + b"\n" for line in lines)
        else:
            out.write(b"\r\n".join([*lines, b""]))


def _joined[Text: (str, bytes)](columns: list[list[Text]], delimiter: Text) -> list[Text]:
    return columns[0] if len(columns) == 1 else [delimiter.join(row) for row in zip(*columns, strict=True)]
