"""`ImportReader`: detects the format of a file, and yields its rows. Independent of the client."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePath
from typing import BinaryIO

from shardkv.cli.data.importing.header import DELIMITERS, HeaderPlace, find_header
from shardkv.cli.data.importing.json_records import array_records, line_records
from shardkv.cli.data.importing.lines import Lines
from shardkv.cli.data.importing.rows import Columns, ImportRow, check_sizes, stored_row, templated
from shardkv.cli.data.importing.table import DelimitedFile

SUFFIXES = {".csv": "csv", ".tsv": "tsv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "jsonl"}


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """The options of `shardkv import` that affect the rows. None: not given."""

    format: str | None = None
    key: str | None = None
    prefix: str = ""
    delimiter: str | None = None
    encoding: str | None = None
    quotes: str | None = None
    header_line: int | None = None
    skip_spaces: bool = False
    keep_headers: bool = False


def format_of_name(name: str) -> str | None:
    """Return the format that a file name suggests."""
    return SUFFIXES.get(PurePath(name.lower().removesuffix(".gz")).suffix)


class ColumnReader:
    """The `records` of a file: the columns of each, and its text. After each, `lines` is at its end. Raises BadRow.

    `needed`: columns by which it finds the header. `hint`: for a header that lacks one. `whole`: see `DelimitedFile`.
    """

    def __init__(
        self,
        file: BinaryIO,
        name: str,
        options: ReadOptions,
        needed: list[str],
        *,
        whole: bool,
        hint: str | None = None,
    ) -> None:
        self.lines = lines = Lines(file, name, options.encoding)
        self.records: Iterable[tuple[Columns, str]]
        if header := _header_of(lines, needed, options):
            self.records = DelimitedFile(
                lines,
                header,
                quotes=options.quotes,
                whole=whole,
                skip_spaces=options.skip_spaces,
                keep_headers=options.keep_headers,
            )
            self.records.require(needed, hint)
            form = f"columns separated by {DELIMITERS.get(header.delimiter, repr(header.delimiter))}"
        elif lines.ahead.lstrip().startswith(b"["):
            self.records, form = array_records(lines, start=lines.offset, whole=whole), "a JSON array"
        else:
            self.records, form = line_records(lines, whole=whole), "JSON lines"
        plain = form == "JSON lines" and not lines.detected and format_of_name(name) in (None, "jsonl")
        self.detected = "" if plain else ", ".join([*lines.detected, form])
        """A description of the file; empty for plain JSON lines."""

    def notes(self) -> list[str]:
        """Describe what was skipped or interpreted so far."""
        return self.records.notes() if isinstance(self.records, DelimitedFile) else []


class ImportReader(ColumnReader):
    """The rows of a file. To resume, call `lines.skip` before iterating.

    Raises BadRow, and InvalidArgument for invalid options.
    """

    def __init__(self, file: BinaryIO, name: str, options: ReadOptions) -> None:
        self._to_row, needed = (stored_row, ["key", "value"]) if options.key is None else templated(options.key)
        self._prefix = options.prefix.encode(errors="surrogateescape")
        super().__init__(file, name, options, needed, whole=options.key is not None)

    def __iter__(self) -> Iterator[ImportRow]:
        for columns, text in self.records:
            try:
                row = self._to_row(columns, text)
                if self._prefix:
                    row = row._replace(key=self._prefix + row.key)
                check_sizes(len(row.key), len(row.value))
            except ValueError as error:
                raise self.lines.bad(str(error)) from None
            yield row


def _header_of(lines: Lines, needed: list[str], options: ReadOptions) -> HeaderPlace | None:
    """Return the header of a table, or None if the file is JSON."""
    if options.format == "jsonl":
        return None
    form = options.format or format_of_name(lines.name)
    text, newline = lines.ahead.decode(errors="replace"), lines.newline.decode()
    sample = [line + newline for line in text.split(newline)]
    if options.header_line:
        sample = sample[options.header_line - 1 : options.header_line]
    usual = "\t" if form == "tsv" else ","
    header = find_header(sample, needed, usual=usual, delimiter=options.delimiter, skip_spaces=options.skip_spaces)
    if options.header_line:
        return header._replace(lines_above=options.header_line - 1)
    if options.format or options.delimiter:
        return header
    if text.lstrip().startswith(("{", "[")):
        return header if form in ("csv", "tsv") and header.complete else None
    if form is None:
        return header if header.complete or header.delimiter in sample[0] else None
    return header if form != "jsonl" or header.complete else None
