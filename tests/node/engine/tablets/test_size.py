"""Sizes and middle keys told by indexes, against what the rows really take."""

import random
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace

import pytest

from shardkv.wire.spans import common_prefix
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.size import grows_at_one_end, tail_bound
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store, scan

ROOMY = replace(
    TINY,
    memtable_bytes_max=1 << 20,
    block_bytes=2048,
    table_bytes_max=256 * 1024,
    compaction_bytes_max=1 << 20,
    manifest_bytes_max=1 << 20,
    block_cache_bytes=1 << 20,
)
LABELS = (b"left", b"right")


def key_at(number: int) -> bytes:
    return b"k%06d" % number


def filled(value_bytes: Callable[[int], int], *, rows: int = 3000, options: Options = ROOMY) -> tuple[Store, int]:
    """One tablet on several levels, rows in random order, the size of each told by its place in key order."""
    store = open_store(CrashVfs(), options)
    tablet = store.tablets.create(b"t")
    chance = random.Random(3)
    numbers = list(range(rows))
    chance.shuffle(numbers)
    for low in range(0, rows, 100):
        commit(store, tablet, [(key_at(n), chance.randbytes(value_bytes(n))) for n in numbers[low : low + 100]])
        if low % 1000 == 900:
            store.freezer.flush()
    store.freezer.flush()
    return store, tablet


SHAPES: dict[str, Callable[[int], int]] = {
    "even": lambda n: 200,
    "most at the end": lambda n: 20 if n < 2700 else 3000,
    "most at the start": lambda n: 3000 if n < 150 else 20,
    "growing": lambda n: n // 10,
    "one large row": lambda n: 300_000 if n == 700 else 100,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_halves_of_a_split_at_the_middle_key_are_about_as_large_whatever_the_shape(shape: str) -> None:
    store, tablet = filled(SHAPES[shape])
    whole = store.tablets.size(tablet)
    middle = store.tablets.middle_key(tablet)
    assert middle is not None
    halves = store.splitter.split_at_key(tablet, middle, LABELS)
    told = [store.tablets.size(half) for half in halves]
    store.request_compaction()  # now each half has its own files, and what it takes is known
    taken = [store.tablets.size(half) for half in halves]
    largest = max(map(SHAPES[shape], range(3000)))
    assert abs(taken[0].stored_bytes - taken[1].stored_bytes) < 0.1 * whole.stored_bytes + largest
    for before, after in zip(told, taken, strict=True):
        assert abs(before.stored_bytes - after.stored_bytes) < 0.1 * whole.stored_bytes + largest / 10
    assert sum(size.rows for size in taken) == len(scan(store, halves[0])) + len(scan(store, halves[1])) == 3000
    assert abs(sum(size.stored_bytes for size in told) - whole.stored_bytes) < 0.1 * whole.stored_bytes


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        pytest.param(range(3000, 3300), True, id="ascending"),
        pytest.param(range(200, 0, -1), True, id="descending"),
        pytest.param(range(0, 3000, 100), False, id="one sorted batch"),
        pytest.param(range(1800, 2000), False, id="above the middle"),
        pytest.param(range(1200, 1000, -1), False, id="below the middle"),
        pytest.param(range(0), False, id="nothing in memory"),
    ],
)
def test_only_new_keys_at_an_end_make_a_tail(numbers: range, expected: bool) -> None:
    store, number = filled(SHAPES["even"])
    for each in numbers:
        commit(store, number, [(key_at(each) + b"+", bytes(200))])
    assert grows_at_one_end(store.tablets.find(number), store.tablets.middle_key(number) or b"") == expected


def test_sizes_of_unclipped_tables_and_memtables_are_exact() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    assert store.tablets.size(tablet) == type(store.tablets.size(tablet))(0, 0, 0, 0)
    commit(store, tablet, [(key_at(n), b"v" * 93) for n in range(100)])
    size = store.tablets.size(tablet)
    assert (size.rows, size.raw_bytes, size.stored_bytes) == (100, 0, 0)
    assert size.memtable_bytes == store.stats()["memtable_bytes"] > 100 * 100
    store.freezer.flush()
    commit(store, tablet, [(key_at(200), b"")])
    size = store.tablets.size(tablet)
    assert (size.rows, size.raw_bytes) == (101, 100 * 100)
    assert size.stored_bytes == sum(store.stats()[f"level{n}_bytes"] for n in range(1))


def test_halves_of_halves_do_not_count_what_others_have() -> None:
    """A table of a single partition, cut again and again: its blocks are told apart."""
    store, tablet = filled(lambda n: 100, rows=800, options=replace(ROOMY, l0_compaction_trigger=9, l0_stall_tables=99))
    whole, share = store.tablets.size(tablet), 1.0
    for _ in range(4):
        middle = store.tablets.middle_key(tablet)
        assert middle is not None
        tablet, other = store.splitter.split_at_key(tablet, middle, LABELS)
        share /= 2
        for half in (tablet, other):
            size = store.tablets.size(half)
            assert abs(size.rows - share * 800) < 55 and abs(size.stored_bytes - share * whole.stored_bytes) < 6000


