"""The row cache: it answers what the tables would, at every turn of a key's life, inside the block cache's bound."""

import os
import random
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from shardkv.errors import StoreClosed
from shardkv.write_batch import WriteBatch
from shardkv_node.engine import Engine
from shardkv_node.engine.files.vfs import ReadableFile
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.row_cache import ROW_OVERHEAD_BYTES, SHARE, RowCache, RowCaches, row_bytes
from tests.node.engine.crash_vfs import CrashVfs


def open_engine(vfs: CrashVfs, **options: int | str) -> Engine:
    return Engine.open("/data/store", vfs=vfs, workers=0, disk_reserve_bytes=0, **options)


@pytest.mark.parametrize("many", [False, True])
def test_a_cached_row_never_outlives_what_a_flush_or_compaction_put_in_its_place(many: bool) -> None:
    engine = open_engine(CrashVfs())

    def read(key: str) -> bytes | None:
        return engine.get_many(["none", key])[key] if many else engine.get(key)

    engine.put_many({"a": "1", "b": "1", "gone": "1"})
    engine.flush()
    for _ in range(2):
        assert (read("a"), read("b"), read("gone")) == (b"1", b"1", b"1")
    engine.put("a", "2")
    engine.delete("gone")
    assert (read("a"), read("b"), read("gone")) == (b"2", b"1", None)
    engine.flush()
    for _ in range(2):
        assert (read("a"), read("b"), read("gone")) == (b"2", b"1", None)
    engine.compact()
    for _ in range(2):
        assert (read("a"), read("b"), read("gone")) == (b"2", b"1", None)
    engine.close()


@pytest.mark.long
@pytest.mark.parametrize("durability", ["always", "os"])
def test_random_writes_and_reads_under_a_small_cache_agree_with_a_dict(durability: str) -> None:
    engine = open_engine(CrashVfs(), block_cache_bytes=40_000, memtable_bytes_max=20_000, durability=durability)
    rng = random.Random(5)
    model: dict[bytes, bytes] = {}
    keys = [b"%04d" % n for n in range(300)]
    for turn in range(4000):
        key = rng.choice(keys)
        if rng.random() < 0.3:
            model[key] = rng.randbytes(rng.randrange(60))
            engine.put(key, model[key])
        elif rng.random() < 0.05:
            model.pop(key, None)
            engine.delete(key)
        else:
            wanted = [key, *rng.choices(keys, k=3)]
            assert engine.get_many(wanted) == {key: model.get(key) for key in wanted}
            assert engine.get(key) == model.get(key)
        if turn % 20 == 0:  # not more often: it ends quick puts
            assert engine.stats()["cache_bytes"] <= 40_000
    assert engine.stats()["flushes"] > 5
    engine.close()


def test_random_writes_scans_and_reads_agree_with_a_dict_whatever_a_scan_kept() -> None:
    """Over several tables, so that scans keep merged rows and gets find theirs in them."""
    engine = open_engine(CrashVfs(), block_cache_bytes=200_000, memtable_bytes_max=20_000, block_bytes=128)
    rng = random.Random(6)
    model: dict[bytes, bytes] = {}
    keys = [b"%04d" % n for n in range(600)]
    for turn in range(3000):
        key = rng.choice(keys)
        kind = rng.random()
        if kind < 0.3:
            model[key] = rng.randbytes(rng.randrange(60))
            engine.put(key, model[key])
        elif kind < 0.4:
            model.pop(key, None)
            engine.delete(key)
        elif kind < 0.6:
            rows = engine.scan(key, limit=30, reverse=turn % 2 == 1) if turn % 3 else engine.scan(key)
            wanted = sorted(other for other in model if other >= key)
            wanted = wanted[::-1][:30] if turn % 3 and turn % 2 else wanted[:30] if turn % 3 else wanted
            assert list(rows) == [(other, model[other]) for other in wanted]
        else:
            assert engine.get(key) == model.get(key)
        assert engine.stats()["cache_bytes"] <= 200_000
    assert engine.stats()["flushes"] > 5
    engine.close()


def test_flushed_rows_are_read_without_a_file_while_they_fit() -> None:
    class Reads(CrashVfs):
        count = 0

        def open_read(self, path: str) -> ReadableFile:
            file = super().open_read(path)
            pread = file.pread

            def counted(offset: int, size: int) -> bytes:
                self.count += 1
                return pread(offset, size)

            file.pread = counted  # type: ignore[method-assign]
            return file

    vfs = Reads()
    row = 4 + 96 + ROW_OVERHEAD_BYTES
    engine = open_engine(vfs, block_cache_bytes=SHARE * 2500 * row)
    keys = [b"%04d" % number for number in range(5000)]
    for part in (keys[:2000], keys[2000:]):
        engine.put_many(dict.fromkeys(part, bytes(96)))
        engine.flush()
        assert engine.stats()["cache_bytes"] <= 2500 * row
    before = vfs.count
    assert all(engine.get(key) == bytes(96) for key in keys[:2000])
    assert vfs.count == before
    assert all(engine.get(key) == bytes(96) for key in keys)
    assert vfs.count > before
    engine.close()


