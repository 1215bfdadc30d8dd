"""`TableExport`: one run of `shardkv table export`.

Invariant: a file is replaced only by one that an import reads as the same records, unless --allow-loss accepts less.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from typing import IO

from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.cli.data.export import expiring_pages, is_stream, open_output
from shardkv.cli.data.export_names import compressed, has_content
from shardkv.cli.data.outages import patiently
from shardkv.cli.data.tables.catalog import finished_migrations, stored_table
from shardkv.cli.data.tables.saving import CsvWriter, record_pages, write_lines
from shardkv.cli.progress import RowProgress
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument, InvalidRecord
from shardkv.importing.descriptions import (
    DELIMITER_OF,
    DigestingWriter,
    ExportDescription,
    RecordPage,
    description_path,
)
from shardkv.tables.definition import TableKeys
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot
lazy from shardkv.contrib.arrow.table_files import has_rows, write_table_file


class TableExport:
    """Iterating reads the records, each time from the start.

    `taken_at`: see `expiring_pages`. `span`: the range of the records. None: all.
    """

    def __init__(
        self,
        source: Client[bytes] | Snapshot[bytes],
        taken_at: float | None,
        name: str,
        span: tuple[bytes, bytes] | None,
        file: str,
        *,
        allow_loss: bool,
    ) -> None:
        self._source = source
        self._taken_at = taken_at
        self._span = span
        self._file = file
        self._is_exact = not is_stream(file)
        self._allows_loss = allow_loss
        self._table = patiently(lambda: stored_table(source, name))
        self._migrations = patiently(
            lambda: finished_migrations(source, name, allow_loss=allow_loss or not self._is_exact)
        )
        self._bar = RowProgress("Exporting", None, visible=self._is_exact)
        self.count = self.skipped = self._expiring = self._ambiguous = 0

    def __iter__(self) -> Iterator[RecordPage]:
        self.count = self.skipped = self._expiring = 0
        start, stop = self._span or TableKeys(self._table.name).records
        pages = expiring_pages(self._source, self._taken_at, start=start, stop=stop)
        for page in record_pages(pages, self._table, self._skip):
            self._bar.show(0, self.count)
            self.count += len(page.records)
            self._expiring += len(page.expiries) - page.expiries.count(0)
            yield page

    def _skip(self, error: InvalidRecord) -> None:
        if self._is_exact and not self._allows_loss:
            hint = f"{error.hint} To export the other records, pass --allow-loss."
            raise InvalidArgument(f"{error.message} {self._file} was not written.", hint=hint)
        echo(f"Skipped: {error.message}", err=True)
        self.skipped += 1

    def write(self, form: str, *, spreadsheet: bool) -> None:
        description = ExportDescription.of(self._table.definition, form, self._migrations)
        with ExitStack() as stack:
            beside = self._open_description(stack) if self._is_exact and form != "parquet" else None
            out = stack.enter_context(open_output(self._file))
            stack.enter_context(self._bar)
            if form == "parquet":
                write_table_file(self, out, self._table, description)
            else:
                digesting = DigestingWriter(out)
                with compressed(out if beside is None else digesting, self._file) as packed:
                    description = self._write_text(packed, description, spreadsheet=spreadsheet)
                if beside is not None:
                    beside.write(digesting.describe(description) + b"\n")
                    beside.flush()
            is_empty = self._is_exact and not self.count
            if is_empty and has_content(self._file) and (form != "parquet" or has_rows(self._file)):
                subject = f"{'The' if self._span is None else 'This part of the'} table {self._table.name}"
                message = f"{subject} is empty. {self._file} is not, and was not overwritten."
                raise InvalidArgument(message, hint="Check the name and --keyspace, or delete the file.")

    def _open_description(self, stack: ExitStack) -> IO[bytes] | None:
        path = description_path(self._file)
        try:
            return stack.enter_context(open_output(path))
        except InvalidArgument as error:
            if not self._allows_loss and os.path.exists(os.path.dirname(path) or "."):
                error.hint = "An import needs that file. Choose another folder, or pass --allow-loss to do without it."
                raise
            return None

    def _write_text(self, out: IO[bytes], description: ExportDescription, *, spreadsheet: bool) -> ExportDescription:
        if description.format == "jsonl":
            write_lines(self, out, exact=self._is_exact)
            return description
        history, delimiter = self._table.definition.history, DELIMITER_OF[description.format]
        writer = CsvWriter(history, delimiter, spreadsheet=spreadsheet, exact=self._is_exact)
        writer.write(self, out)
        self._ambiguous = writer.ambiguous
        return replace(description, marked=spreadsheet, texts=writer.texts)

    def pipe_note(self) -> str:
        """Say what a pipe has not carried, if anything."""
        lacks = [
            *[f"the TTLs of {counted(self._expiring, 'record')}"] * bool(self._expiring),
            *[f"what tells null from a missing or empty field in {counted(self._ambiguous, 'record')}"]
            * bool(self._ambiguous),
            *[f"the finished migrations {', '.join(self._migrations)}"] * bool(self._migrations),
        ]
        if self._is_exact or not lacks:
            return ""
        return f"A pipe is for other programs, and lacks {'; '.join(lacks)}. For `table import`, export to a file."
