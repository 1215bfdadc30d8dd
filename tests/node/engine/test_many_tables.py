"""Work on the thread that serves requests follows what has changed, not the number of tables."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from shardkv.limits import MIB
from shardkv_node.engine.files import filenames
from shardkv_node.engine.manifest.manifest import read_current
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import STORE, TINY, commit, open_store

TABLES = 200
OPTIONS = replace(TINY, memtable_bytes_max=MIB, compaction_bytes_max=MIB, l0_compaction_trigger=4)


@pytest.fixture
def vfs():
    return CrashVfs()


@pytest.fixture
def store(vfs):
    """A store with one tablet, whose tables have one row each."""
    store = open_store(vfs, OPTIONS)
    rows = [(b"%04d" % number, random.Random(number).randbytes(1100)) for number in range(TABLES)]
    commit(store, store.tablets.create(b"t"), rows)
    store.freezer.flush()
    store.request_compaction()
    assert len(store.catalog.files) == TABLES
    yield store
    store.close()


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
