"""Rows without a Python object for each: where they are in the bodies of data blocks (rows_body.py). A kernel.

Invariant: every read of a body is checked against its end, in `BodyReader`.
"""

from collections.abc import Sequence
from typing import Any

from shardkv.base.kernels import use_compiled
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.tables import raw


class BodyReader:
    """Reads msgpack from the start of a body on. Its methods raise `ValueError`."""

    def __init__(self, body: bytes) -> None:
        self.kept = body
        self.body = raw.text_of(body)
        self.at = 0

    def skip(self, size: int) -> int:
        """Pass this many bytes, and return where they start."""
        if size > raw.size_of(self.body) - self.at:
            raise ValueError("it ends too early")
        self.at += size
        return self.at - size

    def number(self, width: int) -> int:
        return raw.big_endian(self.body, self.skip(width), width)

    def text_size(self) -> int:
        tag = self.number(1)
        if not 0xC4 <= tag <= 0xC6:
            raise ValueError("expected bytes")
        return self.number(1) if tag == 0xC4 else self.number(2 if tag == 0xC5 else 4)

    def text(self) -> raw.Text:
        size = self.text_size()
        return raw.part(self.body, self.skip(size), size)

    def text_into(self, texts: list[raw.Text], place: int) -> None:
        """Faster than `text`, after which compiled code must ask Python whether it has raised an error."""
        size = self.text_size()
        texts[place] = raw.part(self.body, self.skip(size), size)

    def has_integer(self) -> bool:
        """Return whether an unsigned integer comes next."""
        tag = raw.byte_at(self.body, self.at) if self.at < raw.size_of(self.body) else 0xC1
        return tag < 0x80 or 0xCC <= tag <= 0xCF

    def integer(self) -> int:
        if not self.has_integer():
            raise ValueError("expected a number")
        tag = self.number(1)
        return tag if tag < 0x80 else self.number(1 << tag - 0xCC)

    def row_count(self) -> int:
        """Read the start of a data body, and return its number of rows."""
        if self.number(2) != 0x94DD:
            raise ValueError("it is no data block")
        items = self.number(4)
        if not items or items % 2 or items > raw.size_of(self.body):
            raise ValueError("its rows are no pairs")
        return items // 2

    def column(self, numbers: list[int], first: int, count: int, width: int) -> None:
        """Read a column of `count` rows into the array, from `first` on."""
        if self.has_integer():
            common = self.integer()
            if width == 1 and common > 0xFF:
                raise ValueError("its kind is no byte")
            _fill(common, numbers, first, count)
        else:
            _unpack(self.text(), numbers, first, count, width)


class ParsedRows:
    """Rows as five arrays. Create it with one of the functions below."""

    def allocate(self, count: int, kept: object) -> None:
        """`kept`: what the keys and values point into."""
        self.count, self.kept = count, kept
        self.memory = raw.new_memory((3 + 2 * raw.TEXT_WORDS) * count)
        self.kinds = raw.numbers_in(self.memory, 0, count)
        self.versions = raw.numbers_in(self.memory, count, count)
        self.expiries = raw.numbers_in(self.memory, 2 * count, count)
        self.keys = raw.texts_in(self.memory, 3 * count, count)
        self.values = raw.texts_in(self.memory, (3 + raw.TEXT_WORDS) * count, count)

    def read(self, reader: BodyReader, first: int, count: int) -> None:
        """Fill in some rows from a body whose `row_count` was read."""
        for row in range(first, first + count):
            reader.text_into(self.keys, row)
            reader.text_into(self.values, row)
        reader.column(self.kinds, first, count, 1)
        reader.column(self.versions, first, count, 8)
        reader.column(self.expiries, first, count, 8)
        if reader.at != raw.size_of(reader.body):
            raise ValueError("it has bytes after its end")

    def count_below(self, key: raw.Text) -> int:
        """Return how many rows have lower keys. Requires: the keys ascend."""
        low, high = 0, self.count
        while low < high:
            middle = (low + high) >> 1
            if raw.compare(self.keys[middle], key) < 0:
                low = middle + 1
            else:
                high = middle
        return low


def parse_body(body: bytes) -> ParsedRows:
    """Return the rows of a body of format 2. Raises `ValueError`."""
    reader, rows = BodyReader(body), ParsedRows()
    rows.allocate(reader.row_count(), body)
    rows.read(reader, 0, rows.count)
    return rows


def parse_bodies(bodies: Sequence[bytes]) -> ParsedRows:
    """Parse the bodies of consecutive blocks into one run of rows."""
    kept, first = tuple(bodies), 0
    rows = ParsedRows()
    rows.allocate(sum([BodyReader(body).row_count() for body in kept]), kept)
    for body in kept:
        reader = BodyReader(body)
        count = reader.row_count()
        rows.read(reader, first, count)
        first += count
    return rows


def parse_entries(entries: Sequence[Any]) -> ParsedRows:
    """Return the rows of some `RowsEntry` or `Columns`, which must not change afterward."""
    kept, first = tuple(entries), 0
    rows = ParsedRows()
    rows.allocate(sum([len(entry.keys) for entry in kept]), kept)
    for entry in kept:
        keys, values = entry.keys, entry.values
        count = len(keys)
        for row in range(count):
            rows.keys[first + row] = raw.text_of(keys[row])
            rows.values[first + row] = raw.text_of(values[row])
        _expand(entry.kinds, rows.kinds, first, count, 1)
        _expand(entry.versions, rows.versions, first, count, 8)
        _expand(entry.expiries, rows.expiries, first, count, 8)
        first += count
    return rows


def decode_bodies(bodies: Sequence[bytes], start: bytes, rows_max: int) -> Columns:
    """Return up to `rows_max` rows from the key `start` on, or else the last one. Raises `ValueError`."""
    rows = parse_bodies(bodies)
    if not rows.count:
        raise ValueError("no rows")
    first = min(rows.count_below(raw.text_of(start)), rows.count - 1)
    end = first + max(1, min(rows_max, rows.count - first))
    return Columns(
        [raw.bytes_of(rows.keys[row]) for row in range(first, end)],
        _packed(rows.kinds, first, end, 1),
        _packed(rows.versions, first, end, 8),
        _packed(rows.expiries, first, end, 8),
        [raw.bytes_of(rows.values[row]) for row in range(first, end)],
    )


def _packed(numbers: list[int], first: int, end: int, width: int) -> int | bytes:
    """Return a part of an array as a column, collapsed if all rows are equal."""
    row = first
    while row < end and numbers[row] == numbers[first]:
        row += 1
    if row == end:
        return numbers[first]
    column = bytearray(width * (end - first))
    for row in range(first, end):
        raw.write_little_endian(column, width * (row - first), numbers[row], width)
    return bytes(column)


def _expand(column: int | bytes, numbers: list[int], first: int, count: int, width: int) -> None:
    if isinstance(column, int):
        _fill(column, numbers, first, count)
    else:
        _unpack(raw.text_of(column), numbers, first, count, width)


def _fill(common: int, numbers: list[int], first: int, count: int) -> None:
    for row in range(first, first + count):
        numbers[row] = common


def _unpack(column: raw.Text, numbers: list[int], first: int, count: int, width: int) -> None:
    if raw.size_of(column) != count * width:
        raise ValueError("its columns differ in length")
    for row in range(count):
        numbers[first + row] = raw.byte_at(column, row) if width == 1 else raw.little_endian(column, 8 * row, 8)


use_compiled(__name__)
