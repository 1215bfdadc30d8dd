"""A large node loads its filters and packed indexes in the background, as far as its cache and its callers allow."""

import asyncio
import random

import pytest

from shardkv_node.disk_fetcher import DiskFetcher
from shardkv_node.engine.tables import table_index
from shardkv_node.reads import warming
from shardkv_node.reads.warming import Warmer
from tests.node.cold_disk import cold_node
from tests.worlds.waiting import async_until

ROWS = {b"%05d" % number: random.Random(number).randbytes(300) for number in range(5000)}
"""Twenty partitions, whose filters and packed indexes take about 50 KB."""


def warmer_of(node, cache_bytes=80_000, requests=int):
    node.store.catalog.cache.resize(cache_bytes)
    return Warmer(node.store, node.service._disk, requests)


def slots_of(node):
    return [slot for table in node.store.tablets.find(node.tablet).tables() for slot in table.index.slots]


async def warm(node, warmer):
    warmer.tick()
    await async_until(lambda: not node.store.catalog.files.unwarmed)


@pytest.mark.parametrize("is_compiled", [True, False])
async def test_old_and_new_tables_are_warmed_without_blocking(tmp_path, monkeypatch, is_compiled):
    if not is_compiled:
        monkeypatch.setattr(table_index, "pack_body", lambda *_: None)
    async with cold_node(tmp_path, ROWS) as node:
        warmer = warmer_of(node)
        await warm(node, warmer)
        assert node.disk.reads_on_loop == 0
        node.write(dict.fromkeys([*ROWS][:300], b"new"))
        await node.flush()
        await warm(node, warmer)
        assert len(slots_of(node)) > 20 and all(slot.filter and slot.packed for slot in slots_of(node))
        assert node.disk.reads_on_loop == node.service.status()["disk_reads"] == 0
        assert node.disk.most_in_flight <= 2 * warming.STEP_PARTITIONS + 2


@pytest.mark.parametrize("cache_bytes", [40_000, 1 << 20], ids=["too small for all", "large enough for indexes"])
async def test_other_caches_are_left_to_the_reads(tmp_path, cache_bytes):
    async with cold_node(tmp_path, ROWS) as node:
        warmer = warmer_of(node, cache_bytes)
        warmer.tick()
        assert warmer._running is None
        node.store.catalog.cache.resize(80_000)
        await warm(node, warmer)


async def test_it_waits_for_a_busy_disk_and_rests_longer_beside_callers(tmp_path, monkeypatch):
    async def sleep(seconds):
        rests.append(seconds)
        await real_sleep(0)

    async with cold_node(tmp_path, ROWS) as node:
        rests, real_sleep, busy, times = [], asyncio.sleep, iter([True, True]), iter(range(99))
        monkeypatch.setattr(DiskFetcher, "is_busy", property(lambda _: next(busy, False)))
        monkeypatch.setattr(warming, "monotonic", lambda: next(times) / 64)
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "sleep", sleep)
            await warmer_of(node, requests=iter([0, 5, 5]).__next__)._run()
        steps = [warming.IDLE_REST_FACTOR / 64, warming.BUSY_REST_FACTOR / 64, warming.IDLE_REST_FACTOR / 64]
        assert rests == [warming.DISK_POLL_INTERVAL_S] * 2 + steps


async def test_a_table_that_cannot_be_read_is_skipped(tmp_path):
    async with cold_node(tmp_path, ROWS) as node:
        node.disk.is_broken = True
        await warm(node, warmer_of(node))
        assert not any(slot.packed for slot in slots_of(node))
