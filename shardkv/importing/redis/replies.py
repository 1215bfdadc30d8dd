"""Reads the replies of a Redis server, in RESP2.

    reply = ("+" text | "-" text | ":" number | "$-1" | "*-1") CRLF | "$" length CRLF bytes CRLF | "*" count CRLF reply*

Invariant: a string past the limit of a value is skipped in pieces, and never held in memory.
"""

from typing import Any, BinaryIO, NamedTuple

from shardkv.limits import DEFAULT_LIMITS
from shardkv.units import parse_number

LINE_BYTES_MAX = 64 * 1024
SKIP_BYTES = 1024 * 1024
NESTING_MAX = 4
"""That of the reply to HELLO, which lists the arguments of each module."""


class ErrorReply(NamedTuple):
    text: str


class Skipped(NamedTuple):
    """A string that is longer than any key or value of shardkv."""

    size: int


def read_reply(stream: BinaryIO, depth: int = 0) -> Any:
    """Return the next reply: bytes, str for a status, int, None, a list, ErrorReply or Skipped.

    Raises EOFError if the stream ends, and ValueError if it is not RESP2.
    """
    line = stream.readline(LINE_BYTES_MAX)
    if not line.endswith(b"\n") and len(line) < LINE_BYTES_MAX:
        raise EOFError
    kind, text = line[:1], line[1:-2]
    if not line.endswith(b"\r\n"):
        raise ValueError("A line does not end in CR LF.")
    if kind in (b"+", b"-"):
        return text.decode(errors="replace") if kind == b"+" else ErrorReply(text.decode(errors="replace"))
    number = parse_number(text)
    if number is not None and kind == b":":
        return number
    if number is None or number < -1 or kind not in (b"$", b"*"):
        raise ValueError("A line starts no reply.")
    if number == -1:
        return None
    if kind == b"*" and depth == NESTING_MAX:
        raise ValueError("A reply is nested too deeply.")
    return _read_string(stream, number) if kind == b"$" else [read_reply(stream, depth + 1) for _ in range(number)]


def _read_string(stream: BinaryIO, size: int) -> bytes | Skipped:
    string: bytes | Skipped = Skipped(size)
    if size <= DEFAULT_LIMITS.value_bytes_max:
        string = _read_exactly(stream, size)
    else:
        for at in range(0, size, SKIP_BYTES):
            _read_exactly(stream, min(SKIP_BYTES, size - at))
    if _read_exactly(stream, 2) != b"\r\n":
        raise ValueError("A string is longer than its length says.")
    return string


def _read_exactly(stream: BinaryIO, size: int) -> bytes:
    data = stream.read(size)
    if len(data) < size:
        raise EOFError
    return data
