"""Results and errors of Redis commands, and their encoding in RESP2 and RESP3. Pure.

A result is bytes (a bulk string), str (a simple string), int, None, a list, a dict, or one of the classes here.
Programs match the text of errors, so those that Redis also has are worded as there.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any

from shardkv.base.units import parse_number

OK = "OK"
NO_ARRAY = sentinel("NO_ARRAY")
"""The result of an EXEC whose watched keys have changed."""

SYNTAX = "syntax error"
NOT_AN_INTEGER = "value is not an integer or out of range"
OVERFLOW = "increment or decrement would overflow"

_NIL = {2: b"$-1\r\n", 3: b"_\r\n"}
_CONTROLS_TO_SPACES = bytes.maketrans(bytes(range(32)), b" " * 32)


class RedisError(Exception):
    """An error reply. `code` is its first word."""

    def __init__(self, message: str, code: str = "ERR") -> None:
        super().__init__(f"{code} {message}")


class Verbatim(bytes):
    """Text of several lines, which redis-cli prints as it is."""


class Encoded(bytes):
    """A whole reply, which is sent as it is."""


def encode(result: Any, protocol: int) -> bytes:
    """Encode a result in RESP2 or RESP3."""
    if result is None:
        return _NIL[protocol]
    if isinstance(result, bytes):
        if type(result) is Encoded:
            return result
        if protocol == 3 and isinstance(result, Verbatim):
            return b"=%d\r\ntxt:%b\r\n" % (len(result) + 4, result)
        return b"$%d\r\n%b\r\n" % (len(result), result)
    if isinstance(result, int):
        return b":%d\r\n" % result
    if isinstance(result, str):
        return b"+%b\r\n" % result.encode()
    if isinstance(result, RedisError):
        return b"-%b\r\n" % str(result).encode(errors="replace").translate(_CONTROLS_TO_SPACES)
    if result is NO_ARRAY:
        return b"*-1\r\n" if protocol == 2 else _NIL[3]
    items = list(chain.from_iterable(result.items())) if isinstance(result, dict) else result
    header = b"%%%d\r\n" % len(result) if protocol == 3 and isinstance(result, dict) else b"*%d\r\n" % len(items)
    return header + b"".join([encode(item, protocol) for item in items])


def encode_pushes(pushes: Sequence[Sequence[Any]], protocol: int) -> bytes:
    """Encode messages for a subscriber, or the confirmations of its commands. In RESP2 they are plain arrays."""
    marker = b">" if protocol == 3 else b"*"
    return b"".join([marker + encode(push, protocol)[1:] for push in pushes])


def encode_values(values: Sequence[bytes | None], protocol: int) -> list[bytes]:
    """Encode each of these values."""
    nil = _NIL[protocol]
    return [nil if value is None else b"$%d\r\n%b\r\n" % (len(value), value) for value in values]


def to_integer(word: bytes, message: str = NOT_AN_INTEGER) -> int:
    """Parse a signed 64-bit integer. Raises RedisError."""
    number = parse_number(word)
    if number is None:
        raise RedisError(message)
    return number


def shown(word: bytes) -> str:
    """Return the start of a word, for a message."""
    return word[:128].decode(errors="replace")


def wrong_arity(name: bytes) -> RedisError:
    """Return the error for a command with too few or too many words."""
    return RedisError(f"wrong number of arguments for '{shown(name).lower()}' command")
