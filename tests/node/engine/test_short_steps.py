"""A page of a scan reads a bounded number of bytes, whether it returns them or not."""

import random
from dataclasses import replace

import pytest

from shardkv.topology.documents import ShardDocument
from shardkv.wire.messages import ScanRequest
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows import large_values, merge
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.tables import reader, scan_blocks
from shardkv_node.engine.tablets import pages as tablet_pages
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.reads.row_reads import PAGE_BYTES_MAX, PageBuilder
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import commit, open_store
from tests.node.engine.table_builders import without_heads
from tests.worlds.memory import allocated_peak

OPTIONS = Options(workers=0, durability="os", disk_reserve_bytes=0, scrub_bytes_per_s=0, l0_compaction_trigger=8)
LARGE = 50_000
"""The tests shrink the limits to a few such values."""
KEYS = [b"doc:%03d" % number for number in range(100)]


@pytest.fixture(autouse=True, params=["with heads", "without heads"])
def tables(request, monkeypatch):
    if request.param == "without heads":
        without_heads(monkeypatch)


@pytest.fixture
def decoded(monkeypatch):
    """The sizes of the blocks that were decompressed."""
    sizes, open_run, open_one = [], reader.open_run, scan_blocks.ScanBlocks._open

    def counted(*arguments, **options):
        bodies = open_run(*arguments, **options)
        sizes.extend(map(len, bodies))
        return bodies

    def counted_one(*arguments):
        body = open_one(*arguments)
        sizes.append(len(body))
        return body

    monkeypatch.setattr(reader, "open_run", counted)
    monkeypatch.setattr(scan_blocks.ScanBlocks, "_open", counted_one)
    monkeypatch.setattr(scan_blocks, "CACHED_BODY_BYTES_MAX", LARGE // 2)
    monkeypatch.setattr(scan_blocks, "LEARNED_BYTES_MAX", 2 * LARGE)
    monkeypatch.setattr(tablet_pages, "DROPPED_BYTES_MAX", 4 * LARGE)
    monkeypatch.setattr(reader, "READ_BYTES_MAX", 2 * LARGE)
    monkeypatch.setattr(merge, "DROPPED_BYTES_MAX", 4 * LARGE)
    return sizes


def pages(store, tablets, start=b"", stop=None, *, reverse=False, limit=1000, **options):
    while True:
        page = store.scan_page(tablets, start, stop, reverse=reverse, limit=limit, bytes_max=LARGE, **options)
        yield page
        if page.frontier is None:
            return
        start, stop = (start, page.frontier) if reverse else (page.frontier, stop)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("state", ["live", "deleted", "expired", "compressible", "among small rows"])
def test_a_page_ends_after_some_large_values(decoded, state, reverse):
    store = open_store(CrashVfs(), OPTIONS)
    tablet = store.tablets.create(b"1")
    value = bytes(LARGE) if state in ("compressible", "among small rows") else random.Random(1).randbytes(LARGE)
    write = WriteRequest(tablet, KEYS, 1, [value] * len(KEYS))
    if state == "expired":
        write.kinds, write.expiries = PUT_EXPIRING, store.time_ms() + 60_000
    store.writer.apply_group(store.writer.log_group([write]))
    if state == "among small rows":
        commit(store, tablet, [(b"small:%05d" % number, b"") for number in range(20_000)])
    store.freezer.freeze()
    if state == "deleted":
        commit(store, tablet, [(key, None) for key in KEYS])
    if state == "expired":
        store.time_ms = lambda: write.expiries + 1

    keys = []
    decoded.clear()
    for page in pages(store, [tablet], b"doc:", b"doc;", reverse=reverse, limit=999, keys_only=True):
        keys += page.keys
        assert sum(decoded) <= 30 * LARGE  # in reverse, some blocks are decompressed in vain
        decoded.clear()
    assert keys == ([] if state in ("deleted", "expired") else sorted(KEYS, reverse=reverse))


@pytest.mark.parametrize("reverse", [False, True])
def test_range_shards_are_read_in_order_and_only_as_far_as_needed(decoded, reverse):
    store, chance = open_store(CrashVfs(), OPTIONS), random.Random(2)
    bounds = [b"%02d" % number for number in range(0, 82, 2)]
    shards = [ShardDocument(at, "k", bounds[at], bounds[at + 1], 1, "n") for at in chance.sample(range(40), 30)]
    tablets, rows = [store.tablets.create(b"%d" % shard.id) for shard in shards], []
    for tablet, shard in list(zip(tablets, shards, strict=True))[:20]:
        commit(store, tablet, [(shard.start + b"a", b"v"), (shard.start + b"b", b"v")])
        rows += [shard.start + b"a", shard.start + b"b"]
    store.freezer.freeze()

    decoded.clear()
    store.scan_page(tablets, b"", None, reverse=reverse, limit=1, shards=shards)
    assert len(decoded) == 1
    for start, stop in [(b"", None), (b"11", b"60b"), (b"20b", b"21"), (b"90", None)]:
        found = [
            key for page in pages(store, tablets, start, stop, reverse=reverse, shards=shards) for key in page.keys
        ]
        assert found == sorted((key for key in rows if start <= key < (stop or b"~")), reverse=reverse)


def hash_tablets(store, count, rows):
    """Deal the rows to new tablets, and flush them."""
    tablets = [store.tablets.create(b"%d" % number) for number in range(count)]
    chance, parts = random.Random(3), {tablet: [] for tablet in tablets}
    for row in rows:
        parts[chance.choice(tablets)].append(row)
    for tablet, part in parts.items():
        commit(store, tablet, part)
    store.freezer.freeze()
    return tablets


@pytest.mark.parametrize("reverse", [False, True])
def test_a_step_over_many_shards_opens_few_large_values_even_with_a_tiny_cache(decoded, reverse):
    store = open_store(CrashVfs(), replace(OPTIONS, block_cache_bytes=5000))
    rows = [(key + suffix, value) for key in KEYS for suffix, value in [(b"", b"title"), (b":body", bytes(LARGE))]]
    tablets = hash_tablets(store, 20, rows)
    store.catalog.files.descriptors.may_wait = False
    start, stop, keys, total_bytes = b"", None, [], 0
    while True:
        decoded.clear()
        try:
            page = store.scan_page(tablets, start, stop, reverse=reverse, limit=1000, bytes_max=LARGE)
        except NotInMemory as pause:
            assert not pause.pieces
            continue
        finally:
            assert sum(decoded) <= 10 * LARGE
            total_bytes += sum(decoded)
            assert total_bytes <= 8 * LARGE * len(KEYS)
        keys += page.keys
        if page.frontier is None:
            break
        start, stop = (start, page.frontier) if reverse else (page.frontier, stop)
    assert keys == sorted(dict(rows), reverse=reverse)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_long_scan_over_many_shards_opens_each_block_about_once(decoded, reverse):
    store = open_store(CrashVfs(), replace(OPTIONS, block_cache_bytes=2_000_000))
    tablets = hash_tablets(store, 50, [(b"%05d" % number, bytes(1000)) for number in range(5000)])
    decoded.clear()
    assert sum(len(page.keys) for page in pages(store, tablets, reverse=reverse)) == 5000
    assert sum(decoded) <= 1.3 * 5000 * 1020


@pytest.mark.parametrize("reverse", [False, True])
def test_a_short_page_over_many_shards_opens_about_one_block_of_each(decoded, reverse):
    store = open_store(CrashVfs(), replace(OPTIONS, block_cache_bytes=0))
    tablets = hash_tablets(store, 16, [(b"%05d" % number, bytes(1000)) for number in range(2000)])
    decoded.clear()
    start, stop = (b"", b"01000") if reverse else (b"01000", None)
    assert len(store.scan_page(tablets, start, stop, reverse=reverse, limit=20).keys) == 20
    assert len(decoded) <= 16 + 8


@pytest.mark.parametrize(("shards", "steps"), [(16, 4), (128, 1)])
def test_a_full_page_takes_fewer_steps_over_more_shards(shards, steps):
    store = open_store(CrashVfs(), OPTIONS)
    tablets = hash_tablets(store, shards, [(b"%05d" % number, bytes(1000)) for number in range(1200)])
    scan = ScanRequest(b"", None, reverse=False, keys_only=False, limit=9999, page_bytes=PAGE_BYTES_MAX, shards=None)
    builder = PageBuilder(store, scan, ())
    assert [builder.add(builder.read_step(tablets)) for _ in range(steps)] == [False] * (steps - 1) + [True]
    assert builder.bytes > 0.9 * PAGE_BYTES_MAX


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("small_rows", [0, 2000])
def test_pages_of_keys_stay_full_once_the_large_values_are_known(reverse, small_rows):
    store = open_store(CrashVfs(), OPTIONS)
    rows = [(key, bytes(LARGE)) for key in KEYS] + [(b"small:%d" % number, b"") for number in range(small_rows)]
    tablets = hash_tablets(store, 1, rows)
    for _ in range(2):
        sizes = [len(page.keys) for page in pages(store, tablets, b"doc:", b"doc;", reverse=reverse, keys_only=True)]
        assert sum(sizes) == len(KEYS)
        assert len(sizes) <= 1 + len(KEYS) * LARGE // merge.DROPPED_BYTES_MAX


def store_with_runs(runs):
    """Return a store and its tablet. A value of None is a delete."""
    store = open_store(CrashVfs(), replace(OPTIONS, l0_compaction_trigger=30, l0_slow_tables=40, l0_stall_tables=50))
    store.catalog.cache.resize(4 * LARGE)
    store.catalog.cache.large_blocks.open_bytes_max = LARGE
    tablet = store.tablets.create(b"1")
    for rows in runs:
        commit(store, tablet, list(rows.items()))
        store.freezer.flush()
    assert len(store.catalog.tablets[tablet].sources()) >= len(runs)
    return store, tablet


def scanned(store, tablet, **options):
    return [row for page in pages(store, [tablet], **options) for row in zip(page.keys, page.values, strict=True)]


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_does_not_hold_all_versions_of_a_large_value(reverse):
    runs = [{b"a%d" % number: b"small", b"k": bytes([number]) * 1_100_000} for number in range(9)]
    store, tablet = store_with_runs(runs)
    rows, peak_bytes = allocated_peak(lambda: scanned(store, tablet, reverse=reverse))
    assert dict(rows) == {key: value for run in runs for key, value in run.items()}
    assert peak_bytes < 6 * 1_100_000


@pytest.mark.parametrize("seed", seeds(3, long=20, only_deletes_at_first=502129284262))
def test_dropping_large_values_changes_no_scan(decoded, monkeypatch, seed):
    monkeypatch.setattr(large_values, "KEPT_VALUE_BYTES_MAX", 100)
    rng = random.Random(seed)
    runs = [
        {key: rng.choice([None, b"", rng.randbytes(9), rng.randbytes(LARGE)]) for key in rng.sample(KEYS[:12], 7)}
        for _ in range(5)
    ]
    runs[0][KEYS[12]] = b""  # the first flush drops deletes, and would write no run without a value
    store, tablet = store_with_runs(runs)
    newest = {key: value for run in runs for key, value in run.items()}
    for reverse in (False, True):
        live = sorted(((key, value) for key, value in newest.items() if value is not None), reverse=reverse)
        assert scanned(store, tablet, reverse=reverse, limit=rng.choice([1, 3, 1000])) == live
