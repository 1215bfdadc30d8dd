"""Converts long JSON in slices, between which other connections get a turn.

`json` takes seconds for 16 MiB of numbers, and cannot be interrupted. So msgspec, which skips text without converting
it, finds the items of a long array or object, and `json` gets a few of them at a time.

Invariant: the result equals that of `shardkv.json_values` for the whole text. Errors are InvalidArgument.
"""

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from shardkv.errors import BatchTooLarge, InvalidArgument, ShardKVError, ValueTooLarge
from shardkv.json_values import (
    MARKER,
    NESTING_MAX,
    binary_value,
    check_structure,
    compact_json,
    encode_value,
    parse_json,
)
from shardkv_router.protocols.steps import Steps, let_others_run

SLICE_BYTES = 64 * 1024
"""Longer JSON is long. The slowest to convert, floats, take about 15 ms for this size."""
SLICE_ITEMS = 4096
SLICE_CHARACTERS = 1024 * 1024


class _Style(NamedTuple):
    dump: Callable[[Any], bytes]
    comma: bytes
    colon: bytes


_STORED = _Style(compact_json, b",", b":")
_REPLY = _Style(lambda value: json.dumps(value).encode(), b", ", b": ")


def split_object(text: bytes, names: Sequence[str], *, nesting_max: int) -> Steps[dict[str, Any] | None]:
    """Return the fields of a long object; None: it is no object.

    Long arrays and objects stay `Raw`, and so do the fields that are not in `names`.
    """
    yield from _check(text, nesting_max)
    if not text.lstrip().startswith(b"{"):
        return None
    fields = _decode(text, dict[str, Raw])
    yield from let_others_run(None)
    return fields | {name: _parse_short(fields[name]) for name in names if name in fields}


def convert_items[T](array: Raw, convert: Callable[[Any], Steps[T]]) -> Steps[list[T] | None]:
    """Return the result of `convert` for each item of a long array; None: it is no array. Items are as fields above."""
    if _first_byte(array) != b"[":
        return None
    results = []
    for batch in _batches(_decode(array, list[Raw])):
        yield from let_others_run(None)
        for item in _parse_batch(batch) if len(batch) > 1 else [_parse_short(batch[0])]:
            results.append((yield from convert(item)))
    return results


def to_stored(value: Any, bytes_max: int) -> Steps[bytes]:
    """Encode a value or a `Raw` like `encode_value`. Raises ValueTooLarge as soon as that passes `bytes_max`."""
    if not isinstance(value, Raw):
        return encode_value(value)
    yield from _check(bytes(value), NESTING_MAX)
    error = ValueTooLarge(
        f"A value is longer than the limit of {bytes_max} bytes.", hint="Split it into several values."
    )
    return MARKER + (yield from _collect(_pieces(value, _STORED), bytes_max, error))


def to_reply(key: bytes, stored: bytes, bytes_max: int = sys.maxsize) -> Steps[bytes]:
    """Return a long stored value as JSON in ASCII. Raises BatchTooLarge as soon as that passes `bytes_max`."""
    error = BatchTooLarge(
        f"The reply would be longer than the limit of {bytes_max} bytes.",
        hint="Read the value with shardkv.Client or a Redis client.",
    )
    try:
        if not stored.startswith(MARKER):
            return (yield from _collect(_string_pieces(stored.decode(), _REPLY), bytes_max, error))
        text = stored[len(MARKER) :].strip(b" \t\r\n")
        yield from _check(text, NESTING_MAX)
        return (yield from _collect(_pieces(Raw(text), _REPLY), bytes_max, error))
    except UnicodeDecodeError, InvalidArgument:
        raise binary_value(key) from None


def _check(text: bytes, nesting_max: int) -> Steps[None]:
    for _ in check_structure(text, nesting_max):
        yield from let_others_run(None)


def _collect(pieces: Iterator[bytes], bytes_max: int, too_long: ShardKVError) -> Steps[bytes]:
    collected, size = [], 0
    for piece in pieces:
        collected.append(piece)
        size += len(piece)
        if size > bytes_max:
            raise too_long
        yield from let_others_run(None)
    return b"".join(collected)


def _pieces(text: Raw, style: _Style) -> Iterator[bytes]:
    """Yield a value in this style. Each piece takes a short time."""
    first = _first_byte(text)
    if first == b'"':
        yield from _string_pieces(_decode(text, str), style)
    elif first not in (b"[", b"{"):
        yield style.dump(parse_json(bytes(text)))
    else:
        fields = _decode(text, dict[str, Raw]) if first == b"{" else None
        names, at = list(fields or ()), 0
        items = _decode(text, list[Raw]) if fields is None else list(fields.values())
        yield first
        for batch in _batches(items):
            comma = style.comma if at else b""
            if len(batch[0]) > SLICE_BYTES:
                yield comma + (style.dump(names[at]) + style.colon if names else b"")
                yield from _pieces(batch[0], style)
            else:
                values = _parse_batch(batch)
                named = dict(zip(names[at : at + len(batch)], values, strict=True)) if names else values
                yield comma + style.dump(named)[1:-1]
            at += len(batch)
        yield b"]" if fields is None else b"}"


def _string_pieces(text: str, style: _Style) -> Iterator[bytes]:
    yield b'"'
    for at in range(0, len(text), SLICE_CHARACTERS):
        yield style.dump(text[at : at + SLICE_CHARACTERS])[1:-1]
    yield b'"'


def _batches(items: list[Raw]) -> Iterator[list[Raw]]:
    """Yield the items in order: a long one alone, the others up to the size of a slice."""
    batch: list[Raw] = []
    size = 0
    for item in items:
        if batch and (size + len(item) > SLICE_BYTES or len(batch) == SLICE_ITEMS):
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += len(item)
    if batch:
        yield batch


def _parse_batch(batch: list[Raw]) -> list[Any]:
    values: list[Any] = parse_json(b"[%b]" % b",".join(batch), nesting_max=NESTING_MAX + 2)
    return values


def _parse_short(text: Raw) -> Any:
    if len(text) > SLICE_BYTES and (first := _first_byte(text)) in (b'"', b"[", b"{"):
        return _decode(text, str) if first == b'"' else text
    return parse_json(bytes(text), nesting_max=NESTING_MAX + 1)


def _first_byte(text: Raw) -> bytes:
    return bytes(memoryview(text)[:1])


def _decode[T](text: Raw | bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"Invalid JSON: {error}.") from None
