"""`ImportReader`: detects the format of a file, and yields its rows. Independent of the client."""

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import accumulate
from operator import add
from pathlib import PurePath
from typing import Any, BinaryIO

import msgspec

from shardkv.base.units import seconds_to_ms
from shardkv.errors import InvalidArgument
from shardkv.importing.blocks import BLOCK_BYTES, RecordBlock, decode_columns, stored_rows, templated_rows
from shardkv.importing.column_choice import ColumnChoice
from shardkv.importing.csv_reader import DelimitedFile
from shardkv.importing.header import DELIMITERS, HeaderPlace, find_header
from shardkv.importing.json_records import array_block, array_records, line_block, line_records
from shardkv.importing.key_notations import SAMPLE_ROWS
from shardkv.importing.lines import BadRow, Lines
from shardkv.importing.rows import (
    ROW_NUMBER,
    Columns,
    FolderColumns,
    ImportRow,
    KeyTemplate,
    check_sizes,
    folded,
    format_column,
    listed,
    may_contain_rows,
    stored_row,
    with_columns,
)
from shardkv.limits import DEFAULT_LIMITS, Limits

FORMATS = ("jsonl", "csv", "tsv", "parquet", "arrow")
TEXT_OPTIONS = ("delimiter", "encoding", "quotes", "header_line", "skip_spaces", "keep_headers")
SUFFIXES = {".csv": "csv", ".tsv": "tsv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "jsonl"}
NESTED_ROWS_HINT = (
    "Correct the line. Each outermost JSON object is one row. If the rows are inside this one, extract them first, "
    "as with `jq '.items[]'`. In pandas, pass orient='records' to to_json."
)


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
    skip_spaces: bool | None = None
    keep_headers: bool = False
    ttl: float | None = None
    """Seconds, for rows without an expiry of their own."""
    columns: Sequence[str] = ()
    ignore: Sequence[str] = ()
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    allow_partial: bool = False
    allow_deleted: bool = False

    def __post_init__(self) -> None:
        for name in ("columns", "ignore", "include", "exclude"):
            given = getattr(self, name)
            object.__setattr__(self, name, (given,) if isinstance(given, str) else tuple(given or ()))
        if self.format not in (None, *FORMATS):
            raise InvalidArgument(f"Unknown format {self.format!r}.", hint=f"Use one of {', '.join(FORMATS)}.")
        if self.ttl is not None:  # it may be a timedelta, or infinite
            object.__setattr__(self, "ttl", seconds_to_ms(self.ttl) / 1000 or None)

    def deciding(self) -> dict[str, Any]:
        """Return the given options that a resumed import must repeat. It may add those that only allow something."""
        return {name: value for name, value in asdict(self).items() if value and not name.startswith("allow_")}


def format_of_name(name: str) -> str | None:
    """Return the format that a file name suggests."""
    return SUFFIXES.get(PurePath(re.sub(r"\.(gz|zstd?|xz|bz2)$", "", name.lower())).suffix)


class ColumnReader:
    """The `records` of a file: the columns of each, and its text. After each, `lines` is at its end. Raises BadRow.

    `needed`: columns by which it finds the header. `hint`: for a header that lacks one. `whole`: see `DelimitedFile`.
    `likely`: more such columns, which the file may lack. `spreadsheet`: see `text_of_cell`; it applies to the header.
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
        likely: Sequence[str] = (),
        spreadsheet: bool | None = False,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        if options.format in ("parquet", "arrow"):
            raise InvalidArgument(f"Cannot read {options.format.title()} from {name}.", hint="Import a regular file.")
        self.lines = lines = Lines(file, name, options.encoding, limits)
        self.records: Iterable[tuple[Columns, str]]
        self.parse_block: Callable[[int], RecordBlock]
        header = _header_of(lines, [*needed, *likely], options)
        is_guessed = not (needed or likely or options.header_line)
        if likely and not (header and (header.complete or header.doubted_line)):
            header, is_guessed = _header_of(lines, needed, options), not (needed or options.header_line)
        if header:
            _refuse_doubts(name, header, [*needed, *likely])
            self.records = DelimitedFile(
                lines,
                header,
                quotes=options.quotes,
                whole=whole,
                skip_spaces=options.skip_spaces,
                keep_headers=options.keep_headers,
                spreadsheet=spreadsheet,
            )
            if is_guessed:
                self.records.refuse_titles()
            self.records.require(needed, hint)
            self.parse_block = self.records.block
            form = f"columns separated by {_called(header.delimiter)}"
        elif lines.ahead.lstrip().startswith(b"["):
            self.records, form = array_records(lines, start=lines.offset, whole=whole), "a JSON array"
            self.parse_block = partial(array_block, lines)
        else:
            self.records, form = line_records(lines, whole=whole), "JSON lines"
            self.parse_block = partial(line_block, lines)
        plain = form == "JSON lines" and not lines.detected and format_of_name(name) in (None, "jsonl")
        self.detected = "" if plain else ", ".join([*lines.detected, form])
        """A description of the file; empty for plain JSON lines."""

    def column_names(self) -> Iterator[tuple[str, ...]]:
        """Yield the names in the header, or those of the next records of JSON. This consumes the records."""
        if isinstance(self.records, DelimitedFile):
            yield tuple(self.records.names)
            return
        single_until = 0
        for columns, _ in self.records:
            yield tuple(columns)
            if self.lines.offset >= single_until:
                try:
                    if block := self.parse_block(BLOCK_BYTES):
                        self.lines.take(block.ends[-1])
                        yield tuple(block.names)
                except ValueError:
                    single_until = self.lines.offset + min(len(self.lines.ahead), BLOCK_BYTES)

    def notes(self) -> list[str]:
        """Describe what was skipped or interpreted so far."""
        return self.records.notes() if isinstance(self.records, DelimitedFile) else []


@dataclass(slots=True)
class ImportBatch:
    """Rows to store in one call, in columns, and their lines. `bad`: the error if the next row is invalid."""

    keys: list[bytes] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    expiries: list[int] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    size: int = 0
    """Bytes in the keys and values."""
    last: bool = False
    bad: BadRow | None = None
    done: int = 0
    """The share of its part's size that has been read."""
    position: Any = None
    """Where its part can resume once it is stored. None: only at an earlier place."""
    key_samples: list[tuple[str, str]] = field(default_factory=list, compare=False)
    """For key_notations.py."""

    def append(self, row: ImportRow, line: int) -> None:
        """Add one row."""
        self.keys.append(row.key)
        self.values.append(row.value)
        self.expiries.append(row.expires_at_ms)
        self.lines.append(line)
        self.size += len(row.key) + len(row.value)


class ImportReader(ColumnReader):
    """The rows of a file. To resume, call `lines.skip` and set `rows_read` before iterating.

    Raises BadRow, and InvalidArgument for invalid options.
    """

    def __init__(
        self,
        file: BinaryIO,
        name: str,
        options: ReadOptions,
        added: FolderColumns | None = None,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """`added`: more columns for rows that are stored whole."""
        self._added = added if added and options.key is not None else {}
        self.rows_read = 0
        self._limits = limits
        self._warnings: list[str] = []
        self._template = template = None if options.key is None else KeyTemplate(options.key)
        self._to_row = stored_row if template is None else template.row
        self._choice = choice = ColumnChoice(options.columns, options.ignore)
        self._last_columns: Columns = {}
        self._to_rows = partial(stored_rows, choice) if template is None else partial(templated_rows, template, choice)
        needed = ["key", "value"] if template is None else template.names
        needed = [each for each in needed if folded(each) not in map(folded, self._added)]
        self._prefix = options.prefix.encode(errors="surrogateescape")
        super().__init__(file, name, options, needed, whole=options.key is not None or bool(choice), limits=limits)

    def __iter__(self) -> Iterator[ImportRow]:
        for columns, text in self.records:
            if self._added:
                text = with_columns(text.encode(), columns, self._added).decode()
                columns = {name: value or "" for name, value in self._added.items()} | columns
            self.rows_read += 1
            if self._template is not None and self._template.counts_rows:
                columns = columns | {ROW_NUMBER: str(self.rows_read)}
            try:
                if self._choice and self._template is None:
                    columns = self._choice.apply(columns)
                elif self._choice:  # the key may still use the others
                    text = msgspec.json.encode(self._choice.apply(decode_columns(text))).decode()
                row = self._to_row(columns, text)
                if self._prefix:
                    row = row._replace(key=self._prefix + row.key)
                check_sizes(len(row.key), len(row.value), self._limits)
            except ValueError as error:
                if self.rows_read == 1 and may_contain_rows(columns):
                    raise self.lines.bad(str(error), NESTED_ROWS_HINT) from None
                raise self.lines.bad(str(error)) from None
            if self._template is not None and self._template.padded:
                self._warnings += self._template.order_warnings(columns, self.lines.number)
            self._last_columns = columns
            yield row

    def _key_samples(self, row: ImportRow) -> list[tuple[str, str]]:
        if self._template is None:
            return [("key", row.key[len(self._prefix) :].decode(errors="replace"))]
        return [(name, format_column(name, self._last_columns, spec)) for _, name, spec in self._template.parts if name]

    def notes(self) -> list[str]:
        return super().notes() + self._warnings

    def batches(self, rows_max: int, bytes_min: int) -> Iterator[ImportBatch]:
        """Iterate over the same rows, much faster. After each batch but the last, `lines` is at the end of its rows.

        A batch ends with `rows_max` rows, or with the row that brings its size to `bytes_min`.
        """
        lines, batch = self.lines, ImportBatch()
        single_rows = iter(self)
        single_until = lines.offset + 1  # the first row opens an array, and decides the remarks on a table
        try:
            while True:
                has_block = False
                if lines.offset >= single_until:
                    try:
                        has_block = self._add_block(batch, rows_max - len(batch.keys), bytes_min - batch.size)
                    except ValueError:
                        single_until = lines.offset + min(len(lines.ahead), BLOCK_BYTES)
                if not has_block:  # this also reads more of the file
                    if (row := next(single_rows, None)) is None:
                        break
                    batch.append(row, lines.number)
                    if len(batch.key_samples) < SAMPLE_ROWS:
                        batch.key_samples += self._key_samples(row)
                if len(batch.keys) == rows_max or batch.size >= bytes_min:
                    yield batch
                    batch = ImportBatch()
        except BadRow as error:
            batch.bad = error
        batch.last = True
        yield batch

    def _add_block(self, batch: ImportBatch, rows_left: int, bytes_left: int) -> bool:
        """Add rows from the text that was read ahead. Returns False if that has no complete record.

        Raises ValueError, without any effect, if the records must be read one at a time.
        """
        block = self.parse_block(rows_left)
        if not block:
            return False
        if self._added:
            block.add_columns(self._added)
        block.first_row = self.rows_read + 1
        keys, values, expiries = self._to_rows(block)
        key_sizes, value_sizes = list(map(len, keys)), list(map(len, values))
        check_sizes(len(self._prefix) + min(key_sizes), 0, self._limits)
        check_sizes(len(self._prefix) + max(key_sizes), max(value_sizes), self._limits)
        if self._prefix:
            keys = [self._prefix + key for key in keys]
        sizes = list(accumulate(map(add, map(len, keys), value_sizes, strict=False)))
        count = min(bisect_left(sizes, bytes_left) + 1, len(keys))
        batch.keys += keys[:count]
        batch.values += values[:count]
        batch.expiries += expiries[:count]
        batch.lines += block.lines[:count]
        batch.size += sizes[count - 1]
        self.lines.take(block.ends[count - 1])
        self.rows_read += count
        return True


def _called(delimiter: str) -> str:
    return DELIMITERS.get(delimiter, repr(delimiter))


def _refuse_doubts(name: str, header: HeaderPlace, needed: list[str]) -> None:
    first, later = header.lines_above + 1, header.doubted_line
    if later:
        found = f"has {listed(needed)}" if needed else "may be the header"
        raise BadRow(
            f"{name}, line {first}: it looks like a row, but is above line {later}, which {found}.",
            detail={"line": first},
            hint=f"If it is a row, move the header to the top. If it is a title, pass --header-line {later}. If it is "
            f"the header, pass --header-line {first}, and check the names of its columns.",
        )
    if header.rival:
        raise BadRow(
            f"The columns of {name} may be separated by {_called(header.delimiter)} or by {_called(header.rival)}.",
            hint="Name the right one with --delimiter, as in --delimiter ';' or --delimiter tab.",
        )


def _header_of(lines: Lines, needed: list[str], options: ReadOptions) -> HeaderPlace | None:
    """Return the header of a table, or None if the file is JSON."""
    if options.format == "jsonl":
        return None
    form = options.format or format_of_name(lines.name)
    text, newline = lines.ahead.decode(errors="replace"), lines.newline.decode()
    sample = [line + newline for line in text.split(newline)]
    if options.header_line:
        sample = sample[options.header_line - 1 :]
    usual = "\t" if form == "tsv" else ","
    header = find_header(
        sample,
        needed,
        usual=usual,
        delimiter=options.delimiter,
        skip_spaces=bool(options.skip_spaces),
        is_first=bool(options.header_line),
    )
    if options.header_line:
        return header._replace(lines_above=options.header_line - 1)
    if options.format or options.delimiter:
        return header
    if text.lstrip().startswith(("{", "[")):
        return header if form in ("csv", "tsv") and header.complete else None
    if header.doubted_line:
        return header
    if form is None:
        return header if header.complete or header.delimiter in sample[0] else None
    return header if form != "jsonl" or header.complete else None
