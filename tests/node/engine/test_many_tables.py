"""Work on the thread that serves requests follows what has changed, not the number of tables."""

import logging
import random
import sys
from dataclasses import replace

import pytest

from shardkv.launcher.start_deadline import OPENING_EVENT
from shardkv.limits import MIB
from shardkv_node.engine import catalog
from shardkv_node.engine.files import filenames
from shardkv_node.engine.manifest import recovery
from shardkv_node.engine.manifest.manifest import read_current
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.runtime.disk_use import disk_use
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import STORE, TINY, commit, open_store

TABLES = 200
OPTIONS = replace(TINY, memtable_bytes_max=MIB, compaction_bytes_max=MIB, l0_compaction_trigger=4)


@pytest.fixture
def vfs():
    return CrashVfs()


@pytest.fixture
def store(vfs):
    store = filled_store(vfs, TABLES)
    yield store
    store.close()


def filled_store(vfs, tables):
    """Return a store with one tablet, whose tables have one row each."""
    store = open_store(vfs, OPTIONS)
    rows = [(b"%04d" % number, random.Random(number).randbytes(1100)) for number in range(tables)]
    commit(store, store.tablets.create(b"t"), rows)
    store.freezer.flush()
    store.request_compaction()
    assert len(store.catalog.files) == tables
    return store


def flush_a_row(store, key=b"0100x"):
    commit(store, 1, [(key, b"value")])
    store.freezer.flush()


def test_a_manifest_above_its_limit_is_replaced_only_once_it_has_doubled(vfs, store):
    store.close()
    store = open_store(vfs, replace(OPTIONS, l0_compaction_trigger=999, l0_slow_tables=999, l0_stall_tables=1000))
    first = read_current(vfs, STORE)
    start_bytes = vfs.size(filenames.manifest_path(STORE, first))
    assert start_bytes > OPTIONS.manifest_bytes_max
    while read_current(vfs, STORE) == first:
        last_bytes = vfs.size(filenames.manifest_path(STORE, first))
        flush_a_row(store)
    assert 1.8 * start_bytes < last_bytes <= 2 * start_bytes
    store.close()


def calls_of(work, store) -> int:
    """Return how many Python functions are called, or generators resumed."""
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work(store)
    finally:
        sys.setprofile(None)
    return events.count("call")


@pytest.mark.parametrize(
    "work",
    [
        pytest.param(lambda store: store.stats(), id="stats"),
        pytest.param(lambda store: (disk_use(store, 0), store.file_bytes), id="disk"),
        pytest.param(lambda store: store.tablets.size(1), id="size"),
        pytest.param(lambda store: store.snapshot([1]).close(), id="snapshot"),
        pytest.param(flush_a_row, id="flush"),
    ],
)
def test_work_makes_no_call_for_each_table(store, work):
    small = filled_store(CrashVfs(), 10)
    for each in (small, store):
        flush_a_row(each)  # it may replace the manifest
    assert calls_of(work, store) - calls_of(work, small) < TABLES // 4
    small.close()


def test_the_middle_key_reads_only_the_tables_around_it(vfs, store, monkeypatch):
    read, partition = [], SSTable.partition
    monkeypatch.setattr(SSTable, "partition", lambda *arguments: read.append(1) or partition(*arguments))
    assert b"0099" <= store.tablets.middle_key(1) <= b"0101"
    assert 0 < len(read) <= 4


def test_totals_count_shared_files_once_and_end_at_zero(store):
    def totals():
        stats = store.stats()
        level_bytes = sum(stats.get(f"level{level}_bytes", 0) for level in range(8))
        return {level_bytes, disk_use(store, 0)["disk_data_bytes"], store.catalog.files.size_bytes}

    flush_a_row(store)
    expected_bytes = sum(meta.size for meta in store.catalog.files.metas())
    assert totals() == {expected_bytes}
    twin = store.tablets.new(store.tablets.reserve_numbers(1), b"twin", 0)
    store.tablets.change([(twin, store.catalog.levels_of(1))])
    store.tablets.drop(1)
    assert totals() == {expected_bytes}
    store.tablets.drop(twin.number)
    assert totals() == {0}


def test_a_long_open_logs_its_progress_for_the_launcher(vfs, store, monkeypatch, caplog):
    monkeypatch.setattr(catalog, "TABLES_PER_PROGRESS", 100)
    monkeypatch.setattr(recovery, "BYTES_PER_PROGRESS", 1)
    commit(store, 1, [(b"key", b"value")])
    store.close()
    with caplog.at_level(logging.INFO):
        open_store(vfs, OPTIONS).close()
    progress = [f" {message}".partition(OPENING_EVENT)[2] for message in caplog.messages]
    assert progress[0].startswith("segment=")
    assert progress[-2:] == ["tables=100 of=200", "tables=200 of=200"]
