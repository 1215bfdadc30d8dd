"""`InputPart`: the rows that one task reads. contrib/arrow/inputs.py has the parts of Parquet files and DataFrames.

Invariant: the part of a file is a small value without a secret, and gives the same rows each time.
"""

from __future__ import annotations

import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import BinaryIO, ClassVar

from xxhash import xxh3_128_hexdigest

from shardkv.errors import InvalidArgument
from shardkv.importing.lines import BadRow
from shardkv.importing.reader import ImportBatch, ImportReader, ReadOptions
from shardkv.importing.rows import FolderColumns
from shardkv.limits import Limits

BATCH_ROWS = 4_000
BATCH_BYTES = 4 * 1024 * 1024
S3 = "s3://"


@dataclass(frozen=True)
class RowRules:
    """How records become rows, and how large those may be."""

    options: ReadOptions
    limits: Limits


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

    @contextmanager
    def open(self) -> Iterator[BinaryIO]:
        """Raises InvalidArgument, also if the file is not the one that was listed, before or after the block."""
        if self.path == "-":
            yield sys.stdin.buffer
            return
        with self._naming_errors():
            self._check_unchanged()
            if self.path.startswith(S3):
                from shardkv.contrib.arrow.inputs import open_object

                file = open_object(self.path)
            else:
                file = open(self.path, "rb")  # noqa: SIM115
        with file:
            yield file
        with self._naming_errors():
            self._check_unchanged()

    def _check_unchanged(self) -> None:
        if self.modified_ns is None:
            return
        if self.path.startswith(S3):
            from shardkv.contrib.arrow.inputs import is_same_object

            is_same = is_same_object(self.path, self.size, self.modified_ns)
        else:
            status = os.stat(self.path)
            is_same = (status.st_size, status.st_mtime_ns) == (self.size, self.modified_ns)
        if not is_same:
            hint = "Wait until it is complete. A copy on a worker needs the same size and modification time."
            raise InvalidArgument(f"{self.name} has changed during the import.", hint=hint)

    @contextmanager
    def _naming_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise InvalidArgument(f"Cannot read {self.name}: {error.strerror or error}.") from None


class InputPart(ABC):
    """Not a dataclass, which Dask would take apart. `identity`: all that decides its rows. `size`: its stored bytes."""

    unit: ClassVar[str] = "row"
    """What the numbers in `ImportBatch.lines` count."""

    def __init__(self, name: str, size: int, identity: object) -> None:
        self.name = name
        self.size = size
        self.id = xxh3_128_hexdigest(ascii(identity).encode())

    @abstractmethod
    def _read(self, rules: RowRules, notes: list[str]) -> Iterator[tuple[ImportBatch, int]]:
        """Yield each batch, with the share of `size` that has been read."""

    def batches(
        self, rules: RowRules, notes: list[str], on_batch: Callable[[int, int], None] | None = None
    ) -> Iterator[ImportBatch]:
        """Yield the rows, and add remarks to `notes`. `on_batch` gets the finished bytes and rows. Raises BadRow."""
        rows = 0
        for batch, position in self._read(rules, notes):
            if batch.keys:
                yield batch
            if batch.bad is not None:
                raise batch.bad
            rows += len(batch.keys)
            if on_batch is not None:
                on_batch(position, rows)

    def bad(self, number: int, why: str, hint: str = "Correct the row.") -> BadRow:
        return BadRow(f"{self.name}, {self.unit} {number}: {why}.", detail={self.unit: number}, hint=hint)


class TextPart(InputPart):
    """A whole text file. Compression and quoted line breaks rule out starting in its middle."""

    unit = "line"

    def __init__(self, file: InputFile) -> None:
        super().__init__(file.name, file.size, (file.path, file.size, file.modified_ns, file.columns))
        self._file = file

    def _read(self, rules: RowRules, notes: list[str]) -> Iterator[tuple[ImportBatch, int]]:
        with self._file.open() as stream:
            reader = ImportReader(stream, self.name, rules.options, self._file.columns, rules.limits)
            if reader.detected:
                notes.append(f"Detected {reader.detected}.")
            for batch in reader.batches(BATCH_ROWS, BATCH_BYTES):
                yield batch, stream.tell() if self.size else 0
        notes += [f"{self.name}: {note}" for note in reader.notes()]
