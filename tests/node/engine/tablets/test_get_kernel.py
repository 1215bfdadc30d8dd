"""A get returns what was written, and survives damaged blocks."""

import random
from contextlib import suppress
from itertools import accumulate

import msgspec
import pytest

from shardkv.errors import Corruption
from shardkv_node.engine import Engine
from shardkv_node.engine.memtable.cells import pack_cells
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, Columns, pack_u64
from shardkv_node.engine.tables import rows_body
from shardkv_node.engine.tables.parsed_rows import decode_bodies
from shardkv_node.engine.tables.point_reads import find_in_body
from shardkv_node.engine.tables.rows_body import EncodedRows
from shardkv_node.engine.tables.scan_blocks import ScanBlocks
from tests.cases import seeds


def open_engine(path, cache_bytes=0):
    engine = Engine.open(path, durability="os", block_bytes=256, block_cache_bytes=cache_bytes, workers=0)
    return engine, engine._store.tablets.find(engine._tablet)


@pytest.mark.parametrize("seed", seeds(6, long=18))
def test_same_values(seed, tmp_path, monkeypatch):
    chance, model = random.Random(seed), {}
    sizes = [[12], [0, 3, 255, 256], [9] * 60 + [65535, 65536, 70000]][seed // 2 % 3]
    prefix = chance.choice([b"", b"p" * 60, b"p" * 70])
    keys = [prefix + bytes(chance.choices(b"\0\1a\xc4\xff", k=chance.choice([9, 1 + seed % 9]))) for _ in range(200)]
    engine, tablet = open_engine(tmp_path, [0, 20_000, 1 << 24][seed % 3])
    with engine:
        for turn in range(4):
            for key in chance.sample(keys, 70):
                if seed % 2 and chance.random() < 0.2:
                    model.pop(key, None)
                    engine.delete(key)
                else:
                    model[key] = chance.randbytes(chance.choice(sizes))
                    engine.put(key, model[key], ttl=chance.choice([None, 1000]) if seed % 2 else None)
            if turn < 3:
                engine.flush()
            expected = list(map(model.get, keys))
            with monkeypatch.context() as patch:
                patch.setattr(ScanBlocks, "find", None)  # intact tables need no help
                assert list(map(tablet.get, keys)) == tablet.get_many(keys) == expected
                cells = [tablet.stored(tablet.view, key) for key in keys]
            assert list(map(tablet.view.tables.find, keys)) == cells
        for bytes_max in (0, 500, 1 << 30):
            found = engine._store.get_rows([tablet.number] * len(keys), keys, bytes_max=bytes_max)
            fitting = sum(size <= bytes_max for size in accumulate(len(value or b"") for value in expected))
            assert found == expected[: max(1, fitting)]


def test_a_damaged_table_gives_an_error(tmp_path):
    engine, tablet = open_engine(tmp_path)
    with engine:
        engine.put(b"key", b"value")
        engine.flush()
        with open(next(tablet.tables()).path, "r+b") as file:
            file.seek(file.read().index(b"value"))
            file.write(b"V")
        for get in (tablet.get, tablet.view.tables.find):
            with pytest.raises(Corruption, match="Bad block checksum"):
                get(b"key")


def test_damaged_bodies_do_not_crash():
    kinds, expiries = bytes([PUT, DELETE, PUT_EXPIRING]), pack_u64([0, 0, 5])
    rows = Columns([b"a", b"b", b"c"], kinds, pack_u64([1, 2, 3]), expiries, [b"v", b"", b"w"])
    body, _ = EncodedRows(rows).body(0, 3)
    found = [find_in_body(body, key) for key in (b"a", b"b", b"c", b"d")]
    assert found == [*pack_cells(kinds, rows.versions, expiries, rows.values), None]
    for at in range(len(body)):
        with pytest.raises(ValueError):
            find_in_body(body[:at], b"c")
        with pytest.raises(ValueError):
            decode_bodies([body[:at]], b"", 3)
        for byte in range(256):
            damaged = body[:at] + bytes([byte]) + body[at + 1 :]
            with suppress(ValueError):
                find_in_body(damaged, b"c")
            with suppress(ValueError):
                decode_bodies([damaged], b"b", 2)


def rows_of(columns):
    return [
        (key, columns.kind(row), columns.version(row), columns.expiry(row), columns.values[row])
        for row, key in enumerate(columns.keys)
    ]


@pytest.mark.parametrize("seed", range(8))
def test_same_decoded_rows(seed):
    chance, count = random.Random(seed), 24
    kinds = bytes(chance.choices([PUT, DELETE, PUT_EXPIRING], [20, seed % 2, seed % 3], k=count))
    versions = pack_u64(chance.choices([5, 1 << 40], [10, seed // 2], k=count))
    expiries = pack_u64([300 * (kind == PUT_EXPIRING) for kind in kinds])
    keys = [b"key%02d" % (2 * row) for row in range(count)]
    values = [chance.randbytes(chance.choice([0, 3, 300])) for _ in keys]
    encoded = EncodedRows(Columns(keys, kinds, versions, expiries, values))
    bodies = [encoded.body(low, high)[0] for low, high in [(0, 1), (1, 9), (9, 14), (14, count)]]
    expected = rows_of(Columns(keys, kinds, versions, expiries, values))
    for start in [b"", *(b"key%02d" % number for number in range(2 * count - 1))]:
        for rows in (1, 7, 100):
            found = decode_bodies(bodies, start, rows)
            assert found.check() is None
            assert rows_of(found) == [row for row in expected if row[0] >= start][:rows]


def body_of(rows, kinds, versions, expiries):
    """Encode a body whose parts need not fit together."""
    return (
        rows_body.START
        + len(rows).to_bytes(4)
        + b"".join(map(msgspec.msgpack.encode, [*rows, kinds, versions, expiries]))
    )


def test_a_damaged_body_is_refused_or_decoded_as_msgspec_does():
    rows = [b"a", b"v", b"b", b""]
    common = body_of(rows, PUT, 1 << 40, 0)
    each = body_of(rows, bytes([PUT_EXPIRING, DELETE]), pack_u64([1, 2]), pack_u64([5, 0]))
    bodies = [
        common + b"\0",
        body_of(rows, 0x100 + PUT, 1, 0),
        body_of(rows, bytes([PUT]), 1, 0),
        body_of(rows, PUT, pack_u64([1, 2, 3]), 0),
    ]
    for body in (common, each):
        bodies += [body[:at] + bytes([byte]) + body[at + 1 :] for at in range(len(body)) for byte in range(256)]
    decoded = set()
    for body in bodies:
        try:
            found = decode_bodies([body], b"", 100)
        except ValueError:
            continue
        texts, *columns = msgspec.msgpack.decode(body)
        assert rows_of(found) == rows_of(Columns(texts[::2], *columns, texts[1::2]))
        decoded.add(body)
    assert {common, each} < decoded
