"""`Lines`: the text of a file, with the position that errors name and at which an import resumes.

Invariants: `offset`, `number` and `digest()` describe exactly the text that was taken, as UTF-8, however far the reader
has looked ahead. `row_bytes_max` bounds the memory.
"""

import re
from collections.abc import Iterator
from typing import BinaryIO

import xxhash

from shardkv.errors import InvalidArgument
from shardkv.importing.decoding import CHUNK_BYTES, ENCODING_HINT, Undecodable, utf8_chunks
from shardkv.limits import DEFAULT_LIMITS, Limits

BOM = "\ufeff"
ROW_BYTES_MAX = 24 * 1024 * 1024
"""Enough for a value of the maximum size as base64."""
_ENDS_WITH_CR = re.compile(rb'(?:[^"\r\n]++|"[^"]*+")*+\r++[^\n]')


def row_bytes_max(limits: Limits) -> int:
    """Return the size from which a row of any format is refused before it is converted."""
    return max(ROW_BYTES_MAX, limits.value_bytes_max * 3 // 2)


class BadRow(InvalidArgument):
    """A row that cannot be stored. The message has the line number and the reason."""


class Lines:
    """The lines of a binary file. Raises BadRow."""

    def __init__(self, file: BinaryIO, name: str, encoding: str | None = None, limits: Limits = DEFAULT_LIMITS) -> None:
        self.limits = limits if limits.value_bytes_max > DEFAULT_LIMITS.value_bytes_max else DEFAULT_LIMITS
        """The limits for parsing. Lower ones apply only to what is stored."""
        self.row_bytes_max = row_bytes_max(limits)
        self.name = name
        self.offset = 0
        self.number = 0
        """The line on which the last text that was taken starts."""
        self.detected: list[str] = []
        """How the file differs from plain UTF-8."""
        self.ahead = bytearray()
        """Text that was read but not taken yet."""
        self.newline = b"\n"
        self._newlines = 0
        self._digest = xxhash.xxh3_64()
        self._chunks = utf8_chunks(file, encoding, self.detected)
        self.read_more()
        if self.ahead.startswith(BOM.encode()):
            self.take(len(BOM.encode()))
        if _ENDS_WITH_CR.match(self.ahead):
            self.newline = b"\r"

    def __iter__(self) -> Iterator[str]:
        while size := self.line_end():
            yield self.take_text(size)

    def line_end(self, start: int = 0) -> int:
        """Return the size of `ahead` through the first newline from `start`, or to the end of the file."""
        while not (size := self.ahead.find(self.newline, start) + 1):
            if not self.read_more():
                return len(self.ahead)
        return size

    def read_more(self) -> bool:
        """Extend `ahead`, which holds an incomplete row. Returns False at the end of the file."""
        before = len(self.ahead)
        if before > self.row_bytes_max:
            raise self._too_long()
        # Doubling keeps the repeated searches through a long row linear.
        wanted = min(max(CHUNK_BYTES, 2 * before), self.row_bytes_max + 1)
        try:
            for chunk in self._chunks:
                self.ahead += chunk
                if len(self.ahead) >= wanted:
                    break
        except Undecodable as error:
            line = self._newlines + self.ahead.count(self.newline) + error.lines_ahead + 1
            raise self.bad(error.why, error.hint, line=line) from None
        except OSError as error:
            raise self.bad(
                f"reading failed ({error.strerror or error})", "Check the file.", line=self._newlines + 1
            ) from None
        return len(self.ahead) > before

    def take(self, size: int) -> bytearray:
        """Remove `size` bytes from `ahead`, and return them."""
        data = self.ahead[:size]
        del self.ahead[:size]
        self.number = self._newlines + 1
        self._newlines += data.count(self.newline)
        self.offset += len(data)
        self._digest.update(data)
        return data

    def peek_lines(self, lines_max: int, bytes_max: int) -> list[bytes]:
        """Return the next complete lines in `ahead`, without their newlines. It neither takes nor reads anything."""
        return bytes(self.ahead[:bytes_max]).split(self.newline, lines_max)[:-1]

    @property
    def next_number(self) -> int:
        """The line on which `ahead` starts."""
        return self._newlines + 1

    def take_text(self, size: int) -> str:
        """Take a line or a row of `size` bytes."""
        if size > self.row_bytes_max:
            raise self._too_long()
        data = self.take(size)
        try:
            return data.decode()
        except UnicodeDecodeError as error:
            line = self.number + data.count(self.newline, 0, error.start)
            why = f"it is not UTF-8 text (the byte {data[error.start]:#x} suggests an 8-bit encoding)"
            raise self.bad(why, ENCODING_HINT, line=line) from None

    def skip(self, offset: int) -> bool:
        """Skip to `offset`, where an earlier import stopped. Returns False if the file is shorter."""
        while self.offset < offset and (self.ahead or self.read_more()):
            self.take(offset - self.offset)
        return self.offset >= offset

    def digest(self) -> str:
        """Return the digest of all bytes taken or skipped so far."""
        return self._digest.hexdigest()

    def bad(self, why: str, hint: str = "Correct the line.", *, line: int = 0) -> BadRow:
        """Return an error for `line`; by default, for the text that was taken last."""
        line = line or self.number
        return BadRow(f"{self.name}, line {line}: {why}.", detail={"line": line}, hint=hint)

    def _too_long(self) -> BadRow:
        why = f"it is longer than {self.row_bytes_max >> 20} MiB"
        return self.bad(why, "Split it into smaller rows.", line=self._newlines + 1)
