"""`InputPart`: the rows that one task reads. importing/arrow/inputs.py has the parts of Parquet files and DataFrames.

Invariant: the part of a file is a small value without a secret, and gives the same rows each time.
"""

import os
import sys
import weakref
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import IO, BinaryIO, ClassVar, cast

from xxhash import xxh3_128_hexdigest

from shardkv.errors import InvalidArgument
from shardkv.importing.column_choice import ColumnChoice
from shardkv.importing.descriptions import (
    DESCRIPTION_BYTES_MAX,
    SUFFIX,
    ExportDescription,
    description_path,
    has_digest,
    parse_description,
    sign_of_a_cut,
)
from shardkv.importing.key_notations import SAMPLE_ROWS
from shardkv.importing.lines import BadRow, Lines
from shardkv.importing.reader import ColumnReader, ImportBatch, ImportReader, ReadOptions, format_of_name
from shardkv.importing.rows import FolderColumns
from shardkv.importing.tasks import Note
from shardkv.limits import Limits
lazy from shardkv.importing.arrow.objects import is_same_object, open_object
lazy from shardkv.importing.exported_records import ExportedText
lazy from shardkv.importing.records import RecordFile, RecordRules

BATCH_ROWS = 4_000
BATCH_BYTES = 4 * 1024 * 1024
S3 = "s3://"

Batches = Generator[ImportBatch]
ColumnNames = Generator[tuple[str, ...]]


type TableRules = RecordRules
"""A dataclass evaluates its annotations, but not an alias. records.py imports this module."""


class PeekableStream:
    """A pipe whose start can be read twice.

    It copies what it reads to `spool`, until `rewind`. It then reads that copy, followed by the rest of the pipe.
    """

    def __init__(self, pipe: BinaryIO, spool: IO[bytes]) -> None:
        self._pipe = pipe
        self._spool = spool
        self._is_copying = True
        self._has_ended = False
        """A terminal would wait for more input after its end."""

    def read(self, size: int) -> bytes:
        data = b"" if self._is_copying else self._spool.read(size)
        if not data and not self._has_ended:
            data = self._pipe.read(size)
            self._has_ended = not data
            if self._is_copying:
                self._spool.write(data)
        return data

    def rewind(self) -> None:
        self._is_copying = False
        self._spool.seek(0)


@dataclass(frozen=True)
class RowRules:
    """How records become rows, and how large those may be."""

    options: ReadOptions
    limits: Limits
    table: TableRules | None = None
    """None: the rows are plain keys and values."""

    def choice(self, above: FolderColumns) -> ColumnChoice:
        """`above`: the columns in the folders above the input."""
        columns, ignore = self.options.columns, self.options.ignore
        return ColumnChoice(columns, ignore) if self.table is None else self.table.choice(columns, ignore, above)


