"""Turns a file into chunks of UTF-8, whatever its compression and encoding. Never seeks, so pipes work.

Invariant: an 8-bit encoding is never guessed, because every guess would succeed. UTF-8 passes through unchecked.
"""

import codecs
import io
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, BinaryIO, cast
lazy import bz2
lazy import lzma

lazy from xopen import xopen

from shardkv.base.text_files import MARKED, unicode_encoding
from shardkv.errors import InvalidArgument, ShardKVError

CHUNK_BYTES = 256 * 1024
HEAD_BYTES = 512
"""The header of a tar archive."""
SKIPPABLE_FRAME = rb"[\x50-\x5f]\x2a\x4d\x18"
"""zstd may start with one, as the files of pzstd do. xopen does not recognize it."""
COMPRESSED = rb"\x1f\x8b|\x28\xb5\x2f\xfd|\xfd7zXZ\0|BZh[1-9](?:1AY&SY|\x17rE8P\x90)|" + SKIPPABLE_FRAME
"""gzip, zstd, xz and bzip2. xopen alone would take any text that starts with BZh for bzip2."""
_FROM_REDIS = (
    "Import from a running Redis: `shardkv import redis://HOST:PORT/DB`. If none has this data, start one on a copy "
    "of its folder: `redis-server --port 6380 --dir FOLDER {}`."
)
ARROW = rb"ARROW1\0\0|\xff\xff\xff\xff"
"""A file, which is also Feather of version 2, or a stream."""
_AS_A_FILE = "Name the file itself, without a pipe, compression or --format."
_CONVERT = "Convert it to Parquet or CSV."
_UNPACK = "Unpack it, and import its files or their folder."
NOT_TEXT = {
    rb"(?s).{257}ustar(?:\x0000|  \0)": ("a tar archive", _UNPACK),
    rb"7z\xbc\xaf\x27\x1c": ("a 7z archive", _UNPACK),
    rb"Rar!\x1a\x07": ("a RAR archive", _UNPACK),
    rb"PK\x03\x04|PK\x05\x06|PK\x07\x08": (
        "a workbook or another zip archive",
        "Save the sheet as CSV, or unpack the archive.",
    ),
    rb"\xd0\xcf\x11\xe0": ("an Excel workbook", "Save the sheet as CSV."),
    rb"PAR1\x15": ("Parquet", _AS_A_FILE),
    ARROW: ("in the format of Arrow", _AS_A_FILE),
    rb"(?s)PARE.{0,3}\0": ("encrypted Parquet", "Write it again without encryption."),
    rb"FEA1\0": ("Feather of version 1", _CONVERT),
    rb"(?s)ORC.{0,16}[\0\x02-\x08]": ("ORC", _CONVERT),  # 1 is Hive's delimiter
    rb"Obj\x01(?!\w)": ("Avro", _CONVERT),
    rb"SQLite format 3\0": ("a database of SQLite", _CONVERT),
    COMPRESSED: ("compressed twice", "Unpack it once, and import the result."),
    rb"\x04\x22\x4d\x18": ("compressed with LZ4", "Run `lz4cat FILE | shardkv import -`."),
    rb"\x1f\x9d|LZIP\x01|\x89LZO\0|\x5d\0\0.\0|\xff\x06\0\0sNaPpY": (
        "compressed with compress, lzip, lzop, lzma or Snappy",
        "Unpack it, and import the result.",
    ),
    rb"(?:#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bhi]\b|(?s:REDIS.*aof-\w+\xc0\x01)": (
        "an AOF file of Redis",
        _FROM_REDIS.format("--appendonly yes") + " FOLDER contains appendonlydir or appendonly.aof.",
    ),
    rb"(?:REDIS\d{4}|VALKEY\d{3})[\xf4-\xff]": ("an RDB file of Redis", _FROM_REDIS.format("--dbfilename NAME")),
}
ENCODING_HINT = "Pass its encoding, such as --encoding cp1252, or save the file as UTF-8."
_COPY_AGAIN = "Copy or create the file again."


class Undecodable(Exception):
    """The rest of a file is unreadable. `lines_ahead`: complete lines between the last chunk and the fault."""

    def __init__(self, why: str, hint: str, lines_ahead: int = 0) -> None:
        self.why, self.hint, self.lines_ahead = why, hint, lines_ahead