def test_a_snapshot_does_not_see_newer_rows_in_the_cache() -> None:
    engine = open_engine(CrashVfs())
    engine.put_many({"a": "1", "b": "1"})
    engine.flush()
    assert [engine.get("a") for _ in range(3)] == [b"1"] * 3
    with engine.snapshot() as before:
        engine.put("a", "2")
        engine.flush()
        engine.compact()
        for _ in range(3):
            assert (engine.get("a"), before.get("a")) == (b"2", b"1")
            assert engine.get_many(["a", "b"]) == {"a": b"2", "b": b"1"}
            assert before.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}
    engine.close()


def test_a_cached_row_expires() -> None:
    engine = open_engine(CrashVfs())
    engine.put("short", "v", ttl=0.04)
    engine.flush()
    while engine.get("short") is not None:
        pass
    assert engine.get("short") is None
    engine.close()


def test_writes_of_all_kinds_are_seen_at_once_where_a_row_was_held() -> None:
    engine = open_engine(CrashVfs())
    keys = [b"%d" % n for n in range(8)]
    engine.put_many(dict.fromkeys(keys, b"old"))
    engine.flush()
    for _ in range(2):
        assert list(engine.get_many(keys).values()) == list(map(engine.get, keys)) == [b"old"] * 8
    engine.put(keys[0], b"new")
    engine.delete(keys[1])
    engine.put_many({keys[2]: b"new", b"other": b"new"})
    engine.put_many({keys[3]: b"new"}, ttl=0.001)
    engine.delete_range(keys[4], keys[6])
    batch = WriteBatch()
    batch.put(keys[6], b"one")
    batch.put(keys[6], b"two")
    engine.write(batch)
    while engine.get(keys[3]) is not None:
        pass
    expected = [b"new", None, b"new", None, None, None, b"two", b"old"]
    for _ in range(2):
        assert list(engine.get_many(keys).values()) == list(map(engine.get, keys)) == expected
        engine.flush()
    engine.close()


def test_a_held_row_may_be_asked_for_as_any_text_and_by_nobody_once_the_engine_is_closed() -> None:
    engine = open_engine(CrashVfs())
    engine.put("key", "value")
    engine.flush()
    for _ in range(2):
        for key in ("key", b"key", bytearray(b"key"), memoryview(b"key"), memoryview(bytearray(b"key"))):
            assert engine.get(key) == b"value"
    engine.close()
    with pytest.raises(StoreClosed):
        engine.get("key")
    with pytest.raises(StoreClosed):
        engine.get_many(["key"])


def test_a_forked_child_is_refused_a_held_row(tmp_path: Path) -> None:
    with Engine.open(tmp_path, workers=0) as engine:
        engine.put("key", "value")
        engine.flush()
        assert [engine.get("key") for _ in range(3)] == [b"value"] * 3
        child = os.fork()
        if child == 0:
            try:
                engine.get("key")
            except StoreClosed as error:
                os._exit(0 if "forked child" in str(error) else 2)
            os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert engine.get("key") == b"value"


def test_rows_of_all_tablets_share_one_bound_the_first_to_come_go_first_and_give_all_of_it_back() -> None:
    row = 4 + 96 + ROW_OVERHEAD_BYTES
    blocks = BlockCache(SHARE * 20 * row)
    caches = RowCaches(blocks)
    one, two, three = caches.new(), caches.new(), caches.new()

    def read(cache: RowCache, number: int) -> None:
        """Often enough to come into a full cache."""
        for _ in range(2):
            if b"%04d" % number not in cache.values:
                cache.hold(b"%04d" % number, bytes(96))

    for number in range(100):
        for cache in (one, two):
            read(cache, number)
            assert 0 < blocks.charged_bytes <= blocks.bytes_max // SHARE
    assert list(one.values) == list(two.values) == [b"%04d" % number for number in range(90, 100)]
    for number in range(100):
        read(three, number)
    assert not one.values and not two.values and len(three.values) == 20
    one.hold(b"large", bytes(20 * row))
    assert not one.values
    read(one, 0)
    one.forget([b"0000", b"0000", b"none"])
    assert blocks.charged_bytes == 19 * row
    three.clear()
    assert blocks.charged_bytes == 0
    two.hold(b"0000", bytes(96))
    assert blocks.charged_bytes == row


def test_a_full_cache_takes_in_only_what_is_read_again() -> None:
    """So reads all over the place, of more data than fits, push nothing out."""
    row = 4 + 96 + ROW_OVERHEAD_BYTES
    cache = RowCaches(BlockCache(SHARE * 1000 * row)).new()
    for number in range(1000):
        cache.hold(b"%04d" % number, bytes(96))
    for number in range(1000, 1200):
        cache.hold(b"%04d" % number, bytes(96))
    assert sum(b"%04d" % number in cache.values for number in range(1000)) > 900
    for number in range(1100, 1200):
        if b"%04d" % number not in cache.values:
            cache.hold(b"%04d" % number, bytes(96))
    assert sum(b"%04d" % number in cache.values for number in range(1100, 1200)) > 70


