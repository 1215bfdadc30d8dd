"""Splits the bytes from a Redis client into commands, each a sequence of words. Pure.

    command = "*" count CRLF ("$" length CRLF bytes CRLF)*
            | words LF                                       inline, as typed

Invariants: a count or length past its limit is refused from the header alone. A value is copied once, however it
arrives. One call parses about WINDOW_BYTES, or one long word. The commands before an error are returned first.
"""

import re
from collections.abc import Sequence
from contextlib import suppress

from shardkv.base.units import parse_number
from shardkv.errors import RemoteProtocolError
from shardkv.limits import Limits

Words = Sequence[bytes]

WORDS_MAX = 1024 * 1024
LINE_BYTES_MAX = 64 * 1024
HEADER_BYTES_MAX = 32
WINDOW_BYTES = 64 * 1024
WORD_OVERHEAD_BYTES = 48
"""Memory of a word in addition to its bytes."""
OPTION_WORDS_MAX = 4
"""The number of words after a long one that are taken to be short, like the options of a SET."""

LENGTH_HEADERS = [b"$%d" % length for length in range(2048)]
_length_header = LENGTH_HEADERS.__getitem__
_COUNTS = {b"*%d" % count: count for count in range(1, 1025)}
_INLINE_WORD = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED = bytes.maketrans(b"nrtba", b"\n\r\t\b\a")


