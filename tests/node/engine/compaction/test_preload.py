"""A job's thread does what would delay all calls once the job's result is installed."""

import pytest

from shardkv_node.engine import Engine
from shardkv_node.engine.compaction import table_jobs
from shardkv_node.engine.tables.row_cache import RowCache

ROWS = {b"%05d" % number: b"v%d" % number for number in range(5000)}


@pytest.fixture
def engine(tmp_path, monkeypatch):
    monkeypatch.setattr(table_jobs, "PREPARE_S_MAX", 600)
    with Engine.open(tmp_path, durability="os", block_bytes=128) as engine:
        yield engine


@pytest.mark.parametrize("reads", [True, pytest.param(False, marks=pytest.mark.long)])
def test_new_tables_are_cached_like_the_old_ones(reads, engine):
    for _ in range(2):
        engine.put_many(ROWS)
        engine.flush()
    tablet = engine._store.tablets.find(engine._tablet)
    for table in tablet.tables() if reads else ():
        for slot in table.index.slots:
            table.index.filter_word(slot, 0)
    engine.compact()
    slots = [slot for table in tablet.tables() for slot in table.index.slots]
    assert {slot.filter is not None and slot.index is not None for slot in slots} == {reads}
    assert [tablet.get_row(key)[0] for key in ROWS] == [*ROWS.values()]


def test_outdated_rows_leave_the_cache_before_a_flush_is_installed(engine, monkeypatch):
    left, forget_flushed = [], RowCache.forget_flushed

    def note_rows(rows, frozen):
        left.append(len(rows.values))
        forget_flushed(rows, frozen)

    monkeypatch.setattr(RowCache, "take_some", lambda rows, is_idle: False)
    engine.put_many(ROWS)
    engine.flush()
    assert engine.get_many(ROWS) == ROWS
    assert engine._store.tablets.find(engine._tablet).rows.values.keys() == ROWS.keys()
    monkeypatch.setattr(RowCache, "forget_flushed", note_rows)
    engine.put_many(dict.fromkeys(ROWS, b"new"))
    engine.flush()
    assert left == [0] and engine.get(b"00007") == b"new"
