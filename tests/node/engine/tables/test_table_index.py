"""Lookups in tables whose filters and indexes do not fit in the cache."""

import random
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from shardkv.errors import Corruption
from shardkv_node.engine.memtable.cells import cell_value
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.open_files import OpenFiles
from shardkv_node.engine.tables.packed_index import pack_body, pack_index
from shardkv_node.engine.tables.partition_directory import PartitionDirectory
from shardkv_node.engine.tables.read_counts import BLOCKS_READ, BYTES_READ
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.row_cache import RowCaches
from shardkv_node.engine.tables.table_index import FILTER_MISSES_MAX, SSTableIndex
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.table_builders import WRITERS, old_filters, options

PATH = "/000001-00000000.sst"
ROWS = {b"%06d" % n: b"%03d" % (n % 999) for n in range(20_000)}
"""Eight partitions, with 25 KB of filters."""


@pytest.fixture(autouse=True, params=[nullcontext, old_filters])
def filter_format(request):
    with request.param():
        yield


def table_of(rows, cache=None, **settings):
    vfs = CrashVfs()
    meta = WRITERS[2](vfs, PATH, rows, options=options(block_bytes=128, **settings))
    return SSTable.open(vfs, PATH, meta, cache), OpenFiles(vfs)


def first_directory(table):
    partition, block, body = table.index.read(0)
    return partition, PartitionDirectory(PATH, partition.offsets[-1] + partition.sizes[-1], block, body, partition)


@pytest.mark.parametrize("blocks", [1, 15, 16, 32, 33, 63, 64, 256])
@pytest.mark.parametrize(("key_bytes", "bits"), [(8, 64), (254, 10), (8, 0)])
def test_a_directory_gives_the_answers_of_the_whole_block(blocks, key_bytes, bits):
    chance = random.Random(blocks)
    rows = {bytes(key_bytes) + chance.randbytes(chance.randrange(1, 5)): bytes(300) for _ in range(blocks)}
    table, file = table_of(rows, filter_bits_per_key=bits, codec=1)
    partition, directory = first_directory(table)
    entries = list(zip(partition.offsets, partition.sizes, partition.checksums, partition.widths, strict=True))
    assert [directory.block_of(file, key) for key in partition.last_keys] == entries
    assert [directory.block_of(file, key + b"\0") for key in partition.last_keys[:-1]] == entries[1:]
    assert directory.filter(file) == partition.filter
    for high in (0, 2**32 - 1, *(chance.getrandbits(32) for _ in range(20))):
        assert directory.filter_word(file, high) == partition.filter[high * len(partition.filter) >> 32]


@pytest.mark.parametrize("filter_format", [old_filters], indirect=True)
def test_damage_after_the_directory_was_computed_is_reported():
    table, file = table_of(ROWS)
    directory = first_directory(table)[1]
    damaged = SimpleNamespace(
        read=lambda path, at, size: bytes([file.read(path, at, 1)[0] ^ 1]) + file.read(path, at + 1, size - 1)
    )
    for read in (
        directory.filter,
        lambda file: directory.filter_word(file, 7),
        lambda file: directory.block_of(file, b"0"),
    ):
        with pytest.raises(Corruption, match="checksum"):
            read(damaged)


@pytest.mark.parametrize("cache_bytes", [16_000, 40_000])
def test_a_small_cache_does_not_make_lookups_decode_partitions(cache_bytes, monkeypatch):
    cache = BlockCache(cache_bytes)
    lookup, keys = TableLookup([table_of(ROWS, cache)[0]]), random.Random(1).sample(list(ROWS), 500)
    for key in keys:
        lookup.find(key)
    monkeypatch.delattr(SSTableIndex, "read")
    for key in keys:
        assert cell_value(lookup.find(key), int) == ROWS[key]
        assert lookup.find(key + b"x") is None
        assert cache.charged_bytes <= cache_bytes