@dataclass(frozen=True)
class InputFile:
    name: str
    """As messages show it."""
    path: str
    """An absolute path, a URL in S3, or `-`."""
    size: int = 0
    modified_ns: int | None = None
    """None: it is a pipe."""
    columns: FolderColumns = field(default_factory=dict)
    lacks_manifest: bool = False
    """Whether it was found in a folder that has no manifest of an export."""
    is_below_folder: bool = False
    columns_above: FolderColumns = field(default_factory=dict)
    """The columns in the path of the argument itself. Only a table takes them, and only for its fields."""

    @contextmanager
    def open(self, *, may_change: bool = False, reads_all: bool = False) -> Iterator[BinaryIO]:
        """Raises InvalidArgument, also if the file is not the one that was listed, before or after the block."""
        if self.path == "-":
            yield sys.stdin.buffer
            return
        with self._naming_errors():
            if not may_change:
                self._check_unchanged()
            if self.path.startswith(S3):
                file = open_object(self.path, reads_all=reads_all)
            else:
                file = open(self.path, "rb")  # noqa: SIM115
        with file:
            yield file
        with self._naming_errors():
            if not may_change:
                self._check_unchanged()

    def description(self) -> ExportDescription | None:
        """Return what `table export` has written beside a text file. It may have changed since."""
        if self.modified_ns is None:
            return None
        with self._naming_errors(self.name + SUFFIX), suppress(FileNotFoundError):
            if self.path.startswith(S3):
                file = open_object(self.path + SUFFIX, reads_all=True)
            elif os.path.exists(path := description_path(self.path)):
                file = open(path, "rb")  # noqa: SIM115
            else:
                return None
            with file:
                return parse_description(file.read(DESCRIPTION_BYTES_MAX), self.name)
        return None

    def _check_unchanged(self) -> None:
        if self.modified_ns is None:
            return
        if self.path.startswith(S3):
            is_same = is_same_object(self.path, self.size, self.modified_ns)
        else:
            status = os.stat(self.path)
            is_same = (status.st_size, status.st_mtime_ns) == (self.size, self.modified_ns)
        if not is_same:
            hint = "Wait until it is complete. A copy on a worker needs the same size and modification time."
            raise InvalidArgument(f"{self.name} has changed during the import.", hint=hint)

    @contextmanager
    def _naming_errors(self, name: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise InvalidArgument(f"Cannot read {name or self.name}: {error.strerror or error}.") from None


class InputPart(ABC):
    """Not a dataclass, which Dask would take apart. `identity`: all that decides its rows. `size`: its stored bytes."""

    format = ""
    """The format of its file, as messages show it."""
    unit: ClassVar[str] = "row"
    """What the numbers in `ImportBatch.lines` count."""
    has_exact_expiries: ClassVar[bool] = True
    """False: they follow the caller's clock, on which programs rely."""
    description: ExportDescription | None = None
    """In a table import: that of its file, if this is an unchanged export."""

    def __init__(self, name: str, size: int, identity: object, columns_above: FolderColumns | None = None) -> None:
        self.name = name
        self.columns_above = columns_above or {}
        self.binary_columns: dict[str, bool] = {}
        """The binary columns of a table import, and whether each is text. See binary_columns.py."""
        self.size = size
        self.label = f"{name}, {self.unit}"
        """The words before the number of a row."""
        self.id = xxh3_128_hexdigest(ascii(identity).encode())

    @abstractmethod
    def batches(self, rules: RowRules, note: Note) -> Batches:
        """Yield the rows. Raises BadRow, or yields it as `bad` with the rows before it."""

    def whole(self) -> InputPart:
        """Return this part with all its rows, even if it was resumed."""
        return self

    def column_names(self, rules: RowRules) -> ColumnNames:
        """Yield the names in the header or schema of the part's file, or those of one record after another."""
        yield from ()

    def first_keys(self, rules: RowRules) -> list[tuple[str, str]]:
        """Return the `key_samples` of the first rows. Requires: the part can be read again."""
        with closing(self.batches(rules, lambda text: None)) as batches:
            return next(batches, ImportBatch()).key_samples

    def named(self, note: str) -> str:
        """Return a note about this part as the user sees it."""
        return f"{self.name}: {note}"

    def bad(self, number: int, why: str, hint: str = "Correct the row.") -> BadRow:
        return BadRow(f"{self.name}, {self.unit} {number}: {why}.", detail={self.unit: number}, hint=hint)


class TextPart(InputPart):
    """A whole text file. Compression and quoted line breaks rule out dividing it.

    `is_alone`: it is all that a command reads. Notes then omit its name, and it may grow while it is read.
    """

    unit = "line"
    has_exact_expiries = False

    def __init__(self, file: InputFile, *, is_alone: bool = False) -> None:
        super().__init__(
            file.name, file.size, (file.path, file.size, file.modified_ns, file.columns), file.columns_above
        )
        self.file = file
        self._is_alone = is_alone
        self._offset = self._rows_before = 0
        self._is_edited = False
        self._pipe: AbstractContextManager[BinaryIO] | None = None
        """A pipe that `column_names` has opened and rewound."""
        self.format = (format_of_name(file.name) or "").removesuffix("l").upper() or "text"
        if is_alone:
            self.label = self.unit

    def find_description(self, *, allow_partial: bool) -> None:
        """Set `description`, if one was written for the present bytes of the file. Raises InvalidArgument."""
        if (found := self.file.description()) is not None:
            with self.file.open(reads_all=True) as stream:
                self.description = found if found.bytes == self.size and has_digest(stream, found) else None
                if self.size < found.bytes and not allow_partial and (sign := sign_of_a_cut(stream, found)):
                    raise InvalidArgument(
                        f"{self.name} is shorter than its export, and {sign}, so it may be cut off.",
                        hint="Copy it again. If you have edited it, pass --allow-partial.",
                    )
            self._is_edited = self.description is None

    def resume_at(self, offset: int, digest: str, rows: int, rules: RowRules) -> bool:
        """Skip the `rows` before the `position` of an earlier batch. Returns False if their text has changed."""
        with self.file.open(may_change=True, reads_all=True) as stream:
            lines = Lines(stream, self.name, rules.options.encoding, rules.limits)
            is_same = lines.skip(offset) and lines.digest() == digest
        self._offset, self._rows_before = (offset, rows) if is_same else (0, 0)
        return is_same

    def whole(self) -> InputPart:
        part = TextPart(self.file, is_alone=self._is_alone)
        part.description = self.description
        return part

    def reader_of(self, stream: BinaryIO, rules: RowRules) -> ImportReader | RecordFile:
        if rules.table is not None:
            return rules.table.read(
                stream, self.name, rules.options, self.file.columns, self.columns_above, rules.limits, self.description
            )
        return ImportReader(stream, self.name, rules.options, self.file.columns, rules.limits)

    def named(self, note: str) -> str:
        return note if self._is_alone else super().named(note)

    def column_names(self, rules: RowRules) -> ColumnNames:
        with self.file.open(may_change=self._is_alone) if self.file.modified_ns is not None else self._peek() as stream:
            reader = self.reader_of(stream, rules)
            for names in (reader if isinstance(reader, ColumnReader) else reader.reader).column_names():
                yield (*names, *self.file.columns)

    @contextmanager
    def _peek(self) -> Iterator[BinaryIO]:
        """Open the pipe, and keep it for `batches`, together with what the block reads."""
        files = ExitStack()
        weakref.finalize(self, files.close)
        spool = files.enter_context(SpooledTemporaryFile(BATCH_BYTES))  # noqa: SIM115
        pipe = PeekableStream(files.enter_context(self.file.open()), spool)
        self._pipe = nullcontext(cast(BinaryIO, pipe))
        try:
            yield cast(BinaryIO, pipe)
        finally:
            pipe.rewind()

    def first_keys(self, rules: RowRules) -> list[tuple[str, str]]:
        with self.file.open() as stream:
            return next(self.reader_of(stream, rules).batches(SAMPLE_ROWS, BATCH_BYTES)).key_samples

    def batches(self, rules: RowRules, note: Note) -> Batches:
        if self._is_edited:
            note(f"{self.name} has changed since its export, so {self.name}{SUFFIX} does not apply.")
        table, export = rules.table, self.description
        with self._pipe or self.file.open(may_change=self._is_alone and not export, reads_all=True) as stream:
            reader: ImportReader | RecordFile | ExportedText
            if table and export and table.takes_as_stored(export, rules.options, self.file.columns):
                reader = ExportedText(stream, rules, self, export)
            else:
                reader = self.reader_of(stream, rules)
            if not (reader.lines.offset or reader.lines.ahead):
                note(f"Warning: {self.name} is empty.")
            elif reader.detected:
                note(f"Detected {reader.detected}.")
            reader.lines.skip(self._offset)
            if isinstance(reader, ImportReader):
                reader.rows_read = self._rows_before
            elif isinstance(reader, RecordFile) and reader.needs_all_columns() and self.file.modified_ns is not None:
                with self.file.open(may_change=self._is_alone, reads_all=True) as again:
                    reader.find_all_columns(again)
            try:
                for batch in chain([ImportBatch()], reader.batches(BATCH_ROWS, BATCH_BYTES)):
                    batch.done = stream.tell() if self.size else 0
                    if not batch.last:  # after the last, the reader is past a bad row or the end of a JSON array
                        batch.position = reader.lines.offset, reader.lines.digest()
                    yield batch
            finally:  # the notes concern rows that are stored, and may explain an error
                for text in reader.notes():
                    note(self.named(text))
