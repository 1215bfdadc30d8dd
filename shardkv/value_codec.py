"""Codecs: the conversion between a program's values and stored bytes, for the clients and the engine. Pure.

Invariants: the built-in codecs store a 64-bit integer as decimal text, so `put`, `get` and `incr` agree on it. A
failure of any codec raises InvalidArgument. Keys never pass through a codec.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, Protocol

import msgspec

from shardkv.base.units import encode_number, format_number, in_range, parse_number
from shardkv.errors import InvalidArgument
from shardkv.json_values import json_text
from shardkv.public import public

CodecName = Literal["json", "msgpack"]


@public("shardkv")
class Codec[Item](Protocol):
    """An object that converts values of one type to bytes, and back.

    A codec converts values only, never keys. Type checkers take the value type from it: a client whose codec converts
    `User` is a `Client[bytes, User, User]`. There is no pickle codec, because it would let any writer run code in every
    reader.

    The built-in codecs preserve None, booleans, 64-bit integers, finite floats, strings, lists, and dicts with string
    keys. Other values change or are rejected:

    | you write | `"json"` returns | `"msgpack"` returns |
    |---|---|---|
    | a number of numpy | an int, float or bool | an int, float or bool |
    | a tuple | a list | a list |
    | a set | rejected | a list |
    | a dict with integer keys | a dict with string keys | the same value |
    | bytes, NaN, infinity | rejected | the same value |
    | an integer beyond 64 bits | the same value | rejected |
    | a `datetime` with a time zone | rejected | the same moment, in UTC |
    | a naive `datetime`, a `date`, `timedelta`, `Decimal` or `UUID` | rejected | a string |
    | a member of an `Enum` | rejected; its value for an `IntEnum` or `StrEnum` | its value |
    | a dataclass | rejected | a dict |
    | a pydantic model | rejected | rejected |

    - A value that cannot be encoded or decoded raises InvalidArgument. After a read or a `pop`, `detail["value"]` has
      the stored bytes. A blocking scan can then continue with the next row. To continue an asyncio scan, start a new
      one from its `cursor`.
    - To distinguish a stored None from a missing key, pass a `default` to `get`.
    - Counters and locks bypass your own codec. Read a counter with `incr(key, 0)`, and keep both out of the ranges that
      you scan.
    - The built-in codecs store an integer as decimal text, so that `put`, `get` and `incr` agree. Other msgpack
      libraries store a bare integer from 48 to 57 as one byte, which is also the text of a digit, so "msgpack" reads it
      as 0 to 9.
    """

    def encode(self, value: Item, /) -> bytes | str: ...

    def decode(self, data: bytes, /) -> Item: ...


class LockValue(str):
    """The value of a lock's key. It bypasses a program's own codec, which may not accept strings."""

    __slots__ = ()


class CheckedCodec:
    """A codec whose failures raise InvalidArgument."""

    def __init__(self, name: str, encode: Callable[[Any], bytes | str], decode: Callable[[bytes], Any]) -> None:
        self._name = name
        self._encode = encode
        self._decode = decode

    def encode(self, value: Any) -> bytes:
        """Return the bytes to store for `value`."""
        try:
            data = self._encode(value)
            if type(data) is bytes:
                return data
            return data.encode() if isinstance(data, str) else memoryview(data).tobytes()
        except Exception as error:
            raise InvalidArgument(
                f"The codec {self._name} cannot encode this {type(value).__name__}: {error!s:.200}.",
                hint="Convert the value, or use a codec that supports it.",
            ) from error

    def encode_many(self, values: Iterable[Any]) -> list[bytes]:
        """Return the bytes to store for each of `values`."""
        if isinstance(values, str | bytes | Mapping) or not isinstance(values, Iterable):
            raise InvalidArgument(f"Expected a list of values, got one {type(values).__name__}.")
        return list(map(self.encode, values))

    def decode(self, data: bytes) -> Any:
        """Return the value that `data` stores. An error has the bytes in `detail["value"]`, so `pop` loses nothing."""
        try:
            return self._decode(data)
        except Exception as error:
            raise InvalidArgument(
                f"The codec {self._name} cannot decode {data[:40]!r}: {error!s:.200}.",
                detail={"value": data},
                hint="Read it with the codec that wrote it, or without a codec.",
            ) from error


def to_codec(codec: CodecName | Codec[Any] | None) -> CheckedCodec | None:
    """Check the argument `codec`. Raises InvalidArgument."""
    if codec is None or isinstance(codec, CheckedCodec):
        return codec
    if codec == "json":
        # msgspec's encoder would silently turn NaN into null, and bytes into a string.
        return CheckedCodec("json", json_text, msgspec.json.decode)
    if codec == "msgpack":
        return CheckedCodec("msgpack", _to_msgpack, _from_msgpack)
    encode, decode = getattr(codec, "encode", None), getattr(codec, "decode", None)
    if not (callable(encode) and callable(decode)):
        raise InvalidArgument(
            f"Unknown codec {codec!r:.60}.", hint='Pass "json", "msgpack", or an object with encode and decode.'
        )
    name = getattr(codec, "__name__", type(codec).__name__)
    return CheckedCodec(name, lambda value: value if type(value) is LockValue else encode(value), decode)


_MSGPACK_INTEGERS = frozenset((*range(0x80), *range(0xCC, 0xD4), *range(0xE0, 0x100)))
"""First bytes of integers. A test of the value's type would miss enums, which are also encoded as integers."""


def _to_msgpack(value: Any) -> bytes:
    data = msgspec.msgpack.encode(str(value) if type(value) is LockValue else value, enc_hook=encode_number)
    if data[0] in _MSGPACK_INTEGERS and in_range(number := msgspec.msgpack.decode(data)):
        return format_number(number)
    return data


def _from_msgpack(data: bytes) -> Any:
    number = parse_number(data)
    return msgspec.msgpack.decode(data) if number is None else number
