"""Reads of levels whose tables are clips of unrelated files, as partial compactions, drops and merges leave them.

Outside of its clip, a file has rows that do not count, and lacks those that do.
"""

import random
from itertools import pairwise

import pytest

from shardkv_node.engine.memtable.cells import cell_value
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.source import PageOptions
from shardkv_node.engine.tables import scan_blocks, writer
from shardkv_node.engine.tables.kept_cursors import KeptCursors
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tablets import pages
from shardkv_node.engine.tablets.tablet import Tablet
from tests.cases import seeds
from tests.node.engine.table_builders import KEYS, TableWorld, some_rows


def level_of_clips(world, chance, keys):
    """Its clips touch or leave gaps. Some neighbors share a file, and some files have few rows."""
    edges = [key + chance.choice([b"", b"\0"]) for key in sorted(chance.sample(keys[1:], 10))]
    tables, rows = [], {}
    for start, stop in pairwise([b"", *edges, None]):
        if not rows or chance.random() < 0.7:
            drawn = some_rows(chance, chance.choice([100, 200, 900]))
            rows = {key: value for key, value in drawn.items() if key <= keys[-1]}
            file = world.file(rows)
        if chance.random() < 0.9 and any(start <= key and (stop is None or key < stop) for key in rows):
            tables.append(world.clip(file, rows, start, stop))
    return tables


def all_rows(world, tablets, start, stop, *, reverse, limit):
    rows = []
    with KeptCursors(world.cache) as cursors:
        while True:
            page = pages.read_page(tablets, (), start, stop, PageOptions(reverse, limit, 2000, cursors=cursors), int)
            rows += zip(page.keys, page.values, strict=True)
            if page.frontier is None:
                return rows[::-1] if reverse else rows
            start, stop = (start, page.frontier) if reverse else (page.frontier, stop)


@pytest.mark.parametrize("index", ["whole", "packed", "large blocks"])
@pytest.mark.parametrize("seed", seeds(1, long=20))
def test_every_row_of_each_clip_is_found(seed, index, monkeypatch):
    chance, keys = random.Random(seed), KEYS[:400]
    monkeypatch.setattr(writer, "PARTITION_BLOCKS", 4)
    monkeypatch.setattr(scan_blocks, "LARGE_BLOCK_BYTES", 100 if index == "large blocks" else 10**6)
    for _ in range(3):
        world = TableWorld(0 if index == "packed" else 10**7)
        tablet, empty = (Tablet(number, b"t", 0, Memtable(), clock=int) for number in (1, 2))
        older, newer = level_of_clips(world, chance, keys), level_of_clips(world, chance, keys)
        tablet.set_levels([[], newer, older])
        for turn in range(8):
            start, stop = sorted(chance.sample(keys, 2)) if turn > 3 else (b"", None)
            options = {"reverse": turn % 2 == 1, "limit": chance.choice([None, 3, 50, 50])}
            tablets = chance.choice([[tablet], [tablet, empty], [tablet, empty]])  # only several are read with cursors
            assert all_rows(world, tablets, start, stop, **options) == world.expected(start, stop)
        lookup = TableLookup(tablet.sorted_levels)
        cells = {key: cell for key in keys if (cell := lookup.find(key)) is not None}
        assert {key: cell_value(cell, int) for key, cell in cells.items()} == world.rows
