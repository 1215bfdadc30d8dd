"""The bounds of first splits divide the keys, and cut no table, queue, log or tag."""

import random
from dataclasses import replace
from math import inf
from unittest.mock import MagicMock, Mock

import pytest

from shardkv.topology.documents import ShardDocument
from shardkv.wire.appends import stamped, stand_in
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.rows.columns import make_version
from shardkv_node.engine.tables.open_files import OpenFiles
from shardkv_node.shard_changes.census import Census
from shardkv_node.shard_changes.shard_reporter import ShardReporter
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store

ROOMY = replace(TINY, memtable_bytes_max=1 << 22, block_bytes=4096, table_bytes_max=1 << 20)
LAST_VERSION = make_version(2, 0)
GROUPS = {
    b"m:{tag}": [b"m:{tag}:%d" % number for number in range(1000)],
    b"m:": [stamped(stand_in(b"m:", 0), make_version(1, number)) for number in range(1000)],
    b"mail:": [b"mail:!definition", *(b"mail:{d%d#}" % number for number in range(1000))],
}
PLACES = pytest.mark.parametrize("value_bytes", [None, 5, 300], ids=["in memory", "few blocks", "many blocks"])


def take_census(tablet):
    census = Census(tablet, LAST_VERSION)
    while not census.is_current:
        census.step(inf)
    return census


def census_of(keys, value_bytes, deleted=()):
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(key, bytes(value_bytes or 1)) for key in keys])
    if value_bytes:
        store.freezer.flush()
    if deleted:
        commit(store, tablet, [(key, None) for key in deleted])
    return take_census(store.tablets.find(tablet))


@PLACES
@pytest.mark.parametrize("digits", [20, 32])
def test_random_ids_are_counted_and_divided_by_short_bounds(value_bytes, digits):
    rng = random.Random(1)
    keys = [b"session:%0*x" % (digits, rng.getrandbits(4 * digits)) for _ in range(1000)]
    census = census_of(keys, value_bytes)
    count, bounds = census.keys, census.part_bounds
    assert 940 <= count <= 1060
    assert [sum(key < bound for key in keys) for bound in bounds] == pytest.approx([333, 500], abs=90)
    assert max(map(len, bounds)) <= len(b"session:") + 4


@PLACES
@pytest.mark.parametrize("prefix", GROUPS)
def test_a_group_is_never_cut(value_bytes, prefix):
    assert census_of(GROUPS[prefix], value_bytes).part_bounds is None
    others = [b"%c%03d" % (letter, number) for letter in b"az" for number in range(150)]
    assert {*census_of(GROUPS[prefix] + others, value_bytes).part_bounds} <= {b"m", b"z"}


def test_keys_that_only_look_like_those_of_a_table_are_divided():
    assert census_of(GROUPS[b"mail:"][1:], None).part_bounds is not None


@PLACES
def test_deleted_keys_give_no_bound(value_bytes):
    keys = [b"%04d" % number for number in range(1000)]
    assert census_of(keys, value_bytes, deleted=keys).part_bounds is None


@pytest.mark.parametrize("value_bytes", [5, 5000])
def test_overwritten_keys_count_once(value_bytes):
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    for _ in range(4):
        store.freezer.flush()
        commit(store, tablet, [(b"%04d" % number, bytes(value_bytes)) for number in range(400)])
    assert len(store.tablets.find(tablet).sources()) >= 3
    assert take_census(store.tablets.find(tablet)).keys == pytest.approx(400, abs=20)


def test_a_census_starts_over_if_the_tables_change():
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"%04d" % number, b"x") for number in range(1000)])
    census = Census(store.tablets.find(tablet), LAST_VERSION)
    census.step(inf)
    store.freezer.flush()
    while not census.is_current:
        census.step(inf)
    assert census.keys == 1000


async def test_a_node_takes_a_census_in_the_background_and_never_waits_for_the_disk(monkeypatch):
    store, waits = open_store(CrashVfs(), ROOMY), []
    tablet, read = store.tablets.create(b"t"), OpenFiles.read
    context = MagicMock(store=store, disk=DiskReads(store))
    context.ownership.request_counts.return_value = {1: (tablet, 0)}
    context.ownership.period_of.return_value = None
    context.views.newest.shards = {1: ShardDocument(1, "events", b"", None, 1, "n1")}
    reporter = ShardReporter(context, Mock(), dict)
    monkeypatch.setattr(OpenFiles, "read", lambda files, *place: waits.append(files.may_wait) or read(files, *place))

    for first in 0, 600:
        commit(store, tablet, [(b"%04d:name" % number, b"x") for number in range(first, first + 600)])
        store.freezer.flush()
        waits.clear()
        reporter._measure_shards()
        assert not waits
        await (reporter._sampler._task if first else reporter._sampler.hurry())
        report = reporter._describe(1)
        assert report.keys == first + 600 and report.part_bounds and waits and not any(waits)
    await context.disk.close()
