"""The last rows of a split or merge: they wait for no other work, and are safe at every moment."""

import threading
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

import pytest

from shardkv.errors import StorageError
from shardkv_node.engine.compaction.job import MemoryFlushJob
from shardkv_node.engine.compaction.runner import _Worker
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.held_work import paused_store
from tests.node.engine.split_merge.tablets import KEY, LABELS, TOKEN, table_paths
from tests.node.engine.store_driver import STORE, TINY, commit, commit_write, open_store, scan

ROOMY = replace(TINY, memtable_bytes_max=1 << 20)
ROWS = {b"k001": b"frozen", b"k002": b"replaced", b"k100": b"active"}


def written(vfs):
    """Return a store whose flush hangs, and two tablets with frozen and active rows."""
    store, runner = paused_store(vfs, ROOMY)
    whole, other = store.tablets.create_many([b"whole", b"other"])
    commit(store, whole, [(b"k001", b"frozen"), (b"k002", b"frozen"), (b"k003", b"deleted")])
    commit(store, other, [(b"k", b"frozen")])
    store.freezer.flush()
    commit(store, whole, [(b"k002", b"replaced"), (b"k003", None)])
    commit_write(store, WriteRequest(whole, [b"k100"], PUT, [b"active"], token=(b"s" * 16, 1)))
    commit(store, other, [(b"l", b"active")])
    return store, runner, whole, other


def run_urgent(runner):
    while urgent := [each for each in runner.waiting if each[0].urgent]:
        runner.waiting.sort(key=lambda each: each is not urgent[0])
        runner.run_next()


def has_no_stray_files(store, vfs):
    return table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}


@pytest.mark.parametrize("boundary", [KEY, TOKEN])
def test_a_split_ends_while_the_flush_of_the_store_hangs(boundary):
    store, runner, whole, other = written(vfs := CrashVfs())
    split = store.splitter.split(whole, boundary, LABELS, keep_whole=True)
    run_urgent(runner)
    left, right = split.outcome
    assert store.flusher.flushes == 0 and not store.tablets.in_tables(other)
    crashed = vfs.crash(keep_nothing)
    runner.run_all()
    assert has_no_stray_files(store, vfs)
    for each in (store, open_store(crashed, ROOMY), open_store(vfs.crash(keep_everything), ROOMY)):
        assert scan(each, left) | scan(each, right) == scan(each, whole) == ROWS
        assert scan(each, other) == {b"k": b"frozen", b"l": b"active"}


def test_a_cached_row_does_not_hide_one_of_the_last_rows():
    store, runner, whole, _ = written(CrashVfs())
    runner.run_all()
    assert store.get(whole, b"k001") == b"frozen"
    commit(store, whole, [(b"k001", b"new")])
    store.splitter.split(whole, KEY, LABELS, keep_whole=True)
    run_urgent(runner)
    assert store.tablets.in_tables(whole) and store.get(whole, b"k001") == b"new"


def test_the_last_rows_are_discarded_if_a_write_follows_the_abort():
    store, runner, whole, _ = written(vfs := CrashVfs())
    store.splitter.split(whole, KEY, LABELS).cancel()
    assert commit(store, whole, [(b"k100", b"later")]).applied
    run_urgent(runner)
    assert scan(store, whole) == ROWS | {b"k100": b"later"}
    runner.run_all()
    assert has_no_stray_files(store, vfs)


def test_the_last_rows_are_discarded_if_a_regular_flush_is_faster():
    store, runner, whole, _ = written(vfs := CrashVfs())
    split = store.splitter.split(whole, KEY, LABELS)
    held = runner.waiting.pop()
    assert isinstance(held[0], MemoryFlushJob)
    store.freezer.flush()
    runner.run_all()
    tables = store.catalog.state.table_names()
    runner.waiting.append(held)
    runner.run_next()
    assert isinstance(split.outcome, tuple) and store.catalog.state.table_names() <= tables
    assert has_no_stray_files(store, vfs)


def test_a_failure_of_the_last_rows_aborts_only_the_split():
    store, runner, whole, _ = written(vfs := CrashVfs())
    split = store.splitter.split(whole, KEY, LABELS)
    vfs.fail_at(vfs.operations + 2)
    run_urgent(runner)
    assert isinstance(split.outcome, StorageError) and not store.health.failing
    assert scan(store, whole) == ROWS and commit(store, whole, [(b"k", b"v")]).applied


def test_splits_and_merges_end_while_both_workers_hang(tmp_path: Path, monkeypatch):
    released, posted = threading.Event(), SimpleQueue()
    monkeypatch.setattr(_Worker, "_started_process", lambda self: released.wait() and None)
    store = Store.open(str(tmp_path / "store"), replace(ROOMY, workers=1, durability="os"), post=posted.put)
    try:
        whole = store.tablets.create(b"whole")
        commit(store, whole, [*ROWS.items()])
        split = store.splitter.split(whole, TOKEN, LABELS)
        while split.outcome is None:
            posted.get(timeout=30)()
        merge = store.splitter.merge(*split.outcome, KEY, b"merged")
        while merge.outcome is None:
            posted.get(timeout=30)()
        assert scan(store, split.outcome[0]) | scan(store, split.outcome[1]) == ROWS
        assert isinstance(merge.outcome, tuple)
    finally:
        released.set()
        store.close()
