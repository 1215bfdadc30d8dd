"""Writes the JSON of records as JSON lines or CSV. Independent of the client."""

import csv
import io
import tempfile
from collections.abc import Iterable
from typing import IO

import msgspec

from shardkv.cli.terminal import escaped_bytes
from shardkv.importing.cells import cell_of, marked
from shardkv.tables.history import TypeHistory

_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])


def one_line(record: bytes) -> bytes:
    """A plain write may have stored a record with line breaks."""
    return msgspec.json.format(record, indent=-1) if b"\n" in record or b"\r" in record else record


def write_lines(records: Iterable[bytes], out: IO[bytes]) -> None:
    on_terminal = out.isatty()
    for record in records:
        line = one_line(record) + b"\n"
        out.write(escaped_bytes(line, json=True) if on_terminal else line)


def write_csv(
    records: Iterable[bytes], out: IO[bytes], history: TypeHistory, delimiter: str, *, spreadsheet: bool
) -> int:
    """Write a column for each field that any record has. Only the last record shows which these are.

    `spreadsheet`: mark what a spreadsheet would run. Returns the number of records with an empty cell that an import
    may read as something else.
    """
    cell_for = marked if spreadsheet else lambda cell, is_text: cell
    kinds: dict[str, str] = {}
    inexact = 0
    with tempfile.TemporaryFile() as spool:
        for record in records:
            for name in _FIELDS.decode(record):
                if name not in kinds:
                    kinds[name] = history.known(name).kind
            spool.write(one_line(record) + b"\n")
        spool.seek(0)
        if kinds:
            _write_row(out, (cell_for(name, is_text=True) for name in kinds), delimiter)
        nullable = [name for name in kinds if history.known(name).nullable]
        for fields in map(_FIELDS.decode, spool):
            inexact += len(fields) < len(kinds) or any(bytes(fields[name]) == b'""' for name in nullable)
            cells = []
            for name, kind in kinds.items():
                data = bytes(fields.get(name, b"null"))
                cells.append(cell_for(cell_of(data, kind), is_text=data.startswith(b'"') and kind != "decimal"))
            _write_row(out, cells, delimiter)
    return inexact


def _write_row(out: IO[bytes], cells: Iterable[str], delimiter: str) -> None:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerow(cells)
    row = text.getvalue().encode()
    out.write(escaped_bytes(row[:-2]) + b"\n" if out.isatty() else row)
