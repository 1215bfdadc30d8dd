"""Estimates of the live size of a tablet, against the rows that a scan finds."""

import random
from dataclasses import replace
from math import inf

import pytest

from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.tablets.live_rows import SAMPLES_MIN, LiveRows
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, commit_write, open_store

UNCOMPACTED = replace(
    TINY,
    memtable_bytes_max=1 << 24,
    block_bytes=2048,
    table_bytes_max=1 << 20,
    manifest_bytes_max=1 << 20,
    l0_compaction_trigger=20,
    l0_stall_tables=99,
)
KEYS = [b"k%04d" % number for number in range(600)]
ROW_BYTES, ALL_BYTES = 200, 200 * len(KEYS)
FAR_MS = 1 << 50


@pytest.fixture
def store():
    store = open_store(CrashVfs(), UNCOMPACTED)
    store.tablets.create(b"t")
    return store


def put(store, keys, *, flush, expiry_ms=0):
    chance, (tablet,) = random.Random(1), store.tablets.labels
    values = [chance.randbytes(ROW_BYTES - len(key)) for key in keys]
    if expiry_ms:
        commit_write(store, WriteRequest(tablet, keys, PUT_EXPIRING, values, expiry_ms))
    else:
        commit(store, tablet, [*zip(keys, values, strict=True)])
    if flush:
        store.freezer.flush()


def delete(store, keys, *, flush):
    commit(store, *store.tablets.labels, [(key, None) for key in keys])
    if flush:
        store.freezer.flush()


def rows_of(store, tablet=None):
    return LiveRows(store.tablets.find(tablet or next(iter(store.tablets.labels))))


def steps(rows):
    costs = []
    while not rows.is_current:
        costs.append(rows.step(inf))
    return costs


def live_bytes(rows):
    steps(rows)
    return rows.size().data_bytes


def test_without_dead_rows_the_size_is_exact(store):
    rows = rows_of(store)
    assert live_bytes(rows) == 0
    for part in range(3):
        put(store, KEYS[part::3], flush=part < 2)
        assert live_bytes(rows) == (part + 1) * ALL_BYTES // 3


def test_a_large_row_in_memory_counts_once_although_no_sample_has_it(store):
    put(store, KEYS, flush=False)
    commit(store, *store.tablets.labels, [(b"z", bytes(999_999))])
    assert live_bytes(rows_of(store)) == ALL_BYTES + 1_000_000


@pytest.mark.parametrize("flushes", [(), (0,), (0, 1, 2), (1, 3, 4)])
def test_overwritten_rows_never_count(store, flushes):
    rows = rows_of(store)
    for number in range(5):
        put(store, KEYS, flush=number in flushes)
        assert rows.size().data_bytes == ALL_BYTES, "before the samples of a new table"
        assert live_bytes(rows) == ALL_BYTES


@pytest.mark.parametrize("flushes", [0, 1, 2])
@pytest.mark.parametrize("deleted", [KEYS[:450], [key for at, key in enumerate(KEYS) if at % 4]], ids=["run", "comb"])
def test_deleted_rows_do_not_count(store, flushes, deleted):
    put(store, KEYS, flush=flushes > 0)
    delete(store, deleted, flush=flushes > 1)
    assert live_bytes(rows_of(store)) == pytest.approx(ALL_BYTES / 4, abs=ALL_BYTES / 8)


def test_a_tablet_with_only_dead_rows_is_not_reported_as_empty(store):
    put(store, KEYS, flush=True)
    delete(store, KEYS, flush=True)
    assert live_bytes(rows_of(store)) == 1


@pytest.mark.parametrize("flush", [False, True])
def test_rows_stop_counting_when_they_expire_and_the_middle_follows(store, flush):
    put(store, KEYS[:400], flush=False, expiry_ms=FAR_MS)
    put(store, KEYS[400:], flush=flush)
    rows = rows_of(store)
    assert live_bytes(rows) == pytest.approx(ALL_BYTES, rel=0.03)
    rows.tablet.clock = lambda: FAR_MS
    assert not steps(rows) and live_bytes(rows) == pytest.approx(ALL_BYTES / 3, rel=0.1)
    assert KEYS[460] < rows.middle() < KEYS[540]


def test_halves_a_drop_and_a_merge_count_only_their_own_live_rows(store):
    for _ in range(3):
        put(store, KEYS, flush=True)
    left, right = store.splitter.split_at_key(*store.tablets.labels, KEYS[200], (b"left", b"right"))
    (rest,) = store.splitter.drop_range(right, (KEYS[300], KEYS[500]), b"rest").outcome
    (merged,) = store.splitter.merge(left, rest, KEYS[200], b"merged").outcome
    sizes = [live_bytes(rows_of(store, each)) / ROW_BYTES for each in (left, right, rest, merged)]
    assert sizes == pytest.approx([200, 400, 200, 400], rel=0.12)


def test_a_flush_costs_only_the_samples_of_its_table(store):
    put(store, KEYS[:570], flush=True)
    put(store, KEYS[570:585], flush=True)
    rows = rows_of(store)
    first = steps(rows)
    put(store, KEYS[585:], flush=True)
    assert first.count(max(first)) >= SAMPLES_MIN and steps(rows).count(max(first)) == 1


def test_a_growing_tablet_grows_even_if_its_samples_are_never_current(store):
    rows = rows_of(store)
    for count in (100, 200, 600):
        put(store, KEYS[:count], flush=True)
        assert rows.size().data_bytes == count * ROW_BYTES


def test_large_rows_are_sampled_from_the_index(store):
    for _ in range(3):
        commit(store, *store.tablets.labels, [(key, bytes(99_995)) for key in KEYS[:8]])
        store.freezer.flush()
    rows = rows_of(store)
    while not rows.is_current:
        rows.step(1)  # no block may be read for its own sample
    assert rows.size().data_bytes == 800_000
