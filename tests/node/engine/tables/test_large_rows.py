"""A read opens the block of a large value only for that value, and finds the same rows as without heads."""

import random
import tracemalloc
from contextlib import closing
from dataclasses import replace
from math import inf
from unittest.mock import Mock

import msgspec
import pytest

from shardkv.errors import ConditionFailed, Corruption, InvalidNumber
from shardkv_node.engine import Engine
from shardkv_node.engine.files.damage import Damage
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows import source
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables import large_rows, partition, point_reads, writer
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.large_blocks import TooManyLargeBlocks
from shardkv_node.engine.tables.large_rows import LargeRow, decode_heads, encode_heads
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.read_counts import BYTES_READ
from shardkv_node.engine.tables.walk import TableWalk
from shardkv_node.engine.tablets import pages
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import commit, open_store
from tests.node.engine.table_builders import open_table, read_all, value_in, without_heads, write_table
from tests.node.engine.tablets.fetching_disk import FetchingVfs

LARGE = 100_000
VALUE = random.Random(1).randbytes(LARGE)
DATA, REFS = [b"%d:data" % n for n in range(8)], [b"%d:refs" % n for n in range(8)]
OPTIONS = Options(workers=0, durability="os", disk_reserve_bytes=0, scrub_bytes_per_s=0, l0_compaction_trigger=8)


def refused(error, call, *arguments, **options):
    with pytest.raises(error):
        call(*arguments, **options)
    return True


def in_snapshot(engine, read):
    with engine.snapshot() as snapshot:
        return read(snapshot)


CALLS = {
    "neighbors": lambda db: db.get_many(REFS) == dict.fromkeys(REFS, b"1"),
    "a scan of a neighbor": lambda db: [*db.scan(b"3:e", b"4:a")] == [*db.scan(b"3:e", b"4:a", reverse=True)] != [],
    "exists": lambda db: all(map(db.exists, DATA)),
    "absent keys": lambda db: not any(db.get(b"3:a%d" % n) for n in range(300)),
    "ttl": lambda db: 0 < db.ttl(DATA[0]) < db.ttl(DATA[1]) == inf,
    "count": lambda db: db.count(stop=b"9") == 16,
    "keys": lambda db: [*db.scan(keys_only=True, limit=16)] == sorted(DATA + REFS),
    "keys in reverse": lambda db: [*db.scan(stop=b"9", keys_only=True, reverse=True)] == sorted(DATA + REFS)[::-1],
    "snapshot": lambda db: in_snapshot(db, lambda old: old.exists(DATA[1]) and old.ttl(DATA[2]) and old.count()),
    "if_absent": lambda db: refused(ConditionFailed, db.put, DATA[1], b"", if_absent=True),
    "if_version": lambda db: refused(ConditionFailed, db.delete, DATA[0], if_version=1),
    "incr": lambda db: refused(InvalidNumber, db.incr, DATA[1]),
    "delete": lambda db: db.delete(DATA[1]),
    "delete_range": lambda db: db.delete_range(b"0", b"9") == 16,
    "replaced values": lambda db: [db.put(key, b"") for key in DATA] and len([*db.scan(stop=b"9")]) == 16,
    "transaction": lambda db: db.transact(lambda tx: tx.put(b"k", b"") or (tx.exists(DATA[0]) and tx.ttl(DATA[1]))),
}


def bytes_read_by(call, path, *, small_rows=0, cache_bytes=1 << 24):
    options = {"workers": 0, "durability": "os", "scrub_bytes_per_s": 0, "block_cache_bytes": cache_bytes}
    with Engine.open(path, **options) as engine:
        engine.put_many(dict.fromkeys(DATA, VALUE) | dict.fromkeys(REFS, b"1"))
        engine.put_many({b"small:%d" % number: b"" for number in range(small_rows)})
        engine.put(DATA[0], VALUE, ttl=1000)
        engine.compact()
    with Engine.open(path, **options) as engine:
        counts = engine._store.catalog.files.descriptors.counts
        before = counts[BYTES_READ]
        assert call(engine)
        return counts[BYTES_READ] - before


@pytest.mark.parametrize("small_rows", [0, 200], ids=["row by row", "in batches"])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_needs_no_large_value_reads_none(tmp_path, name, small_rows):
    assert bytes_read_by(CALLS[name], tmp_path, small_rows=small_rows) < LARGE / 10


@pytest.mark.parametrize("cache_bytes", [0, 3000, 6000])
@pytest.mark.parametrize("name", ["neighbors", "exists", "absent keys", "count"])
def test_nor_does_it_if_the_indexes_do_not_fit_into_the_cache(tmp_path, name, cache_bytes):
    assert bytes_read_by(CALLS[name], tmp_path, cache_bytes=cache_bytes) < LARGE


