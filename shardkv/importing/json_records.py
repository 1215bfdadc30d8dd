"""The records of JSON: objects that follow each other, usually one on each line, or arrays of objects.

Invariants: fields keep their JSON text, and duplicate names are rejected. `whole` means that rows are stored whole.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import accumulate, compress
from typing import Any, NoReturn

import msgspec

from shardkv.importing.blocks import BLOCK_BYTES, JsonBlock, RecordBlock, decode_columns, line_places
from shardkv.importing.lines import BOM, Lines
from shardkv.importing.rows import COLUMNS_MAX, Columns, check_sizes, first_duplicate, quoted, stored_row
from shardkv.json_values import DEPTH_CHANGE, structure_of
from shardkv.limits import Limits

DEPTH_MAX = 10_000
LONG_CHARACTERS = 2 * COLUMNS_MAX
"""The columns of a longer record are checked before it is parsed, which takes up to 30 times its size."""
_MARK = BOM.encode()
_SPACE = re.compile(rb"(?:[ \t\r\n]++|%b)*+" % _MARK)
"""Each of several joined files may start with a byte order mark."""
_ANOTHER_OBJECT = re.compile(rb"(?:[ \t]|%b)*+\{" % _MARK)
_FLAT = rb'[^"{}]++|"(?:[^"\\]++|\\.)*+"'
_TO_BRACE = re.compile(rb"(?:%b|\{(?:%b)*+\})*+([{}])" % (_FLAT, _FLAT), re.DOTALL)
"""Text up to the next brace that is neither in a string nor part of an innermost object."""
_BETWEEN_ITEMS = re.compile(rb"[ \t\r\n]*+,[ \t\r\n]*+(?=\{)")
_ESCAPED_COLON = re.compile(rb"\\u003[aA]")


def line_records(lines: Lines, *, whole: bool) -> Iterator[tuple[Columns, str]]:
    """Iterate over the fields of each object, and its text. Objects may share a line, or span several."""
    while symbol := _next_symbol(lines):
        size = _object_size(lines, is_item=False) if symbol == b"{" else 1
        if not _is_followed(lines, size):
            size = lines.line_end(size - 1)
        text = lines.take_text(size).rstrip("\r\n")
        if not text.isspace():
            yield _parse(text, lines, whole=whole), text


def _is_followed(lines: Lines, size: int) -> bool:
    """Return whether another object starts on the line where the first `size` bytes end."""
    while _space_end(lines, size) + len(_MARK) > len(lines.ahead):
        if lines.ahead.find(lines.newline, size - 1) >= 0 or not lines.read_more():
            break
    return lines.ahead.startswith(b"}", size - 1) and _ANOTHER_OBJECT.match(lines.ahead, size) is not None


def _space_end(lines: Lines, start: int) -> int:
    found = _SPACE.match(lines.ahead, start)
    assert found is not None
    return found.end()


def array_records(lines: Lines, *, start: int, whole: bool) -> Iterator[tuple[Columns, str]]:
    """Iterate over the fields of each object, and its text. `lines` is at the offset `start`, or after an object."""
    if lines.offset != start:
        yield from _items(lines, _take_symbol(lines), whole=whole)
    while symbol := _take_symbol(lines):
        if symbol != b"[":
            raise lines.bad("text follows the JSON array", "Only another array can follow it.")
        yield from _items(lines, _take_symbol(lines) if _next_symbol(lines) == b"]" else b",", whole=whole)


def _items(lines: Lines, symbol: bytes, *, whole: bool) -> Iterator[tuple[Columns, str]]:
    """Read the rest of an array. `symbol`: the comma or bracket that was taken last."""
    while symbol == b"," and (symbol := _next_symbol(lines)):
        if symbol != b"{":
            _take_symbol(lines)
            if symbol == b"]":
                raise lines.bad("the JSON array ends with a comma", "Remove the comma.")
            raise lines.bad("it is not a JSON object", "Each item of the array must be an object.")
        text = lines.take_text(_object_size(lines, is_item=True))
        yield _parse(text, lines, whole=whole), text
        symbol = _take_symbol(lines)
    if not symbol:
        raise lines.bad("the file ends inside the JSON array", "Check that the file is complete.")
    if symbol != b"]":
        raise lines.bad("a comma is missing in the JSON array")


def line_block(lines: Lines, records_max: int) -> RecordBlock:
    """Parse the next lines together. Raises ValueError if they must be read one at a time."""
    texts = lines.peek_lines(records_max, BLOCK_BYTES)
    return JsonBlock(_parse_all(texts), texts, *line_places(texts, lines.next_number))


def array_block(lines: Lines, records_max: int) -> RecordBlock:
    """Return the next objects of an array as a block. Requires: `lines` is at the end of an object."""
    data = bytes(lines.ahead[:BLOCK_BYTES])
    texts, numbers, ends = list[bytes](), list[int](), list[int]()
    number, start, end = lines.next_number, 0, 0
    while len(texts) < records_max and (comma := _BETWEEN_ITEMS.match(data, end)):
        number += data.count(lines.newline, start, comma.end())
        start = comma.end()
        end, depth = start, 0
        # Braces in strings mislead this count. But then the text is no complete object, which the decoder notices.
        while closed := data.find(b"}", end) + 1:
            end, depth = closed, depth + data.count(b"{", end, closed) - 1
            if not depth:
                break
        if not closed:
            if not texts:
                raise ValueError("the object does not end")
            break
        texts.append(data[start:end])
        numbers.append(number)
        ends.append(end)
    return JsonBlock(_parse_all(texts), texts, numbers, ends)


def _parse_all(texts: list[bytes]) -> list[dict[str, Any]]:
    """Return the object in each text. Raises ValueError if `_parse` might reject one of them."""
    try:
        records = list(map(_decode_object, texts))
        encoded = msgspec.json.encode(records)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(error) from None
    # Of two fields with the same name, the decoder drops one, and its colon with it. An escape could make up for that.
    joined = b"".join(texts)
    if encoded.count(b":") != joined.count(b":") or _ESCAPED_COLON.search(joined):
        raise ValueError("a name may occur twice")
    return records


def _next_symbol(lines: Lines) -> bytes:
    """Take white space, and return the next byte without taking it; b"" at the end."""
    while True:
        if size := _space_end(lines, 0):
            lines.take(size)
        if len(lines.ahead) >= len(_MARK) or not lines.read_more():
            break
    return bytes(lines.ahead[:1])


def _take_symbol(lines: Lines) -> bytes:
    return bytes(lines.take(len(_next_symbol(lines))))


def _object_size(lines: Lines, *, is_item: bool) -> int:
    """Return the size of the object that starts `lines.ahead`. For a broken one, enough to make the parser say why."""

    def cut_off_at(size: int) -> int:
        """Outside of an array, an object that is open where the next line starts one is a broken line of JSON lines."""
        line = lines.ahead.find(lines.newline, 0, size) + 1
        return line if line and not is_item and lines.ahead.startswith(b"{", line) else 0

    size = depth = 1
    while 0 < depth <= DEPTH_MAX:
        if found := _TO_BRACE.match(lines.ahead, size):
            size, depth = found.end(), depth + (1 if found[1] == b"{" else -1)
        elif cut_off_at(len(lines.ahead)) or not lines.read_more():
            size = len(lines.ahead)
            break
    return cut_off_at(size) or size


def _parse(text: str, lines: Lines, *, whole: bool) -> Columns:
    try:
        if len(text) > lines.limits.value_bytes_max:
            _check_value_size(text, lines.limits, whole=whole)
        if len(text) > LONG_CHARACTERS:
            _check_columns(text, whole=whole)
        if _check_json(text) is not _OBJECT:
            raise ValueError("it is not a JSON object")
        return decode_columns(text)
    except RecursionError:
        raise lines.bad("it is nested too deeply") from None
    except json.JSONDecodeError as error:
        raise lines.bad(
            f"it is not JSON ({error.msg.removesuffix(' at')} at character {error.colno})",
            "The file must have one object after another, or an array of objects.",
            line=lines.number + error.lineno - 1,
        ) from None
    except msgspec.DecodeError:
        raise lines.bad("it contains half of a surrogate pair, which is not valid text") from None
    except ValueError as error:
        raise lines.bad(str(error)) from None


def _check_columns(text: str, *, whole: bool) -> None:
    """Refuse an object with too many columns, or with one that is not stored. Its fields stay unparsed."""
    if not text.lstrip().startswith("{"):
        raise ValueError("it is not a JSON object")
    count, depth = 1, 0
    for structure in structure_of(text.encode()):
        depths = [*accumulate(map(DEPTH_CHANGE.__getitem__, structure), initial=depth)]
        count += bytes(compress(structure, map((1).__eq__, depths))).count(b",")
        depth = depths[-1]
        if count > COLUMNS_MAX:
            raise ValueError(f"it has more than {COLUMNS_MAX:,} columns")
    try:
        columns = decode_columns(text)
    except msgspec.DecodeError as error:
        raise ValueError(f"it is not JSON ({error})") from None
    if 0 < len(columns) < count:
        raise ValueError("it contains the name of a column twice")
    if not whole:
        stored_row(columns, text)


class _Value(msgspec.Struct):
    value: msgspec.Raw


def _check_value_size(text: str, limits: Limits, *, whole: bool) -> None:
    """Refuse a value that is too large before it is parsed, which takes many times its size."""
    with suppress(msgspec.DecodeError):
        value = text.encode() if whole else bytes(msgspec.json.decode(text, type=_Value).value)
        if not value.startswith(b'"'):
            check_sizes(1, len(msgspec.json.format(value, indent=-1)), limits)
        elif len(value) - 2 - value.count(b"\\") - 4 * value.count(b"\\u") > limits.value_bytes_max:
            raise ValueError(f"its value has more than {limits.value_bytes_max:,} bytes")


_OBJECT = sentinel("_OBJECT")
"""Stands for a JSON object that was checked."""
_decode_object = msgspec.json.Decoder(dict[str, Any]).decode


def _check_names(pairs: list[tuple[str, Any]]) -> object:
    """Reject an object with a duplicate name. The fields are discarded: `decode_columns` reads them."""
    if len(dict(pairs)) < len(pairs):
        raise ValueError(f"it contains the name {quoted(first_duplicate(name for name, _ in pairs))} twice")
    return _OBJECT


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f"it contains {constant}, which is not a JSON number")


_ignore_number: Callable[[str], Any] = dict[str, Any]().get
"""Replaces the conversion of numbers, so that they may have any length. A C function, because it is fast."""
_check_json = json.JSONDecoder(
    object_pairs_hook=_check_names,
    parse_int=_ignore_number,
    parse_float=_ignore_number,
    parse_constant=_reject_constant,
).decode
