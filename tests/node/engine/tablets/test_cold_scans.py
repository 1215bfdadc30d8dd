"""What scans fetch from a disk, and how often they read it."""

import random
from contextlib import closing

import pytest

from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.source import SHORT_SCAN_ROWS, NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables import block_cache
from shardkv_node.engine.tables.open_files import IN_FLIGHT_MAX
from tests.node.engine.store_driver import commit
from tests.node.engine.tablets.fetching_disk import FetchingVfs

KEYS = [b"%05d" % number for number in range(12_000)]


def opened(path, cache_bytes):
    options = Options(workers=0, durability="os", block_bytes=512, block_cache_bytes=cache_bytes, scrub_bytes_per_s=0)
    return closing(Store.open(str(path), options, post=lambda call: call(), syncer=InlineSyncer(), vfs=FetchingVfs()))


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """A store with all keys in its first tablet, and again spread over eight others."""
    path, chance = tmp_path_factory.mktemp("store"), random.Random(1)
    with opened(path, 0) as store:
        for number, keys in enumerate([KEYS, *(KEYS[first::8] for first in range(8))]):
            commit(store, store.tablets.create(b"%d" % number), [(key, chance.randbytes(200)) for key in keys])
        store.freezer.flush()
    return path


def cold_scan(store, tablets, start, stop, **options):
    """Scan as a node does. Returns the keys in ascending order, and how often it has waited."""
    keys, waits = [], 0
    store.catalog.files.descriptors.may_wait = False
    while True:
        try:
            page = store.scan_page(tablets, start, stop, bytes_max=16_000, **options)
        except NotInMemory as miss:
            waits += 1
            for piece in miss.pieces:
                piece.announce()
            store.catalog.files.descriptors.free_slots = IN_FLIGHT_MAX  # as after each fetch of a node
            continue
        keys += page.keys
        if page.frontier is None:
            store.catalog.files.descriptors.may_wait = True
            return sorted(keys), waits
        start, stop = (start, page.frontier) if options["reverse"] else (page.frontier, stop)


def tablets_of(store, count):
    numbers = sorted(store.tablets.labels)
    return numbers[:1] if count == 1 else numbers[1:]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("count", [1, 8])
@pytest.mark.parametrize(("rows", "limit"), [(10, None), (10, 100), (3000, None)])
def test_a_scan_fetches_no_block_beyond_its_range(path, count, reverse, rows, limit):
    keys = KEYS[7003 : 7003 + rows]
    with opened(path, 0 if rows > 10 else 1 << 26) as store:
        tablets = tablets_of(store, count)
        assert cold_scan(store, tablets, keys[0], keys[-1] + b"x", reverse=reverse, limit=limit)[0] == keys
        for number in tablets:
            [table] = store.tablets.find(number).tables()
            fetched = store.catalog.files.descriptors.get(table.path).fetched
            partitions = [table.partition(slot.number) for slot in table.index.slots]
            ends = [
                key for each in partitions for key, at in zip(each.last_keys, each.offsets, strict=True) if fetched[at]
            ]
            assert keys[0] <= ends[0] and all(end <= keys[-1] for end in ends[:-1])


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("count", [1, 8])
def test_a_long_scan_without_a_cache_reads_each_byte_about_once_and_rarely_waits(path, count, reverse):
    with opened(path, 0) as store:
        keys, waits = cold_scan(store, tablets_of(store, count), b"", None, reverse=reverse, limit=SHORT_SCAN_ROWS)
        assert keys == KEYS and waits <= 3 * count + 2
        assert store.stats()["table_read_bytes"] < 1.2 * store.catalog.files.size_bytes / 2


def test_places_stay_within_their_budget_and_expire(path, monkeypatch):
    monkeypatch.setattr(block_cache, "KEPT_BYTES_MAX", 100_000)
    with opened(path, 0) as store:
        assert cold_scan(store, tablets_of(store, 8), b"", KEYS[500], reverse=False)[0] == KEYS[:500]
        assert 0 < store.stats()["scan_places_bytes"] <= 100_000
        for _ in range(block_cache.IDLE_TICKS + 1):
            store.tick()
        assert store.stats()["scan_places_bytes"] == 0
