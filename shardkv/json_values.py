"""JSON values as stored bytes, for JSON lines and the classes in `compat`. Pure.

    stored = UTF-8                     a string, which all clients share
           | FF "json:" JSON text      any other value but null; UTF-8 never has the byte FF

This is a stored format: never change it.
"""

import json
import math
from collections.abc import Iterator
from itertools import accumulate
from typing import Any

from shardkv.base.units import plain_number
from shardkv.errors import InvalidArgument

MARKER = b"\xffjson:"
NESTING_MAX = 100
ELEMENTS_MAX = 500_000
"""Maximum number of elements of all arrays and objects in a text. Parsed, each takes up to 30 times its length."""
SLICE_BYTES = 256 * 1024

DEPTH_CHANGE = dict(zip(b"[{]},", (1, 1, -1, -1, 0), strict=True))
_NO_STRUCTURE = bytes(set(range(256)) - set(b"[{]},"))


def encode_key(key: object) -> bytes:
    """Return the stored form of a key. Raises InvalidArgument."""
    if not isinstance(key, str):
        raise InvalidArgument(f"A key must be a string, not {key!r:.60}.")
    return _to_utf8(key)


def decode_key(key: bytes) -> str:
    """Return a stored key as a string. Raises InvalidArgument if it is binary."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        raise _binary(f"The key {key[:60]!r}") from None


def encode_value(value: object) -> bytes:
    """Return the stored form of a value. Raises InvalidArgument."""
    if isinstance(value, str):
        return _to_utf8(value)
    if value is None:
        raise InvalidArgument("A value must not be null, which stands for a missing key.", hint="Delete the key.")
    text = compact_json(value)
    _check_structure(text, NESTING_MAX)
    return MARKER + text


def decode_value(key: bytes, stored: bytes) -> Any:
    """Return the value that is stored under `key`. Raises InvalidArgument if it is other binary data."""
    try:
        return parse_json(stored[len(MARKER) :]) if stored.startswith(MARKER) else stored.decode()
    except UnicodeDecodeError, InvalidArgument:
        raise binary_value(key) from None


def parse_json(text: bytes, *, nesting_max: int = NESTING_MAX) -> Any:
    """Parse JSON in UTF-8. Raises InvalidArgument, for too large a structure before it is built."""
    _check_structure(text, nesting_max)
    try:
        return _decode(text.decode())
    except ValueError as error:
        raise InvalidArgument(f"Invalid JSON: {error}.") from None


def compact_json(value: object) -> bytes:
    """Return a value as JSON in UTF-8, without spaces. Raises InvalidArgument."""
    try:
        return _to_utf8(json_text(value))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"The value cannot be stored as JSON: {error}.") from None


def json_text(value: object) -> str:
    """Return a value as JSON, without spaces. Raises the errors of `json`."""
    try:
        return _encode(value)
    except TypeError:
        return _encode(_with_plain_numbers(value))


def _with_plain_numbers(value: Any) -> Any:
    """Copy nested dicts and lists with `plain_number`, for `json`, which has no hook for the keys of a dict."""
    if isinstance(value, dict):
        return {plain_number(key): _with_plain_numbers(item) for key, item in value.items()}
    return [*map(_with_plain_numbers, value)] if isinstance(value, list | tuple) else plain_number(value)


def structure_of(text: bytes) -> Iterator[bytes]:
    """Yield the brackets, braces and commas outside of strings, for one slice of the text after the other."""
    in_string, escape = 0, b""
    for at in range(0, len(text), SLICE_BYTES):
        part = (escape + text[at : at + SLICE_BYTES]).replace(b"\\\\", b"")
        escape = b"\\" if part.endswith(b"\\") else b""
        pieces = part.replace(b'\\"', b"").split(b'"')
        yield b"".join(pieces[in_string::2]).translate(None, _NO_STRUCTURE)
        in_string = (in_string + len(pieces) - 1) % 2


def check_structure(text: bytes, nesting_max: int) -> Iterator[None]:
    """Raise InvalidArgument if JSON has too many elements or levels. Yields after each slice, so that it can pause."""
    elements = depth = 0
    for structure in structure_of(text):
        elements += len(structure) - structure.count(b"]") - structure.count(b"}")
        if elements > ELEMENTS_MAX:
            raise InvalidArgument(f"The JSON has more than the limit of {ELEMENTS_MAX} elements.", hint="Split it.")
        depths = [*accumulate(map(DEPTH_CHANGE.__getitem__, structure.replace(b",", b"")), initial=depth)]
        if max(depths) > nesting_max:
            raise InvalidArgument(f"The JSON is nested too deeply; the limit for a value is {NESTING_MAX} levels.")
        depth = depths[-1]
        yield


def _check_structure(text: bytes, nesting_max: int) -> None:
    if len(text) > ELEMENTS_MAX or text.count(b"[") + text.count(b"{") > nesting_max:
        list(check_structure(text, nesting_max))


def binary_value(key: bytes) -> InvalidArgument:
    """Return the error for a stored value that is neither text nor JSON."""
    return _binary(f"The value of the key {key[:60].decode(errors='replace')!r}")


def _to_utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument("A string has half of a surrogate pair, which UTF-8 cannot store.") from None


def _to_finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(f"{text:.40} is not a finite number")
    return number


def _binary(subject: str) -> InvalidArgument:
    return InvalidArgument(
        f"{subject} is binary data, not UTF-8 text or JSON.", hint="Read it with shardkv.Client or a Redis client."
    )


_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_decode = json.JSONDecoder(parse_float=_to_finite, parse_constant=_to_finite).decode