def test_a_get_of_a_value_of_16_kib_needs_no_index_that_does_not_fit_into_the_cache(tmp_path, monkeypatch):
    """Decoding the heads of its partition would take several times as long as the get."""
    rows = {b"%03d" % number: VALUE[:17_000] for number in range(100)}
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        engine.put_many(rows)
        engine.compact()
    monkeypatch.setattr(BlockCache, "has_room", lambda self: False)
    with Engine.open(tmp_path, workers=0, scrub_bytes_per_s=0, block_cache_bytes=15_000) as engine:
        assert engine.get_many(rows) == rows
        monkeypatch.setattr(partition, "decode_heads", decode := Mock(wraps=decode_heads))
        assert engine.get_many(rows) == rows and decode.call_count == 0


def test_the_cache_is_charged_for_the_heads_in_its_groups_of_rows():
    vfs = CrashVfs()
    table = open_table(vfs, "/t.sst", write_table(vfs, "/t.sst", {b"%03d" % n: bytes(20_000) for n in range(200)}))
    cache = table.scan_blocks.cache
    table.partition(0)
    charged_bytes = cache.charged_bytes
    tracemalloc.start()
    try:
        table.read(b"", None, reverse=False, rows=200, bytes_max=1 << 30)
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0 < held_bytes <= cache.charged_bytes - charged_bytes


@pytest.mark.parametrize("name", ["neighbors", "exists", "count", "transaction"])
def test_a_table_without_heads_gives_the_same_results(tmp_path, monkeypatch, name):
    without_heads(monkeypatch)
    assert bytes_read_by(CALLS[name], tmp_path) > LARGE


def test_calls_that_need_the_value_get_all_of_it(tmp_path):
    def call(db):
        assert db.transact(lambda tx: tx.exists(DATA[1]) and tx.get(DATA[1])) == VALUE
        assert db.expire(DATA[2], 100) and db.pop(DATA[3]) == VALUE
        return [db.get(key) for key in DATA[:3]] == [VALUE] * 3

    bytes_read_by(call, tmp_path)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [100, 5000])
@pytest.mark.parametrize("small_rows", [0, 200])
def test_a_scan_of_keys_fetches_no_large_value_ahead(tmp_path, small_rows, limit, reverse):
    opened = {"post": lambda call: call(), "syncer": InlineSyncer(), "vfs": FetchingVfs()}
    with closing(Store.open(str(tmp_path), replace(OPTIONS, block_cache_bytes=0), **opened)) as store:
        tablet = store.tablets.create(b"t")
        rows = dict.fromkeys(DATA, VALUE) | dict.fromkeys(REFS + [b"s%d" % n for n in range(small_rows)], b"1")
        commit(store, tablet, [*rows.items()])
        store.freezer.flush()
        store.catalog.files.descriptors.may_wait = False
        start, stop, keys = b"", None, []
        while True:
            try:
                page = store.scan_page([tablet], start, stop, keys_only=True, limit=limit, reverse=reverse)
            except NotInMemory as miss:
                for piece in miss.pieces:
                    piece.announce()
                continue
            keys += page.keys
            if page.frontier is None:
                break
            start, stop = (start, page.frontier) if reverse else (page.frontier, stop)
        fetched_bytes = sum(file.fetched.count(1) for file in store.catalog.files.descriptors.opened.values())
        store.catalog.files.descriptors.may_wait = True
    assert keys == sorted(rows, reverse=reverse) and 0 < fetched_bytes < LARGE / 10


def scanned(store, tablet, start, stop, *, reverse, limit, bytes_max, **options):
    """Return (key, value, size, version, expiry) of all rows, and check the limits of each page."""
    rows = []
    options |= {"with_versions": True, "with_expiries": True}
    while True:
        page = store.scan_page([tablet], start, stop, reverse=reverse, limit=limit, bytes_max=bytes_max, **options)
        assert len(page.keys) <= limit and (sum(map(len, page.keys + page.values)) <= bytes_max or len(page.keys) == 1)
        values = page.values or [b""] * len(page.keys)
        sizes = [(page.cut_sizes or {}).get(key, len(value)) for key, value in zip(page.keys, values, strict=True)]
        rows += zip(page.keys, values, sizes, page.versions, page.expiries, strict=True)
        if page.frontier is None:
            return rows
        start, stop = (start, page.frontier) if reverse else (page.frontier, stop)