def test_a_tablet_too_small_to_be_cut_has_no_middle() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    assert store.tablets.middle_key(tablet) is None
    commit(store, tablet, [(b"a", b"1")])
    assert store.tablets.middle_key(tablet) is None
    commit(store, tablet, [(b"b", b"2")])
    store.freezer.flush()
    assert store.tablets.middle_key(tablet) is None
    commit(store, tablet, [(key_at(n), b"v" * 1000) for n in range(9)])
    store.freezer.flush()
    assert store.tablets.middle_key(tablet) is not None


@pytest.mark.parametrize("flushed", [0, 400, 1400])
@pytest.mark.parametrize("part_rows", [100, 160_000])
def test_the_middle_counts_rows_that_are_not_flushed(monkeypatch, flushed, part_rows):
    monkeypatch.setattr("shardkv_node.engine.memtable.memtable.PART_ROWS", part_rows)
    store = open_store(CrashVfs(), ROOMY)
    tablet, chance = store.tablets.create(b"t"), random.Random(1)
    for low in range(0, 2000, 50):
        commit(store, tablet, [(key_at(low + n), chance.randbytes(50) + bytes(100)) for n in range(50)])
        if low + 50 == flushed:
            store.freezer.flush()
    assert store.tablets.size(tablet).memtable_rows == 2000 - flushed
    assert key_at(880) < store.tablets.middle_key(tablet) < key_at(1120)


@pytest.mark.parametrize("flushed", [0, 500, 1000])
def test_the_middle_of_each_half_shows_no_more_of_a_key_than_it_must(flushed):
    store, chance = open_store(CrashVfs(), ROOMY), random.Random(flushed)
    tablet, keys = store.tablets.create(b"t"), [b"session:%032x" % chance.getrandbits(128) for _ in range(1000)]
    for low in range(0, 1000, 250):
        commit(store, tablet, [(key, chance.randbytes(200)) for key in keys[low : low + 250]])
        if low < flushed:
            store.freezer.flush()
    for side in (0, 1, 0):
        middle, keys = store.tablets.middle_key(tablet), sorted(scan(store, tablet))
        at = bisect_left(keys, middle)
        assert 0.4 < at / len(keys) < 0.6 and len(middle) == len(common_prefix(keys[at - 1 : at + 1])) + 1
        store.freezer.flush()
        tablet = store.splitter.split_at_key(tablet, middle, LABELS)[side]


def test_a_tail_has_the_outermost_key_and_does_not_show_it():
    keys = [b"12:secret", b"14:secret", b"13:secret", b"14:secret"]
    assert (tail_bound(keys, b"0"), tail_bound(keys, b"2"), tail_bound(keys[:1], b"0")) == (b"14", b"13", None)


def test_bounds_between_small_tags_show_no_tag():
    store, chance = open_store(CrashVfs(), ROOMY), random.Random(1)
    tags = sorted(chance.getrandbits(128) for _ in range(41))
    keys = [b"session:{%032x}:%d" % (tag, number) for tag in tags for number in range(4)]
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(key, chance.randbytes(3000)) for key in keys])
    store.freezer.flush()
    middle = store.tablets.middle_key(tablet)
    bounds = tail_bound(keys[:9], middle), middle, tail_bound(keys[-9:], middle)
    assert [bisect_left(keys, bound) for bound in bounds] == pytest.approx([4, 82, 160], rel=0.03)
    assert max(map(len, bounds)) < len(b"session:{") + 5


def test_two_large_rows_are_told_apart() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"a", b"1" * 9000), (b"b", b"2" * 9000)])
    store.freezer.flush()
    middle = store.tablets.middle_key(tablet)
    assert middle is not None and b"a" < middle <= b"b"


def test_no_row_is_read_to_tell_sizes_and_middle() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    chance = random.Random(1)
    for low in range(0, 4000, 500):
        commit(store, tablet, [(key_at(low + n), chance.randbytes(300)) for n in range(500)])
    store.freezer.flush()
    store.close()
    store = open_store(vfs, ROOMY)
    tables = sum(store.stats()[name] for name in store.stats() if name.endswith("_tables") and name[:5] == "level")
    vfs.journal.clear()
    store.tablets.size(tablet)
    assert [line for line in vfs.journal if line.startswith("read")] == []
    store.tablets.middle_key(tablet)
    assert len([line for line in vfs.journal if line.startswith("read")]) <= 2 * tables
