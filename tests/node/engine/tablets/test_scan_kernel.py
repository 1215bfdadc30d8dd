"""A page that is filled row by row has the rows of one that is read in batches, and reports damage."""

import random
from contextlib import suppress
from unittest.mock import Mock

import pytest

from shardkv.errors import Corruption
from shardkv.topology.documents import ShardDocument
from shardkv.topology.tokens import hash_token
from shardkv_node.engine import Engine
from shardkv_node.engine.memtable import key_runs, memtable
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows import source
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.rows.source import NotInMemory, PageOptions
from shardkv_node.engine.tables import scan_blocks, writer
from shardkv_node.engine.tables.large_blocks import TooManyLargeBlocks
from shardkv_node.engine.tables.open_files import FilePiece, OpenFiles
from shardkv_node.engine.tablets import pages
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import open_store
from tests.node.engine.table_builders import KEYS, TableWorld

SEEDS = seeds(3, long=21)
THIRDS = [ShardDocument(n, "k", (n << 64) // 3, (n + 1 << 64) // 3 if n < 2 else None, 1, "n") for n in range(3)]


def all_rows(store, tablets, start, stop, **options):
    """Return the rows of all pages, and check that each page is within its limits and its range."""
    rows, reverse = [], options["reverse"]
    while True:
        page = store.scan_page(tablets, start, stop, **options)
        size = sum(map(len, page.keys + page.values))
        assert len(page.keys) <= options["limit"] and (size <= options["bytes_max"] or len(page.keys) == 1)
        rows += zip(page.keys, *filter(None, [page.values, page.expiries, page.versions]), strict=True)
        if page.frontier is None:
            return rows
        assert start < page.frontier and (stop is None or page.frontier < stop)
        assert all((key >= page.frontier) == reverse for key in page.keys)
        start, stop = (start, page.frontier) if reverse else (page.frontier, stop)


def write_some(store, tablets, keys, chance):
    """Write keys, mostly to their own shard: scattered ones, and a run of neighbors with the same kind."""
    low, run_kind = chance.randrange(len(keys)), chance.choice([PUT, DELETE, DELETE, PUT_EXPIRING])
    kinds = {key: chance.choice([PUT, PUT, DELETE, PUT_EXPIRING]) for key in chance.sample(keys, 60)}
    for key, kind in (kinds | dict.fromkeys(keys[low : low + 30], run_kind)).items():
        tablet = chance.choice(tablets) if chance.random() < 0.01 else tablets[hash_token(key) * len(tablets) >> 64]
        value = b"" if kind == DELETE else chance.randbytes(chance.choice([0, 5, 5, 40, 300]))
        write = WriteRequest(tablet, [key], kind, [value])
        if kind == PUT_EXPIRING:
            write.expiries = store.time_ms() + chance.choice([-1, 0, 1, 10**6])
        store.writer.apply_group(store.writer.log_group([write]))


@pytest.mark.parametrize("seed", SEEDS)
def test_same_rows(seed, monkeypatch):
    chance = random.Random(seed)
    for module in (key_runs, memtable):
        monkeypatch.setattr(module, "RUN_KEYS", 8)
    monkeypatch.setattr(writer, "PARTITION_BLOCKS", 4)
    monkeypatch.setattr(pages, "ROWS_EXAMINED_MAX", chance.choice([1, 9, 4096]))
    monkeypatch.setattr(pages, "DROPPED_BYTES_MAX", chance.choice([1, 400, 10**6]))
    monkeypatch.setattr(scan_blocks, "LARGE_BLOCK_BYTES", chance.choice([300, 10**6]))
    monkeypatch.setattr(source, "SHORT_SCAN_ROWS", 20)
    cache_bytes = [0, 30_000, 1 << 24][seed % 3]
    options = Options(workers=0, durability="os", disk_reserve_bytes=0, block_bytes=128, block_cache_bytes=cache_bytes)
    store = open_store(CrashVfs(), options)
    now_ms = store.time_ms()
    store.time_ms = lambda: now_ms
    shards = THIRDS if seed % 2 else []
    tablets = [store.tablets.create(b"%d" % number) for number in range(len(shards) or 1)]
    keys = sorted({bytes(chance.choices(b"\0\0a{}\xff", k=chance.randint(1, 5))) for _ in range(300)})
    readers = [store]
    for turn in range(6):
        write_some(store, tablets, keys, chance)
        if turn == 3:
            readers.append(store.snapshot(tablets))
        elif chance.random() < 0.7:
            store.freezer.freeze()
        for _ in range(12):
            start, stop = sorted(chance.sample(keys, 2))
            scan = chance.choice(readers), tablets, chance.choice([b"", start]), chance.choice([None, stop])
            flags = {name: chance.random() < 0.5 for name in ("reverse", "keys_only", "with_expiries", "with_versions")}
            limits = {"limit": chance.choice([1, 3, 19, 50]), "bytes_max": chance.choice([0, 200, 10**6])}
            found = all_rows(*scan, shards=shards, **flags, **limits)
            with monkeypatch.context() as patch:
                patch.setattr(pages, "PageMerge", Mock(side_effect=TooManyLargeBlocks))  # so `merge_page` runs
                patch.setattr(pages, "PageGaps", lambda *_, **__: None)  # so that a wrong gap shows
                assert found == all_rows(*scan, shards=shards, **flags, limit=1000, bytes_max=10**6)


def tablet_with(world, rows):
    tablet = Tablet(1, b"t", 0, Memtable(), clock=int)
    tablet.set_levels([[world.table(rows)]])  # the first table of a world has format 2
    return tablet


def test_damaged_bodies_are_errors_and_do_not_crash(monkeypatch):
    chance = random.Random(0)
    tablet = tablet_with(TableWorld(0), {key: chance.choice([None, b"", b"value"]) for key in KEYS[:40]})
    open_block = scan_blocks.ScanBlocks._open

    def damaged(*arguments):
        body = bytearray(open_block(*arguments))
        body[chance.randrange(len(body))] = chance.choice([0, 0xC4, 0xC6, 0xFF, chance.randrange(256)])
        return bytes(body[: chance.choice([len(body), chance.randrange(len(body))])])

    monkeypatch.setattr(scan_blocks.ScanBlocks, "_open", damaged)
    for turn in range(500):
        with suppress(Corruption):
            pages.read_page([tablet], (), b"", None, PageOptions(turn % 2 == 1, 99, with_versions=True), int)
    monkeypatch.setattr(scan_blocks.ScanBlocks, "_open", lambda *arguments: open_block(*arguments)[:-1])
    with pytest.raises(Corruption, match="does not decode"):
        pages.read_page([tablet], (), b"", None, PageOptions(limit=99), int)


def test_an_unexpected_error_is_not_hidden(monkeypatch):
    tablet = tablet_with(TableWorld(0), {b"key": b"value"})
    monkeypatch.setattr(scan_blocks.ScanBlocks, "_open", lambda *_: 1 // 0)
    with pytest.raises(ZeroDivisionError):
        pages.read_page([tablet], (), b"", None, PageOptions(limit=1), int)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_cold_page_names_the_blocks_of_all_tablets_at_once(reverse, monkeypatch):
    tablets = [tablet_with(TableWorld(10**6), dict.fromkeys(KEYS[first:800:4], b"value")) for first in range(4)]
    loaded, read = [], OpenFiles.read

    def read_if_loaded(files, path, offset, size):
        if not any(each is files and low <= offset and offset + size <= high for each, low, high in loaded):
            raise NotInMemory([FilePiece(files, offset, size)])
        return read(files, path, offset, size)

    monkeypatch.setattr(OpenFiles, "read", read_if_loaded)
    monkeypatch.setattr(OpenFiles, "get", lambda files, path: files)
    start, stop = (b"", KEYS[400]) if reverse else (KEYS[400], None)
    for _step in ("indexes", "blocks"):
        with pytest.raises(NotInMemory) as miss:
            pages.read_page(tablets, (), start, stop, PageOptions(reverse, 200), int)
        assert len(miss.value.pieces) == 4
        loaded += [(files, offset, offset + size) for files, offset, size in miss.value.pieces]
    page = pages.read_page(tablets, (), start, stop, PageOptions(reverse, 200), int)
    assert page.keys == (KEYS[399:199:-1] if reverse else KEYS[400:600])


@pytest.mark.parametrize("reverse", [None, 2, "yes"])
def test_only_the_truth_of_reverse_counts_also_uncompiled(tmp_path, reverse):
    with Engine.open(tmp_path, workers=0) as engine:
        engine.put_many({"a": "", "b": "", "d": ""})
        engine.flush()
        engine.put("c", "")
        keys = b"".join(key for key, _ in engine.scan(limit=9, reverse=reverse))
        assert keys == (b"dcba" if reverse else b"abcd")