def test_a_cache_that_was_cleared_is_freed_with_all_that_its_view_holds() -> None:
    class View:
        pass

    caches = RowCaches(BlockCache(1_000_000))
    cache = caches.new()
    cache.set_view(View())
    view = weakref.ref(cast(View, cache.view))
    cache.hold(b"k", b"v", cache.view)
    assert cache.values
    cache.clear()
    del cache
    assert view() is None and caches.blocks.charged_bytes == 0


def test_the_rows_of_a_dropped_tablet_leave_the_cache_in_steps() -> None:
    caches = RowCaches(BlockCache(100_000_000))
    cache = caches.new()
    for number in range(10_000):
        cache.hold(b"%04d" % number, b"v")
    cache.note_frozen([b"frozen"], lambda key: b"v")
    assert cache.dismantle() and not cache.take_some(is_idle=True)
    left = [len(cache.values) for _ in iter(cache.dismantle, False)]
    assert len(left) > 2 and left == sorted(left, reverse=True)
    assert not cache.values and caches.blocks.charged_bytes == 0


def test_a_row_of_a_frozen_memtable_is_not_cached_in_place_of_a_newer_one() -> None:
    """The second memtable was frozen during a load, before the cache had taken a row of the first one."""
    cache = RowCaches(BlockCache(1_000_000)).new()
    cache.note_frozen([b"k"], lambda key: b"old")
    cache.note_frozen([b"k"], None)
    while cache.take_some(is_idle=True):
        pass
    assert not cache.values


def test_a_frozen_memtable_replaces_rows_in_place() -> None:
    blocks = BlockCache(1 << 20)
    rows = RowCaches(blocks).new()
    for key in (b"replaced", b"kept", b"deleted"):
        rows.hold(key, b"old")
    frozen = {b"added": b"v", b"replaced": b"newer", b"deleted": None}
    rows.note_frozen(frozen, frozen.get)
    while rows.take_some(is_idle=True):
        pass
    assert [*rows.values.items()] == [(b"replaced", b"newer"), (b"kept", b"old"), (b"added", b"v")]
    assert blocks.charged_bytes == sum(row_bytes(*row) for row in rows.values.items())


def test_flushed_rows_are_cached_only_while_no_write_follows(monkeypatch) -> None:
    with open_engine(CrashVfs()) as engine:
        steps = []
        monkeypatch.setattr(engine._store.freezer, "_background", SimpleNamespace(submit=steps.append))
        engine.put("k", "v")
        engine.flush()
        rows = engine._store.tablets.find(engine._tablet).rows

        def cached_after_freeze(frozen):
            rows.note_frozen(frozen, frozen.get)
            while steps[0]():
                pass
            return rows.values

        assert cached_after_freeze({b"k": b"v"}) == {b"k": b"v"}
        engine.put("other", "v")
        assert cached_after_freeze({b"k": b"newer", b"added": b"v"}) == {}


@pytest.mark.parametrize("kind", ["put", "expiring", "deleted"])
@pytest.mark.parametrize("way", ["get", "get_row", "touch", "note", "version_of", "exists", "get_head"])
@pytest.mark.parametrize("in_snapshot", [False, True])
def test_every_way_to_read_every_kind_of_row_reads_its_block_once(kind: str, way: str, in_snapshot: bool) -> None:
    with open_engine(CrashVfs()) as engine:
        engine.put_many({"key": "value", "other": "value"}, ttl=1000 if kind == "expiring" else None)
        if kind == "deleted":
            engine.delete("key")
        row = engine._store.tablets.find(engine._tablet).get_row(b"key")
        engine.flush()
        tablet = engine._store.tablets.find(engine._tablet)
        tablet.rows.clear()
        source = engine._store.snapshot([tablet.number])._tablet(tablet.number) if in_snapshot else tablet
        for _ in range(3):
            getattr(source, way)(b"key")
        assert tablet.get_row(b"key") == row
        stats = engine.stats()
        assert (stats["blocks_read"], stats["row_cache_misses"], stats["row_cache_hits"]) == (1, 1, 3)
        assert 0 < stats["rows_decoded"] <= 2 and 0 < stats["table_read_bytes"] < 200


def test_a_snapshot_neither_sees_nor_replaces_the_cached_row_of_a_later_memtable() -> None:
    with open_engine(CrashVfs()) as engine:
        engine.put_many({"put": "old", "deleted": "old"})
        engine.flush()
        with engine.snapshot() as before:
            engine.put("put", "new")
            engine.delete("deleted")
            tablet = engine._store.tablets.find(engine._tablet)
            tablet.freeze(cached=True)
            while tablet.rows.take_some(is_idle=True):
                pass
            assert before.get("put") == before.get("deleted") == b"old"
            assert tablet.rows.values == {b"put": tablet.frozen[0].get(b"put")}
