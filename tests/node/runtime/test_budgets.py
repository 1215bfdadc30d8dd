"""The budgets of a running store follow its tables and its memory, in both directions."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from shardkv.base.memory import REQUEST_VARIABLE
from shardkv.base.sizing import GROWING_OPTIONS, BudgetGrowth
from shardkv.limits import KIB, MIB
from shardkv.servers import startup
from shardkv.servers.config import load_config
from shardkv_node import __main__ as program
from shardkv_node.engine.options import Options
from shardkv_node.runtime import budgets
from shardkv_node.runtime.budgets import UPDATES_PER_MEASUREMENT, BudgetKeeper, describe_shortage
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store

ROWS = {b"%05d" % number: random.Random(number).randbytes(200) for number in range(1000)}
FAST = BudgetGrowth(GROWING_OPTIONS, memtable_share=0.5, cache_share=10)


@pytest.fixture
def store():
    store = open_store(CrashVfs(), replace(TINY, table_bytes_max=16 * KIB, compaction_bytes_max=MIB))
    commit(store, store.tablets.create(b"t"), list(ROWS.items()))
    store.freezer.flush()
    yield store
    store.close()


def disk(free_bytes: int = 1 << 40):
    return SimpleNamespace(free_bytes=lambda directory: free_bytes)


def read_all(store) -> int:
    """Read every row, and return the size of the cache."""
    assert {key: store.get(1, key) for key in ROWS} == ROWS
    return store.stats()["cache_bytes"]


async def test_a_small_node_keeps_its_options(store):
    await BudgetKeeper(
        store, disk(), BudgetGrowth(GROWING_OPTIONS, memtable_share=0.001), lambda: 1024 * MIB, 1024 * MIB
    ).update()
    stats = store.stats()
    assert (stats["memtable_bytes_max"], stats["cache_bytes_max"]) == (TINY.memtable_bytes_max, TINY.block_cache_bytes)


async def test_grown_memtables_and_caches_hold_more(store):
    assert read_all(store) <= TINY.block_cache_bytes
    await BudgetKeeper(store, disk(), FAST, lambda: 1024 * MIB, 1024 * MIB).update()
    assert read_all(store) > sum(map(len, ROWS.values()))
    flushes = store.flusher.flushes
    for key in list(ROWS)[:100]:
        commit(store, 1, [(key, ROWS[key])])
    assert store.flusher.flushes == flushes
    assert store.stats()["memory_bytes"] <= store.stats()["memory_bytes_max"]


async def test_memory_is_given_back_in_steps_when_the_share_shrinks(store, monkeypatch):
    monkeypatch.setattr(budgets, "EVICTED_BYTES_MAX", 100 * KIB)
    shares = iter([1024 * MIB])
    keeper = BudgetKeeper(store, disk(), FAST, lambda: next(shares, MIB), 1024 * MIB)
    for _ in range(UPDATES_PER_MEASUREMENT):
        await keeper.update()
    full_bytes = read_all(store)
    await keeper.update()
    assert store.stats()["cache_bytes_max"] == full_bytes - 100 * KIB
    for _ in range(10):
        await keeper.update()
    assert max(store.stats()["cache_bytes"], read_all(store)) <= TINY.block_cache_bytes
    assert store.admission.memtable_bytes_max == TINY.memtable_bytes_max


async def test_memtables_shrink_as_the_disk_fills(store):
    for free_bytes, expected_bytes in [(160 * KIB, 10 * KIB), (0, TINY.memtable_bytes_max)]:
        await BudgetKeeper(store, disk(free_bytes), FAST, lambda: 1024 * MIB, 1024 * MIB).update()
        assert store.admission.memtable_bytes_max == expected_bytes


async def test_a_node_with_too_little_memory_shrinks_and_says_so_until_it_gets_more(caplog):
    store = open_store(CrashVfs(), Options(workers=0, scrub_bytes_per_s=0))
    shares = iter([128 * MIB, 768 * MIB])
    keeper = BudgetKeeper(store, disk(), BudgetGrowth(GROWING_OPTIONS), shares.__next__, 768 * MIB)
    for _ in range(UPDATES_PER_MEASUREMENT):
        await keeper.update()
    assert (store.admission.memtable_bytes_max, store.catalog.cache.bytes_max) == (4 * MIB, 4 * MIB)
    assert keeper.shortage == "The node has 128 MiB of memory, but needs 256 MiB under load. Give it more memory."
    assert caplog.text.count(keeper.shortage) == 1
    await keeper.update()
    assert (store.admission.memtable_bytes_max, keeper.shortage) == (64 * MIB, "")
    store.close()


@pytest.mark.parametrize(
    ("name", "value"), [("memtable_bytes_max", 64 * MIB), ("block_cache_bytes", 100 * MIB), ("frozen_memtables_max", 9)]
)
def test_an_option_that_cannot_fit_is_named_with_a_size_that_is_enough(name, value):
    options, growth = Options(**{name: value}), BudgetGrowth(GROWING_OPTIONS - {name})
    shortage = describe_shortage(options, growth, 0, 256 * MIB)
    assert shortage.endswith(f"or leave {name} unset.")
    needed_mib = int(shortage.partition("needs ")[2].split()[0])
    assert describe_shortage(options, growth, 0, needed_mib * MIB) == ""


def test_the_default_options_fit_into_any_memory_from_256_mib():
    for memory_mib in range(256, 1100, 7):
        assert describe_shortage(Options(), BudgetGrowth(GROWING_OPTIONS), 10_000 * MIB, memory_mib * MIB) == ""


def test_node_run_lets_only_the_options_grow_that_are_not_set(monkeypatch, tmp_path):
    def settings_with(options):
        def run_server(kind, create, given, more):
            create(load_config(None, options | more), {"name": "a", "bind": "127.0.0.1", "port": 0})(None)

        found = []
        monkeypatch.setattr(program, "run_server", run_server)
        monkeypatch.setattr(program, "run_node", lambda settings, stop: found.append(settings))
        program.run.main(["--name=a", "--meta=127.0.0.1:1", f"--data-dir={tmp_path}"], standalone_mode=False)
        return found[0]

    monkeypatch.setattr(startup, "open_files_max", lambda: 65_536)
    monkeypatch.setenv(REQUEST_VARIABLE, "1000")
    default = settings_with({})
    assert (default.growth.options, default.requested_memory_bytes) == (GROWING_OPTIONS, 1000)
    assert default.engine.open_files_max > 32_000
    chosen = settings_with({"engine.block_cache_bytes": "64M", "engine.open_files_max": 256})
    assert (chosen.growth.options, chosen.engine.open_files_max) == (GROWING_OPTIONS - {"block_cache_bytes"}, 256)