@pytest.mark.parametrize("seed", seeds(3, long=30))
def test_every_way_to_read_agrees_with_a_model(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(large_rows, "VALUE_BYTES_MIN", 300)
    monkeypatch.setattr(writer, "PARTITION_BLOCKS", chance.choice([4, 20]))
    monkeypatch.setattr(source, "SHORT_SCAN_ROWS", 20)
    cache_bytes = [0, 20_000, 1 << 24][seed % 3]
    store = open_store(CrashVfs(), replace(OPTIONS, block_bytes=128, block_cache_bytes=cache_bytes))
    number, now_ms = store.tablets.create(b"t"), store.time_ms()
    tablet, keys, model = store.tablets.find(number), [b"%03d" % n for n in range(80)], {}
    for turn in range(5):
        for key in chance.sample(keys, 40):
            kind = chance.choice([PUT, PUT, PUT, DELETE, PUT_EXPIRING])
            value = b"" if kind == DELETE else chance.randbytes(chance.choice([0, 5, 40, 299, 300, 2000]))
            write = WriteRequest(number, [key], kind, [value])
            write.expiries = now_ms + chance.choice([-1, 10**7]) if kind == PUT_EXPIRING else 0
            store.writer.apply_group(store.writer.log_group([write]))
            is_live = kind == PUT or write.expiries > now_ms
            model[key] = (value, write.version, write.expiries) if is_live else None
        if chance.random() < 0.8:
            store.freezer.flush()
        if turn == 2:
            store.request_compaction()
        for key in keys:
            row, head = model.get(key), tablet.get_sized_head(key)
            assert (tablet.exists(key), head and (head[0][0][:40], *head[0][1:], head[1])) == (
                row is not None,
                row and (row[0][:40], *row[1:], len(row[0])),
            )
            assert tablet.get_head(key) in (row, row and len(row[0]) >= 300 and (row[0][:40], *row[1:]))
            assert chance.random() < 0.7 or tablet.get_row(key) == row
        for _ in range(10):
            start, stop = sorted(chance.sample(keys, 2))
            reverse, way = chance.random() < 0.5, chance.choice([{}, {}, {"keys_only": True}, {"cuts_values": True}])
            limits = {"limit": chance.choice([1, 3, 19, 50]), "bytes_max": chance.choice([0, 2500, 10**6])}
            with monkeypatch.context() as patch:
                if chance.random() < 0.3:
                    patch.setattr(pages, "PageMerge", Mock(side_effect=TooManyLargeBlocks))  # so `merge_page` runs
                found = scanned(store, number, start, stop, reverse=reverse, **limits, **way)
            live = sorted(((key, *row) for key, row in model.items() if row and start <= key < stop), reverse=reverse)
            if "keys_only" in way:
                live = [(key, b"", *rest) for key, _, *rest in live]
            shown = 40 if way else None
            expected = [(key, value[:shown], len(value), *rest) for key, value, *rest in live]
            assert [(key, value[:shown], *rest) for key, value, *rest in found] == expected
    assert any(slot.has_large for table in tablet.tables() for slot in table.index.slots)


ROWS = {b"a": b"1", b"b": bytes(20_000), b"c": b"2", b"d": b"x" * 20_000, b"e": b"y" * 20_000, b"f": None}


@pytest.mark.parametrize("reverse", [False, True])
def test_each_large_value_has_a_block_to_itself_and_is_whole_in_chunks(reverse):
    vfs = CrashVfs()
    table = open_table(vfs, "/t.sst", write_table(vfs, "/t.sst", ROWS))
    assert (table.partition(0).last_keys, [*table.partition(0).large]) == ([*ROWS], [1, 3, 4])
    assert [*read_all(table, reverse=reverse).items()] == sorted(ROWS.items(), reverse=reverse)


def head_of_d(table):
    lookup = TableLookup([table])
    return point_reads.find(lookup, b"d", lookup.counts, needs_value=False)


def test_no_flipped_bit_gives_a_wrong_row_or_escapes_the_tools():
    vfs = CrashVfs()
    meta = write_table(vfs, "/t.sst", ROWS)
    whole = vfs.read_all("/t.sst")
    head = head_of_d(open_table(vfs, "/t.sst", meta))
    assert head == LargeRow(PUT, 20_000, 4, 0, b"x" * 40)
    for place in range(0, len(whole) - 12, 3):
        vfs.replace("/t.sst", whole[:place] + bytes([whole[place] ^ 1 << place % 8]) + whole[place + 1 :])
        for read, expected in [
            (head_of_d, head),
            (lambda table: value_in(table, b"d"), ROWS[b"d"]),
            (read_all, ROWS),
        ]:
            try:
                found = read(open_table(vfs, "/t.sst", meta))
            except Corruption:
                continue
            assert found == expected
        assert any(isinstance(step, Damage) for step in TableWalk(vfs, "/t.sst", meta).steps()), place


def test_the_tools_report_a_head_that_differs_from_its_row_and_lose_no_row(monkeypatch):
    def other_versions(rows):
        return encode_heads({block: msgspec.structs.replace(row, version=99) for block, row in rows.items()})

    monkeypatch.setattr(writer, "encode_heads", other_versions)
    vfs = CrashVfs()
    steps = [*TableWalk(vfs, "/t.sst", write_table(vfs, "/t.sst", ROWS)).steps()]
    assert ["wrong head" in step.problem for step in steps if isinstance(step, Damage)] == [True] * 3
    assert [key for step in steps if not isinstance(step, Damage) for key in step.columns.keys] == [*ROWS]


def test_the_stored_form_of_a_head():
    """Never change these bytes."""
    stored = bytes.fromhex("0300 0400 00001000 0700000000010000 e803000000000000") + b"s" * 40
    heads = {3: LargeRow(PUT_EXPIRING, 1 << 20, (1 << 40) + 7, 1000, b"s" * 40)}
    assert decode_heads(stored, 4) == heads and encode_heads(heads) == stored
    for data, blocks in [(stored, 3), (stored[:-8], 4), (stored[:2] + b"\2" + stored[3:], 4)]:
        with pytest.raises(ValueError, match="heads"):
            decode_heads(data, blocks)