def utf8_chunks(file: BinaryIO, encoding: str | None, detected: list[str]) -> Iterator[bytes]:
    """Yield the text of the file as UTF-8, and add what was recognized to `detected`. Raises Undecodable."""
    head, chunks = _peek(_decompress(file, detected))
    for magic, (what, hint) in NOT_TEXT.items():
        if re.match(magic, head):
            raise Undecodable(f"the file is {what}", hint)
    name = "" if encoding is None else _canonical(encoding)
    found = unicode_encoding(head)
    if found in MARKED or found.startswith(name):  # --encoding utf-16 leaves the byte order open
        name = found
    if encoding is None and name == "utf-8" and re.match(rb"[^\n]*\n?\0", head):
        raise Undecodable("it has a zero byte", "If the file is text, pass its encoding, such as --encoding utf-16-le.")
    if name in ("utf-8", "utf-8-sig"):
        if found == "utf-8-sig":
            detected.append("UTF-8 with a byte order mark")
        yield from chunks
        return
    shown = name.upper() if name.startswith("utf") else encoding or name
    detected.append(shown)
    if found in MARKED:
        yield codecs.BOM_UTF8  # the offsets in progress files count the mark
    try:
        yield from map(str.encode, codecs.iterdecode(chunks, name))
    except UnicodeDecodeError as error:
        lines = error.object[: error.start].decode(error.encoding, "replace").count("\n")
        hint = _COPY_AGAIN if found in MARKED else ENCODING_HINT  # --encoding does not override a mark
        raise Undecodable(f"it is not {shown} text ({error.reason})", hint, lines) from None
    except UnicodeError as error:
        raise Undecodable(f"it is not {shown} text ({error})", ENCODING_HINT) from None


def _canonical(encoding: str) -> str:
    with suppress(LookupError, ValueError):
        "a".encode(encoding)  # also rejects codecs that are not for text, such as base64
        name = codecs.lookup(encoding).name
        if name not in ("idna", "punycode"):  # these are for host names
            return name
    raise InvalidArgument(f"Unknown encoding {encoding!r}.", hint="Examples: utf-8, utf-16, cp1252.")


def _peek(chunks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return the first bytes, and all chunks."""
    head = b""
    for chunk in chunks:
        head += chunk
        if len(head) >= HEAD_BYTES:
            break
    return head[:HEAD_BYTES], chain([head], chunks)


class _Source(io.RawIOBase):
    """A file as xopen needs it. It has no name, because xopen would trust a suffix more than the content."""

    def __init__(self, head: bytes, chunks: Iterator[bytes]) -> None:
        self._head, self._chunks = head, chunks
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def peek(self, size: int) -> bytes:
        return self._head

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


def _decompress(file: BinaryIO, detected: list[str]) -> Iterator[bytes]:
    head, chunks = _peek(iter(partial(file.read, CHUNK_BYTES), b""))
    if not re.match(COMPRESSED, head):
        yield from chunks
        return
    detected.append("compression")
    try:
        if head.startswith((b"\xfd", b"B")):
            yield from _streams(bz2.BZ2Decompressor if head.startswith(b"B") else lzma.LZMADecompressor, chunks)
        else:
            form: Any = "zst" if re.match(SKIPPABLE_FRAME, head) else None
            opened: Any = xopen(cast(BinaryIO, _Source(head, chunks)), "rb", threads=0, format=form)
            yield from iter(partial(opened.read1, CHUNK_BYTES), b"")
    except EOFError:
        raise Undecodable("the compressed data is cut off", _COPY_AGAIN) from None
    except Exception as error:  # each format has its own class of errors
        if isinstance(error, ShardKVError | MemoryError) or getattr(error, "errno", None):
            raise
        raise Undecodable(f"the compressed data is damaged ({error})", _COPY_AGAIN) from None


def _streams(new_stream: Callable[[], Any], chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress xz or bzip2. Their file objects fail at the zeros that may pad a stream, and ignore a damaged one."""
    stream = None
    for chunk in chunks:
        data = chunk
        while (stream and (data or not stream.needs_input)) or (not stream and (data := data.lstrip(b"\0"))):
            stream = stream or new_stream()
            yield stream.decompress(data, CHUNK_BYTES)
            data, stream = (stream.unused_data, None) if stream.eof else (b"", stream)
    if stream:
        raise EOFError
