"""Scans over all tables of a tablet: overlapping runs, of both formats, clipped or not, cached or not."""

import random
from collections.abc import Sequence
from itertools import cycle

import pytest

from shardkv.errors import Corruption
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.source import PageOptions
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tablets import pages
from shardkv_node.engine.tablets.tablet import Tablet
from tests.cases import combinations
from tests.node.engine.table_builders import KEYS, TableWorld, open_table, overlapping_runs, write_table

CACHES = combinations((0, 30_000, 10_000_000), (False, True), default=[(30_000, True)])


def tablet_over(world: TableWorld, rng: random.Random, *, clips: bool) -> Tablet:
    level1, *level0 = overlapping_runs(world, rng, clips=clips)
    tablet = Tablet(1, b"t", 0, Memtable(), clock=lambda: 0)
    assert isinstance(level1, SortedRun)
    tablet.set_levels([[table for table in level0 if not isinstance(table, SortedRun)], level1.tables])
    return tablet


def scan(
    tablet: Tablet, start: bytes, stop: bytes | None, limits: Sequence[int | None], *, reverse: bool
) -> list[object]:
    """All pages; `limits`: rows wanted of each, over and over."""
    rows: list[object] = []
    for limit in cycle(limits):
        page = pages.read_page([tablet], (), start, stop, PageOptions(reverse, limit, 9999), int)
        rows += zip(page.keys, page.values, strict=True)
        if page.frontier is None:
            break
        start, stop = (start, page.frontier) if reverse else (page.frontier, stop)
    return rows


@pytest.mark.parametrize(("cache_bytes", "clips"), CACHES)
def test_every_scan_gives_the_newest_rows(cache_bytes: int, clips: bool) -> None:
    rng = random.Random(7)
    world = TableWorld(cache_bytes)
    tablet = tablet_over(world, rng, clips=clips)
    for turn in range(120):
        start, stop = sorted(rng.choices([b"", b"9", *KEYS, KEYS[7] + b"\0"], k=2))
        end, reverse = None if turn % 5 == 0 else stop, turn % 2 == 1
        expected = world.expected(start, end)
        limits = rng.sample((None, 1, 3, 50, 1000), 5)
        assert scan(tablet, start, end, limits, reverse=reverse) == (expected[::-1] if reverse else expected)
        assert world.cache.charged_bytes <= cache_bytes


def test_a_short_scan_reads_few_blocks_and_a_repeated_one_none() -> None:
    world = TableWorld(10_000_000)
    tablet = tablet_over(world, random.Random(3), clips=False)
    before = world.vfs.operations
    pages.read_page([tablet], (), KEYS[700], None, PageOptions(limit=5), int)
    assert 0 < world.vfs.operations - before <= 4 * 3, "of each run an index and two blocks"
    before = world.vfs.operations
    pages.read_page([tablet], (), KEYS[700], None, PageOptions(limit=5), int)
    assert world.vfs.operations == before


def test_damage_is_an_error_in_every_scan() -> None:
    world = TableWorld(10_000_000)
    rows = dict.fromkeys(KEYS, b"v" * 20)
    meta = write_table(world.vfs, "/900000-00000000.sst", rows)
    damaged = bytearray(world.vfs.read_all("/900000-00000000.sst"))
    damaged[len(damaged) // 3] ^= 1
    world.vfs.replace("/900000-00000000.sst", bytes(damaged))
    tablet = Tablet(1, b"t", 0, Memtable(), clock=lambda: 0)
    tablet.set_levels([[open_table(world.vfs, "/900000-00000000.sst", meta)]])
    for limit in (None, 100):
        with pytest.raises(Corruption):
            scan(tablet, b"", None, [limit], reverse=False)
