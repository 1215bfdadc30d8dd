"""Bodies of data blocks: a search in the undecoded bytes finds what decoding them finds, whatever the rows hold."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv_node.engine.memtable.cells import cell_value
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, PUT, Columns, collapse, pack_u64
from shardkv_node.engine.tables.point_reads import find_in_body
from shardkv_node.engine.tables.rows_body import EncodedRows, decode_rows
from tests.cases import examples

pack_key = msgspec.msgpack.encode
SIZES = (0, 1, 255, 256, 65535, 65536)
"""Around the sizes at which msgpack takes a longer header."""


def find_value(body: bytes, key: bytes) -> bytes | None:
    cell = find_in_body(body, key)
    return cell and cell_value(cell, int)


def body_of(rows: dict[bytes, bytes], versions: int | bytes = 7) -> tuple[bytes, int]:
    keys = sorted(rows)
    columns = Columns(keys, PUT, versions, NO_EXPIRY, [rows[key] for key in keys])
    body, width = EncodedRows(columns).body(0, len(columns))
    if isinstance(versions, bytes):
        columns.versions = collapse(versions, 8)
    assert decode_rows([body]) == columns
    return body, width


@pytest.mark.parametrize("key_bytes", SIZES[1:])
@pytest.mark.parametrize("value_bytes", SIZES)
def test_values_of_every_size_are_cut_out_whole(key_bytes: int, value_bytes: int) -> None:
    rows = {bytes((n,)) * key_bytes: bytes((n,)) * value_bytes for n in range(1, 10)}
    body, width = body_of(rows)
    assert width
    for key, value in rows.items():
        assert find_value(body, key) == value
    assert find_value(body, b"\0" * key_bytes) is None


def test_a_packed_key_inside_values_and_keys_is_no_match() -> None:
    """Every value is made of packed keys, each at another place in its row."""
    keys = [b"k%d" % n for n in range(8)]
    packed = b"".join(map(pack_key, keys))
    rows = {key: (packed * 2)[n : n + len(packed)] for n, key in enumerate(keys)}
    body, _ = body_of(rows)
    for key, value in rows.items():
        assert find_value(body, key) == value
    absent, _ = body_of({key: value for key, value in rows.items() if key != b"k3"})
    assert absent.count(pack_key(b"k3")) >= 7
    assert find_value(absent, b"k3") is None


def test_a_packed_key_among_the_versions_is_no_match() -> None:
    """Rows of 6 bytes, 8 of versions each: a match behind the rows can be at a multiple of their size."""
    keys = [b"%c" % n for n in range(65, 89)]
    version = int.from_bytes(pack_key(b"z") * 2 + b"\xc4\x01", "little")
    body, width = body_of(dict.fromkeys(keys, b"v"), pack_u64([version] * 23 + [1]))
    assert any(not (at - 6) % width for at in range(len(body)) if body.startswith(pack_key(b"z"), at))
    assert find_value(body, b"z") is None


@settings(max_examples=examples(300), deadline=None)
@given(key_bytes=st.integers(1, 3), value_bytes=st.integers(0, 8), count=st.integers(1, 40), seed=st.integers(0, 1000))
def test_a_search_finds_what_decoding_finds(key_bytes: int, value_bytes: int, count: int, seed: int) -> None:
    """Of bytes that headers are made of, so that packed keys are everywhere."""
    chance = random.Random(seed)

    def some(size: int) -> bytes:
        return bytes(chance.choices((0xC4, 1, 2, 3), k=size))

    rows = {some(key_bytes): some(value_bytes) for _ in range(count)}
    versions = pack_u64(int.from_bytes(some(8), "little") for _ in rows)
    body, _ = body_of(rows, versions)
    for key in [*rows, *(some(key_bytes) for _ in range(50))]:
        assert find_value(body, key) == rows.get(key)


def test_rows_that_are_not_alike_have_no_width() -> None:
    keys = [b"a", b"b"]
    for columns in (
        Columns(keys, PUT, 1, NO_EXPIRY, [b"1", b"22"]),
        Columns([b"a", b"bb"], PUT, 1, NO_EXPIRY, [b"1", b"2"]),
        Columns(keys, bytes((PUT, DELETE)), 1, NO_EXPIRY, [b"", b""]),
        Columns(keys, DELETE, 1, NO_EXPIRY, [b"", b""]),
        Columns(keys, PUT, 1, 5, [b"1", b"2"]),
    ):
        body, width = EncodedRows(columns).body(0, len(columns))
        assert width == 0
        assert decode_rows([body]) == columns
