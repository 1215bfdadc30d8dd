"""The compiled loops of a write do what those in Python do."""

from __future__ import annotations

import random

import pytest

from shardkv_node.engine.log import entries
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.writer import put_group
from shardkv_node.engine.memtable import memtable
from shardkv_node.engine.memtable.cells import put_cell_in_python
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, compiled, pack_u64
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes import apply, dedupe
from shardkv_node.engine.writes.plain_writes import sequence_plain
from shardkv_node.engine.writes.write_request import PlainWrites
from tests.cases import seeds

pytestmark = pytest.mark.skipif(compiled is None, reason="writes are not compiled")


def new_tablets(*, ordered=False):
    return {n: Tablet(n, b"", 0, memtable.Memtable(ordered=ordered), clock=int) for n in range(1, 7)}


def history(seed):
    """Apply random writes. Returns their entries, and the rows and last version of each tablet."""
    chance, last, logged, tablets = random.Random(seed), 0, [], new_tablets(ordered=seed % 3 == 0)
    for number in (1, 2, 3):
        tablets[number].records = tablets[number + 3]
    for _ in range(40):
        sizes = chance.choices([1, 1, 7], k=chance.randint(1, 3))
        n = sum(sizes)
        kinds = chance.choice([PUT, PUT_EXPIRING, bytes(chance.choices([PUT, DELETE, PUT_EXPIRING], k=n))])
        expiries = 0 if kinds == PUT else chance.choice([9, pack_u64(chance.choices([1, 1 << 50], k=n))])
        keys, values = [b"%d" % chance.randrange(50) for _ in range(n)], [chance.randbytes(k % 4) for k in range(n)]
        writes = PlainWrites(chance.choices([1, 2, 3], k=n), keys, values, print, print, kinds, expiries, sizes)
        writes.sessions = [bytes([chance.randrange(9)]) * 16 for _ in sizes]
        writes.numbers = [last + chance.randint(1, 9) for _ in sizes]
        rows = sequence_plain([writes], tablets, last, 77, print) or []
        last += len(sizes)
        logged += [(entry, entries.split_by_tablet(entry)) for entry in rows]
        assert all(apply.apply_rows(entry, tablets) for entry in rows)
    assert all(last >= each.last_version > 0 for each in tablets.values())
    return logged, [each.active.read(b"", None, reverse=False, rows=99, bytes_max=1 << 20) for each in tablets.values()]


@pytest.mark.parametrize("seed", seeds(12, long=48))
def test_same_entries_and_rows(seed, monkeypatch):
    monkeypatch.setattr(memtable, "PART_ROWS", [10, 1000][seed % 2])
    found = history(seed)
    for module in (apply, dedupe, entries):
        monkeypatch.setattr(module, "compiled", None)
    assert found[0] and history(seed) == found


def test_memory_is_counted_as_in_python():
    rows, tablets = RowsEntry(1, 5, [b"a", b"bb"], PUT_EXPIRING, 9, [b"v", b"value"]), new_tablets()
    expected = memtable.Memtable().apply(rows.keys, rows.kinds, rows.versions, rows.values, rows.expiries)
    assert compiled.apply_rows(rows, tablets) == tablets[1].active.resident_bytes == expected


def test_unusual_values_are_left_to_python():
    rows, tablets = RowsEntry([1, 2], 5, [b"a", b"b"], PUT, 0, [b"v", memoryview(b"w")]), new_tablets()
    assert compiled.apply_rows(rows, tablets) == 0 and not len(tablets[1].active)
    assert apply.apply_rows(rows, tablets) and tablets[2].get(b"b") == b"w"


@pytest.mark.parametrize("column", ["versions", "kinds", "expiries"])
def test_a_short_column_is_refused(column):
    rows = RowsEntry([1, 2], 5, [b"a", b"b"], PUT, 0, [b"v", b"w"])
    setattr(rows, column, b"\1")
    with pytest.raises(ValueError):
        compiled.apply_rows(rows, new_tablets())
    with pytest.raises(IndexError):
        compiled.split_by_tablet(rows)


def test_same_groups_and_cells_of_single_puts():
    chance = random.Random(1)
    numbers = [0, (1 << 64) - 1, *((1 << bits) - less for bits in (7, 8, 16, 32) for less in (0, 1))]
    texts = [chance.randbytes(size) for size in (0, 1, 255, 256, 65535, 65536)]
    for _ in range(300):
        *place, version = chance.choices(numbers, k=6)
        key, value = chance.choices(texts, k=2)
        assert compiled.put_group(*place, version, key, value) == put_group(*place, version, key, value)
        assert compiled.put_cell(version, value) == put_cell_in_python(version, value)