def test_filters_take_the_place_of_rows_and_scans_do_not_evict_them():
    cache = BlockCache(40_000)
    rows, table = RowCaches(cache).new(), table_of(ROWS, cache)[0]
    for key in list(ROWS)[:200]:
        rows.hold(key, b"v")
    before, lookup = len(rows.values), TableLookup([table])
    for key in list(ROWS)[::500]:
        lookup.find(key)
        table.read(key, None, reverse=False, rows=5, bytes_max=1000)
        assert cache.charged_bytes <= cache.bytes_max
    assert all(slot.filter for slot in table.index.slots)
    assert 0 < len(rows.values) < before / 2


def test_a_filter_that_is_tested_often_returns_to_memory():
    table = table_of(ROWS, BlockCache(16_000))[0]
    lookup, slot = TableLookup([table]), table.index.slots[0]
    for key in list(ROWS)[::500]:
        lookup.find(key)
    assert slot.filter is None
    for _ in range(FILTER_MISSES_MAX):
        lookup.find(b"0")
    assert slot.filter is not None


@pytest.mark.parametrize("seed", range(12))
def test_a_packed_index_names_the_block_of_every_key(seed):
    chance = random.Random(seed)
    keys = [b"p" * (seed % 2) + bytes(chance.choices(b"\0\1a\xff", k=chance.randrange(1, 12))) for _ in range(600)]
    if seed > 8:  # long prefixes, which need sections
        keys = [chance.choice([b"", b"b" * 40, b"b" * 80, b"c" * 50]) + b"%04d" % chance.randrange(9999) for _ in keys]
    rows = dict.fromkeys([b"a", *keys[: (1, 30, 400)[seed % 3]]], bytes(20))
    partition, _, body = table_of(rows)[0].index.read(0)
    packed = pack_index(partition)
    assert seed != 11 or packed.sections
    is_packed = not packed.sections
    assert pack_body(body, partition.last_keys[-1]) == (packed if is_packed else None)
    for key in filter(partition.last_keys[-1].__ge__, [b"", b"a", *keys]):
        assert partition.block_of(key)[:2] in [entry[:2] for entry in packed.blocks_of(key)]


@pytest.mark.parametrize("keys", [[b"a", b"a\0"], [b"%02d%s%d" % (n // 2, b"a" * 40, n) for n in range(80)]])
def test_blocks_with_equal_fences_have_no_packed_index(keys):
    assert pack_index(table_of(dict.fromkeys(keys, bytes(300)))[0].partition(0)) is None


def test_a_damaged_partition_block_does_not_crash_the_packed_index():
    chance = random.Random(0)
    partition, _, body = table_of(dict.fromkeys(list(ROWS)[:400], bytes(20)))[0].index.read(0)
    for _ in range(2000):
        damaged = bytearray(body)
        damaged[chance.randrange(len(body))] = chance.choice([0, 0xC4, 0xC6, 0xDC, 0xFF, chance.randrange(256)])
        packed = pack_body(bytes(damaged[: chance.randrange(2 * len(body))]), partition.last_keys[-1])
        assert packed is None or len(packed.fences) == packed.fence_bytes * len(packed.sizes)
    assert pack_body(body, b"another key") is None


def test_a_get_reads_only_its_block_although_no_index_fits():
    table = table_of(ROWS, BlockCache(52_000))[0]
    lookup, keys = TableLookup([table]), list(ROWS)[::97]
    for _ in range(2):
        before = lookup.counts[:]
        assert [cell_value(lookup.find(key), int) for key in keys] == [ROWS[key] for key in keys]
    assert not any(slot.index for slot in table.index.slots)
    assert lookup.counts[BLOCKS_READ] - before[BLOCKS_READ] == len(keys)
    assert lookup.counts[BYTES_READ] - before[BYTES_READ] < 250 * len(keys)


def test_the_first_blocks_of_different_tables_are_all_remembered():
    cache = BlockCache(64 << 20)
    keys = [cache.new_base() for _ in range(100)]
    assert not any(map(cache.recent.seen, keys))
    assert all(key in cache.recent for key in keys)
