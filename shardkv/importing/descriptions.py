"""What the export of a table says beside its rows, in format 1.

    FILE.shardkv-export   an `ExportDescription` as JSON, beside a file of CSV, TSV or JSON lines
    FOOTER_KEY            the same in the footer of a Parquet file

A row can have two columns that are no fields:

    _expires_at_ms   the record's expiry, in milliseconds since 1970
    _exact           a JSON object with the fields that the other columns do not give exactly, such as a time with its
                     zone. A null in it means that the record lacks the field, if the row has a column of that name.

In CSV and TSV, a bare empty cell is null, and "" is an empty text. A cell is the JSON of its field, except in `texts`.

Invariant: a description applies only to the bytes that it was written for. An edited file is read like any other.
"""

import io
import os
import re
from collections.abc import Buffer
from typing import IO, Any, Literal, NamedTuple

import msgspec
from xxhash import xxh3_128

from shardkv.errors import InvalidArgument
from shardkv.importing.decoding import COMPRESSED
from shardkv.limits import MIB
from shardkv.tables.definition import TableDefinition

FORMAT = 1
"""Never renumber."""
SUFFIX = ".shardkv-export"
FOOTER_KEY = b"shardkv.table"
EXPIRY = "_expires_at_ms"
EXACT_FIELDS = "_exact"
OWN_COLUMNS = (EXPIRY, EXACT_FIELDS)
DELIMITER_OF = {"csv": ",", "tsv": "\t"}
DESCRIPTION_BYTES_MAX = 16 * MIB


class ExportDescription(msgspec.Struct, frozen=True, omit_defaults=True):
    shardkv_table_export: int
    """The number of the format."""
    format: Literal["jsonl", "csv", "tsv", "parquet"]
    record_type: str
    """The mark of the table's latest type. Empty: the table has no history."""
    migrations: tuple[str, ...] = ()
    """The named ones that had finished."""
    marked: bool = False
    """Whether cells have marks for spreadsheets."""
    texts: tuple[str, ...] = ()
    """The columns of CSV and TSV whose cells are strings."""
    bytes: int = 0
    digest: str = ""
    """XXH3-128 of the first `bytes`: all of a text file, or the rows of Parquet followed by `shape_of` it."""
    lines: int = 0
    """The line feeds in a text file. They show a cut at the end of a line. Ignore it for a compressed file."""

    @classmethod
    def of(cls, definition: TableDefinition, format: Any, migrations: list[str]) -> ExportDescription:
        return cls(FORMAT, format, "".join(definition.history.types[-1:]), tuple(migrations))

    def has_type_of(self, definition: TableDefinition) -> bool:
        """Return whether a table knows the record type that the exported one had."""
        return self.record_type in (definition.history.types or ("",))


class RecordPage(NamedTuple):
    """Records on their way into an export."""

    records: list[bytes]
    """The JSON of each, on one line."""
    fields: list[dict[str, msgspec.Raw]]
    expiries: list[int]
    """In milliseconds since 1970. 0: never."""


class DigestingWriter(io.RawIOBase):
    """Passes bytes on to a file, which it leaves open."""

    def __init__(self, out: Any) -> None:
        self._out = out
        self._digest = xxh3_128()
        self._size = self._lines = 0

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: Buffer, /) -> int:
        view = memoryview(data)
        self._out.write(view)
        self._digest.update(view)
        self._size += view.nbytes
        self._lines += (data if isinstance(data, bytes) else view.tobytes()).count(b"\n")
        return view.nbytes

    def describe(self, description: ExportDescription, shape: bytes = b"") -> bytes:
        """Return the JSON of a description that applies to what was written so far."""
        digest = self._digest.copy()
        digest.update(shape)
        lines = 0 if description.format == "parquet" else self._lines
        return msgspec.json.encode(
            msgspec.structs.replace(description, bytes=self._size, digest=digest.hexdigest(), lines=lines)
        )


def shape_of(names: list[str], rows: int) -> bytes:
    """Return what a program can change in a Parquet file without changing its first bytes."""
    return msgspec.json.encode([names, rows])


class _DescriptionNumber(msgspec.Struct):
    shardkv_table_export: int


def parse_description(data: bytes, name: str) -> ExportDescription:
    """`name`: that of the exported file. Raises InvalidArgument."""
    try:
        number = msgspec.json.decode(data, type=_DescriptionNumber).shardkv_table_export
        if number != FORMAT:
            raise InvalidArgument(
                f"The export {name} has format {number}, but this version reads only format {FORMAT}.",
                hint="Upgrade shardkv.",
            )
        return msgspec.json.decode(data, type=ExportDescription)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidArgument(
            f"The description of the export {name} is damaged: {error}.",
            hint=f"Copy or export it again, with any file {name}{SUFFIX}.",
        ) from None


def has_digest(file: IO[bytes], description: ExportDescription, shape: bytes = b"") -> bool:
    """Return whether a file starts with the bytes that a description was written for."""
    digest, left = xxh3_128(), description.bytes
    file.seek(0)
    while left > 0 and (chunk := file.read(min(left, 8 * MIB))):
        digest.update(chunk)
        left -= len(chunk)
    digest.update(shape)
    return digest.hexdigest() == description.digest


def sign_of_a_cut(file: IO[bytes], description: ExportDescription) -> str:
    """Return why a text file that is shorter than its export may be cut off, if it may. Edits can shorten it too."""
    file.seek(0)
    lines, last = 0, b""
    while chunk := file.read(8 * MIB):
        if not last and re.match(COMPRESSED, chunk):  # it shows a cut by itself
            return ""
        lines, last = lines + chunk.count(b"\n"), chunk[-1:]
    is_inside = last not in (b"", b"\n")
    if is_inside and description.format in DELIMITER_OF:
        return "ends inside a line"
    return (
        f"has {lines + is_inside:,} of its {description.lines:,} lines" if lines + is_inside < description.lines else ""
    )


def description_path(file: str) -> str:
    """Return where the description of a local file is. It lies beside the target of a link."""
    return (os.path.realpath(file) if os.path.islink(file) else file) + SUFFIX
