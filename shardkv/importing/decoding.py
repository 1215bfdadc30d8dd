"""Turns a file into chunks of UTF-8: recognizes gzip, zstd and Unicode by content. Never seeks, so pipes work.

Invariant: an 8-bit encoding is never guessed, because every guess would succeed. UTF-8 passes through unchecked.
"""

import codecs
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import BinaryIO

import zstandard

from shardkv.errors import InvalidArgument

CHUNK_BYTES = 256 * 1024
HEAD_BYTES = 256
GZIP = b"\x1f\x8b"
ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""A frame, or a skippable one, with which pzstd starts."""
ZSTD_STEP_BYTES = 1024
"""The library has no limit on the output of a step. This much input gives at most 32 MiB."""
MARKS = {  # UTF-32 first, because its mark starts with that of UTF-16
    codecs.BOM_UTF32_LE: "UTF-32-LE",
    codecs.BOM_UTF32_BE: "UTF-32-BE",
    codecs.BOM_UTF16_LE: "UTF-16-LE",
    codecs.BOM_UTF16_BE: "UTF-16-BE",
}
_FROM_REDIS = (
    "Import from a running Redis: `shardkv import redis://HOST:PORT/DB`. If none has this data, start one on a copy "
    "of its folder: `redis-server --port 6380 --dir FOLDER {}`."
)
ARROW = rb"ARROW1\0\0|\xff\xff\xff\xff"
"""A file, which is also Feather of version 2, or a stream."""
_AS_A_FILE = "Name the file itself, without a pipe, gzip or --format."
_CONVERT = "Convert it to Parquet or CSV."
NOT_TEXT = {
    rb"PK\x03\x04": ("a workbook or another zip archive", "Save the sheet as CSV, or unpack the archive."),
    rb"\xd0\xcf\x11\xe0": ("an Excel workbook", "Save the sheet as CSV."),
    rb"PAR1\x15": ("Parquet", _AS_A_FILE),
    ARROW: ("in the format of Arrow", _AS_A_FILE),
    rb"(?s)PARE.{0,3}\0": ("encrypted Parquet", "Write it again without encryption."),
    rb"FEA1\0": ("Feather of version 1", _CONVERT),
    rb"(?s)ORC.{0,16}[\0\x02-\x08]": ("ORC", _CONVERT),  # 1 is Hive's delimiter
    rb"Obj\x01(?!\w)": ("Avro", _CONVERT),
    rb"SQLite format 3\0": ("a database of SQLite", _CONVERT),
    rb"\x04\x22\x4d\x18": ("compressed with LZ4", "Run `lz4cat FILE | shardkv import -`."),
    rb"\xfd7zXZ\x00": ("compressed with xz", "Run `xzcat FILE | shardkv import -`."),
    rb"BZh[1-9]1AY&SY": ("compressed with bzip2", "Run `bzcat FILE | shardkv import -`."),
    rb"(?:#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bhi]\b|(?s:REDIS.*aof-\w+\xc0\x01)": (
        "an AOF file of Redis",
        _FROM_REDIS.format("--appendonly yes") + " FOLDER contains appendonlydir or appendonly.aof.",
    ),
    rb"(?:REDIS\d{4}|VALKEY\d{3})[\xf4-\xff]": ("an RDB file of Redis", _FROM_REDIS.format("--dbfilename NAME")),
}
ENCODING_HINT = "Pass its encoding, such as --encoding cp1252, or save the file as UTF-8."


class Undecodable(Exception):
    """The rest of a file is unreadable. `lines_ahead`: complete lines between the last chunk and the fault."""

    def __init__(self, why: str, hint: str, lines_ahead: int = 0) -> None:
        self.why, self.hint, self.lines_ahead = why, hint, lines_ahead


def utf8_chunks(file: BinaryIO, encoding: str | None, detected: list[str]) -> Iterator[bytes]:
    """Yield the text of the file as UTF-8, and add what was recognized to `detected`. Raises Undecodable."""
    head, chunks = _peek(iter(partial(file.read, CHUNK_BYTES), b""))
    if head.startswith(GZIP):
        detected.append("gzip")
        head, chunks = _peek(_gunzip(chunks))
    if ZSTD.match(head):
        detected.append("zstd")
        head, chunks = _peek(_unzstd(chunks))
    for magic, (what, hint) in NOT_TEXT.items():
        if re.match(magic, head):
            raise Undecodable(f"the file is {what}", hint)
    name = None if encoding is None else _canonical(encoding)
    found = _wide_encoding(head)
    if found and name in (None, found[:6].lower()):  # "utf-16" leaves the byte order open
        encoding = found
    if encoding is None or name in ("utf-8", "utf-8-sig"):
        if head.startswith(codecs.BOM_UTF8):
            detected.append("UTF-8 with a byte order mark")
        yield from chunks
    else:
        detected.append(encoding)
        yield from _transcode(chunks, encoding)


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


def _wide_encoding(head: bytes) -> str | None:
    """Recognize UTF-16 or UTF-32 by its mark, or UTF-16 by the zero bytes in the first line."""
    for mark, name in MARKS.items():
        if head.startswith(mark):
            return name
    line = head[: max(4, len(head.partition(b"\n")[0]))]
    even, odd = line[::2].count(0), line[1::2].count(0)
    return "UTF-16-LE" if odd > 2 * even else "UTF-16-BE" if even > 2 * odd else None


def _gunzip(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress all members of a gzip file, in chunks of bounded size."""
    hint = "Copy or create the file again."
    member = zlib.decompressobj(16 + zlib.MAX_WBITS)
    for data in chunks:
        while data := data.lstrip(b"\0") if member.eof else data:  # zeros may pad a member
            if member.eof:
                member = zlib.decompressobj(16 + zlib.MAX_WBITS)
            try:
                yield member.decompress(data, CHUNK_BYTES)
            except zlib.error as error:
                raise Undecodable(f"the gzip data is damaged ({error})", hint) from None
            data = member.unused_data if member.eof else member.unconsumed_tail
    if not member.eof:
        raise Undecodable("the gzip data is cut off", hint)


def _unzstd(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress all frames. The library's own reader would take a file that is cut off for a complete one."""
    hint = "Copy or create the file again."
    decompressor = zstandard.ZstdDecompressor()
    frame = decompressor.decompressobj()
    for data in chain.from_iterable(_slices(chunk, ZSTD_STEP_BYTES) for chunk in chunks):
        while data:
            if frame.eof:
                frame = decompressor.decompressobj()
            try:
                yield from _slices(frame.decompress(data), CHUNK_BYTES)
            except zstandard.ZstdError as error:
                if "too much memory" in str(error):
                    hint = "Run `zstdcat --long=31 FILE | shardkv import -`."
                    raise Undecodable("the zstd data has a window of more than 128 MiB", hint) from None
                raise Undecodable(f"the zstd data is damaged ({error})", hint) from None
            data = frame.unused_data
    if not frame.eof:
        raise Undecodable("the zstd data is cut off", hint)


def _slices(data: bytes, size: int) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


def _transcode(chunks: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        for chunk in chunks:
            yield decoder.decode(chunk).encode()
        yield decoder.decode(b"", final=True).encode()
    except UnicodeDecodeError as error:
        lines = error.object[: error.start].decode(encoding, "replace").count("\n")
        raise Undecodable(f"it is not {encoding} text ({error.reason})", ENCODING_HINT, lines) from None
    except UnicodeError as error:
        raise Undecodable(f"it is not {encoding} text ({error})", ENCODING_HINT) from None