class Parser:
    """The parser of one connection. Append received data to `buffer`."""

    def __init__(self, limits: Limits) -> None:
        self.buffer = bytearray()
        self.held_bytes = 0
        """Memory of the words of an incomplete command, which are no longer in the buffer."""
        self._word_bytes_max = max(limits.value_bytes_max, limits.key_bytes_max)
        self._command_bytes_max = limits.frame_bytes_max
        self._window_bytes = min(WINDOW_BYTES, self._word_bytes_max, limits.frame_bytes_max // 8)
        self._words: list[bytes] = []
        self._missing_words = 0

    @property
    def has_more(self) -> bool:
        """Whether any part of another command has arrived."""
        return bool(self.buffer or self._missing_words)

    def missing_bytes(self) -> int | None:
        """Return how much is still to come of the last long word of a command. None: no such word has started."""
        if 0 < self._missing_words <= 1 + OPTION_WORDS_MAX:
            with suppress(RemoteProtocolError):  # `take` reports it
                if (header := self._header(0, "bulk")) is not None:
                    length, start = header
                    return max(1, start + length - len(self.buffer))
        return None

    def drop_incomplete(self) -> None:
        """Free the words of a command that will never be complete."""
        self._words = []

    def take(self) -> list[Words] | None:
        """Return the next commands, possibly none yet; None: it needs more data. Raises RemoteProtocolError."""
        if not self._missing_words and (commands := self._take_uniform()):
            return commands
        if not self._missing_words and (commands := self._take_short()):
            return commands
        commands, at = [], 0
        try:
            while at <= self._window_bytes:
                end = self._take_word(at, commands) if self._missing_words else self._take_line(at, commands)
                if end is None:
                    break
                at = end
        except RemoteProtocolError:
            if not commands:  # else the next call meets it again
                raise
        finally:
            del self.buffer[:at]
        return commands if at else None

    def _take_uniform(self) -> list[Words]:
        """Parse the usual pipeline without Python code for each command: equally many short words, free of CRLF."""
        window = bytes(self.buffer[: self._window_bytes])
        if words := lone_command(window):
            del self.buffer[: len(window)]
            return [words]
        lines = window.split(b"\r\n")
        count = _COUNTS.get(lines[0], 0)
        stride = 2 * count + 1
        commands = (len(lines) - 1) // stride
        if not count or not commands:
            return []
        rest = b"\r\n".join(lines[commands * stride :])
        del lines[commands * stride :]
        if lines[::stride].count(lines[0]) != commands:
            return []
        del lines[::stride]
        words = lines[1::2]
        try:
            if list(map(LENGTH_HEADERS.__getitem__, map(len, words))) != lines[::2]:
                return []
        except IndexError:
            return []
        del self.buffer[: len(window) - len(rest)]
        return [words] if commands == 1 else list(zip(*[iter(words)] * count, strict=True))

    def _take_short(self) -> list[Words]:
        """Parse a short input of different commands, such as a MULTI block, without Python code for each word."""
        if len(self.buffer) >= min(len(LENGTH_HEADERS), self._window_bytes):
            return []
        lines, commands, at = bytes(self.buffer).split(b"\r\n"), list[Words](), 0
        while (count := _COUNTS.get(lines[at])) and (end := at + 2 * count + 1) < len(lines):
            words = lines[at + 2 : end : 2]
            if [*map(_length_header, map(len, words))] != lines[at + 1 : end : 2]:
                break
            commands.append(words)
            at = end
        del self.buffer[: sum(map(len, lines[:at])) + 2 * at]
        return commands

    def _take_line(self, at: int, commands: list[Words]) -> int | None:
        """Parse the first line of a command, and return where it ends; None: it is incomplete."""
        buffer = self.buffer
        if buffer.startswith(b"*", at):
            header = self._header(at, "multibulk")
            if header is None:
                return None
            if header[0] > WORDS_MAX:
                raise _error("invalid multibulk length")
            self._missing_words = max(0, header[0])
            return header[1]
        end = buffer.find(b"\n", at, at + LINE_BYTES_MAX)
        if end < 0:
            if len(buffer) - at >= LINE_BYTES_MAX:
                raise _error("too big inline request")
            return None
        if line := bytes(buffer[at:end]).strip():
            commands.append(_split_inline(line))
        return end + 1

    def _take_word(self, at: int, commands: list[Words]) -> int | None:
        """Parse a word, and return where it ends; None: it is incomplete."""
        buffer = self.buffer
        if at < len(buffer) and not buffer.startswith(b"$", at):
            raise _error(f"expected '$', got {chr(buffer[at])!a}")
        header = self._header(at, "bulk")
        if header is None:
            return None
        length, start = header
        if length < 0:
            raise _error("invalid bulk length")
        if length > self._word_bytes_max:
            raise _error(f"invalid bulk length: {length} bytes, the limit is {self._word_bytes_max}")
        if self.held_bytes + length > self._command_bytes_max:
            raise _error(f"the command is longer than the limit of {self._command_bytes_max} bytes")
        end = start + length
        if len(buffer) < end + 2:
            return None
        if not buffer.startswith(b"\r\n", end):
            raise _error("a bulk string is longer than its length says")
        self._words.append(bytes(memoryview(buffer)[start:end]))
        self.held_bytes += length + WORD_OVERHEAD_BYTES
        self._missing_words -= 1
        if not self._missing_words:
            commands.append(self._words)
            self._words, self.held_bytes = [], 0
        return end + 2

    def _header(self, at: int, kind: str) -> tuple[int, int] | None:
        """Return the number of a header, and where the header ends; None: it is incomplete."""
        end = self.buffer.find(b"\r\n", at, at + HEADER_BYTES_MAX)
        if end < 0 and len(self.buffer) - at < HEADER_BYTES_MAX:
            return None
        number = None if end < 0 else parse_number(bytes(self.buffer[at + 1 : end]))
        if number is None:
            raise _error(f"invalid {kind} length")
        return number, end + 2


def lone_command(data: bytes) -> list[bytes] | None:
    """Return the words if the data is exactly one short command, as from a client without a pipeline."""
    if len(data) >= len(LENGTH_HEADERS):
        return None
    lines = data.split(b"\r\n")
    words = lines[2::2]
    if lines[-1] or len(lines) != 2 * _COUNTS.get(lines[0], -1) + 2:
        return None
    return words if [*map(_length_header, map(len, words))] == lines[1:-1:2] else None


def _split_inline(line: bytes) -> list[bytes]:
    """Split a line into words, with the quotes and escapes of redis-cli."""
    words, at = [], 0
    while at < len(line):
        word = _INLINE_WORD.match(line, at)
        if word is None:
            raise _error("unbalanced quotes in request")
        plain, double_quoted, single_quoted = word.groups(b"")
        words.append(plain + _ESCAPE.sub(_unescape, double_quoted) + single_quoted.replace(b"\\'", b"'"))
        at = word.end()
    if words[0].lower() in (b"post", b"host:"):
        raise _error("this port does not speak HTTP")
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes((int(escape[1], 16),)) if escape[1] else escape[2].translate(_ESCAPED)


def _error(reason: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"Protocol error: {reason}")
