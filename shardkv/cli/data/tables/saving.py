"""Writes the JSON of records as JSON lines or CSV. Independent of the client."""

import csv
import tempfile
from collections import Counter
from collections.abc import Iterable
from itertools import chain, repeat
from types import SimpleNamespace
from typing import IO

import msgspec

from shardkv.cli.terminal import escaped_bytes
from shardkv.importing.cells import cells_of, marked
from shardkv.tables.history import TypeHistory

_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_EMPTY_TEXT = msgspec.Raw(b'""')


def one_line(record: bytes) -> bytes:
    """A plain write may have stored a record with line breaks."""
    return msgspec.json.format(record, indent=-1) if b"\n" in record or b"\r" in record else record


def _on_one_line(records: list[bytes]) -> list[bytes]:
    joined = b"".join(records)
    return list(map(one_line, records)) if b"\n" in joined or b"\r" in joined else records


def write_lines(pages: Iterable[list[bytes]], out: IO[bytes]) -> None:
    for records in pages:
        lines = b"\n".join(_on_one_line(records)) + b"\n"
        out.write(escaped_bytes(lines, json=True) if out.isatty() else lines)


def write_csv(
    pages: Iterable[list[bytes]], out: IO[bytes], history: TypeHistory, delimiter: str, *, spreadsheet: bool
) -> int:
    """Write a column for each field that any record has. Only the last record shows which these are.

    `spreadsheet`: mark what a spreadsheet would run. Returns the number of records with an empty cell that an import
    may read as something else.
    """
    names: dict[str, object] = {}
    spooled: list[tuple[int, int]] = []  # the rows and the bytes of each page
    exact = Counter[int]()  # records without a doubtful empty text, by their number of fields
    with tempfile.TemporaryFile() as spool:
        for records in pages:
            rows = list(map(_decode_fields, _on_one_line(records)))
            columns = {}
            sizes = list(map(len, rows))
            for name in dict.fromkeys(chain.from_iterable(rows)):
                field, values = (
                    history.known(name),
                    list(map(dict.get, rows, repeat(name), repeat(b"null"), strict=False)),
                )
                columns[name] = cells_of(values, field.kind, spreadsheet=spreadsheet)
                if field.nullable and _EMPTY_TEXT in values:
                    sizes = [-1 if value == _EMPTY_TEXT else size for value, size in zip(values, sizes, strict=True)]
            names |= dict.fromkeys(columns)
            exact.update(sizes)
            spooled.append((len(rows), spool.write(msgspec.msgpack.encode(columns))))
        spool.seek(0)
        if names:
            _write_rows(out, [[marked(name, is_text=True) if spreadsheet else name for name in names]], delimiter)
        for count, size in spooled:
            columns = msgspec.msgpack.decode(spool.read(size))
            cells = [columns.get(name) or repeat("", count) for name in names]
            _write_rows(out, zip(*cells, strict=True) if cells else repeat((), count), delimiter)
    return exact.total() - exact[len(names)]


def _write_rows(out: IO[bytes], rows: Iterable[Iterable[str]], delimiter: str) -> None:
    lines: list[str] = []
    csv.writer(SimpleNamespace(write=lines.append), delimiter=delimiter).writerows(rows)
    if out.isatty():
        out.writelines(escaped_bytes(line[:-2].encode()) + b"\n" for line in lines)
    else:
        out.write("".join(lines).encode())
