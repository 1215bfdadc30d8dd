"""Puts that take the quick lane: as good as those in a group, and none once something stands in the way."""

import ctypes
import os
import random
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.errors import DiskFull, StoreClosed, StorePoisoned
from shardkv_node.engine import Engine
from shardkv_node.engine.embedded.fast_path import CREDIT_BYTES, CREDIT_MS, FastPutPath
from shardkv_node.engine.files.vfs import WritableFile
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.memtable import memtable as memtables
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.embedded.gates import GatedVfs, Interrupted, queued
from tests.node.engine.held_work import HeldSyncer
from tests.node.engine.store_driver import STORE, open_store, scan, sync_group

OPTIONS = Options(durability="os", workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0)
OPENED: list[Engine] = []


@pytest.fixture(autouse=True)
def _close_engines():
    yield
    while OPENED:
        OPENED.pop().close()


class Lane:
    """An engine and its lane, which is open: the last group was one put."""

    def __init__(self, options: Options = OPTIONS) -> None:
        self.vfs = CrashVfs()
        self.engine = Engine(STORE, options, self.vfs)
        OPENED.append(self.engine)
        self.store, self.tablet, self.lane = self.engine._store, self.engine._tablet, self.engine._gate.fast_path
        self.group(b"first", b"1")

    def group(self, key: bytes, value: bytes) -> int:
        return self.engine.put_many({key: value})

    def file_sizes(self):
        sizes = {}
        for path in [*self.vfs.files]:
            with suppress(FileNotFoundError, KeyError):  # after a flush, old files are deleted in the background
                sizes[path] = self.vfs.size(path)
        return sizes

    def rows(self) -> dict[bytes, bytes]:
        return scan(self.store, self.tablet)


def test_fast_puts_and_groups_are_one_history_across_a_crash_of_the_process() -> None:
    world, chance, expected, versions = Lane(), random.Random(1), {b"first": b"1"}, [0]
    for n in range(400):
        key, value = b"k%02d" % chance.randrange(50), b"%d" % n
        version = world.lane.put(key, value) if n % 7 else 0
        versions.append(version or world.group(key, value))
        expected[key] = value
        assert world.store.get(world.tablet, key) == value
        assert world.store.get_versioned(world.tablet, key) == (value, versions[-1])
    assert versions == sorted(set(versions))
    assert world.rows() == dict(sorted(expected.items()))
    again = open_store(world.vfs.crash(keep_everything), OPTIONS)
    assert scan(again, world.tablet) == dict(sorted(expected.items()))
    assert again.recovery.rows_replayed == 401


def test_what_fast_puts_count_is_what_groups_count() -> None:
    quick, slow = Lane(), Lane()
    for n in range(300):
        key, value = b"key-%02d" % (n % 40), b"v" * (n % 90)
        assert quick.lane.put(key, value) or quick.group(key, value)
        slow.group(key, value)
    counted, expected = quick.engine.stats(), slow.engine.stats()
    overwritten = 260 * len(b"key-00")  # the lane does not look up which keys are new
    for name in ("memtable_bytes", "memory_bytes"):
        assert expected[name] <= counted.pop(name) <= expected.pop(name) + overwritten
    assert counted.pop("log_bytes") == pytest.approx(expected.pop("log_bytes"), rel=0.1)
    assert counted == expected


def _close(world: Lane) -> None:
    world.engine.close()


def _poison(world: Lane) -> None:
    world.store.writer.fail(OSError("a sync failed"))


def _freeze(world: Lane) -> None:
    world.engine.flush()


def _snapshot(world: Lane) -> None:
    world.engine.snapshot()


def _posted(world: Lane) -> None:
    world.engine._post(lambda: None)


def _batch(world: Lane) -> None:
    world.engine.put_many([(b"a", b"1"), (b"b", b"2")])


@pytest.mark.parametrize("event", [_close, _poison, _freeze, _snapshot, _posted, _batch])
def test_the_lane_is_shut_after(event: Callable[[Lane], None]) -> None:
    world = Lane()
    assert world.lane.put(b"k", b"v")
    event(world)
    sizes = world.file_sizes()
    assert world.lane.put(b"k", b"w") == 0
    assert world.file_sizes().items() <= sizes.items()


@pytest.mark.parametrize(
    "options",
    [
        replace(OPTIONS, durability="always"),
        replace(OPTIONS, memtable_bytes_max=1024),
    ],
)
def test_the_lane_stays_shut_when(options: Options) -> None:
    world = Lane(options)
    world.group(b"more", b"v" * 1000)
    assert world.lane.put(b"k", b"v") == 0


def test_the_lane_is_shut_while_flushed_tables_slow_writers_down() -> None:
    world = Lane(replace(OPTIONS, l0_compaction_trigger=3, l0_slow_tables=2, l0_stall_tables=9))
    for n in range(2):
        world.engine.flush()
        world.group(b"%d" % n, b"v")
    assert world.store.catalog.most_level0_tables == 2
    assert world.lane.put(b"k", b"v") == 0
    assert world.engine.stats()["slowdowns"] == 1


def test_credit_ends_with_its_bytes_and_with_its_time() -> None:
    now = [1_000_000]
    store = Store.open(
        STORE, OPTIONS, vfs=CrashVfs(), post=lambda call: call(), now_ms=lambda: now[0], syncer=InlineSyncer()
    )
    tablet = store.tablets.create(b"t")
    lane = FastPutPath(store, tablet)
    lane.revoke()
    lane.grant()
    puts = 0
    while lane.put(b"k%d" % puts, b"v" * 1000):
        puts += 1
    assert CREDIT_BYTES // 1300 < puts < CREDIT_BYTES // 1000
    lane.revoke()
    lane.grant()
    now[0] += CREDIT_MS - 1
    assert lane.put(b"k", b"v")
    now[0] += 2
    assert lane.put(b"k", b"v") == 0


def test_a_full_memtable_is_frozen_as_by_groups() -> None:
    with Engine.open("/data/store", vfs=CrashVfs(), durability="os", workers=0, memtable_bytes_max=20_000) as engine:
        for n in range(1000):
            engine.put(b"k%04d" % n, b"v" * 50)
        stats = engine.stats()
        assert stats["writes"] == 1000
        assert stats["flushes"] >= 1000 * 190 // 25_000  # a memtable grows by a quarter while its log is synced
        assert len(list(engine.scan())) == 1000


def test_a_snapshot_between_fast_puts_keeps_what_was_there() -> None:
    with Engine.open("/data/store", vfs=CrashVfs(), durability="os", workers=0) as engine:
        for n in range(50):
            engine.put(b"k%02d" % n, b"before")
        with engine.snapshot() as snapshot:
            for n in range(25, 75):
                engine.put(b"k%02d" % n, b"after")
            assert list(snapshot.scan()) == [(b"k%02d" % n, b"before") for n in range(50)]
            assert snapshot.get(b"k30") == b"before" and snapshot.get(b"k60") is None
        engine.put(b"k99", b"last")
        assert engine.get(b"k30") == b"after" and engine.get(b"k99") == b"last"


def test_a_key_of_an_older_part_of_the_memtable_is_replaced_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memtables, "PART_ROWS", 100)
    monkeypatch.setattr(memtables, "RUN_KEYS", 30)
    with Engine.open("/data/store", vfs=CrashVfs(), durability="os", workers=0) as engine:
        for turn in range(3):
            for n in range(1000):
                engine.put(b"k%04d" % (n * 7 % 1000), b"%d" % turn)
                if n == 500:
                    assert len(list(engine.scan(limit=10))) == 10
        memtable = engine._store._tablets[engine._tablet].active
        assert len(memtable.parts()) > 2
        assert len(memtable) == 1000
        assert list(engine.scan()) == [(b"k%04d" % n, b"2") for n in range(1000)]


class BrokenVfs(CrashVfs):
    """Writes to the log raise `error`, after the bytes were taken, once it is set."""

    error: BaseException | None = None

    def create(self, path: str) -> WritableFile:
        file = super().create(path)
        write = file.write

        def broken(data: bytes | bytearray | memoryview) -> None:
            write(data)
            if self.error is not None and ".wal" in path:
                raise self.error

        file.write = broken  # type: ignore[method-assign]
        return file


def test_an_interrupt_between_log_and_memtable_poisons() -> None:
    vfs = BrokenVfs()
    engine = Engine.open("/data/store", vfs=vfs, durability="os", workers=0, disk_reserve_bytes=0)
    engine.put(b"a", b"1")
    engine.put(b"b", b"2")
    vfs.error = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        engine.put(b"c", b"3")
    vfs.error = None
    with pytest.raises(StorePoisoned):
        engine.put(b"d", b"4")
    assert engine.get(b"b") == b"2" and engine.get(b"c") is None
    engine.close()


def test_a_failed_write_poisons_and_what_was_acknowledged_is_there_after_it() -> None:
    vfs = CrashVfs()
    engine = Engine.open("/data/store", vfs=vfs, durability="os", workers=0, disk_reserve_bytes=0)
    for n in range(5):
        engine.put(b"%d" % n, b"v")
    vfs.fail_at(vfs.operations + 1)
    for _ in range(2):
        with pytest.raises(StorePoisoned):
            engine.put(b"5", b"v")
    vfs.fail_at(0)
    engine.close()
    with Engine.open("/data/store", vfs=vfs.crash(keep_everything), workers=0, disk_reserve_bytes=0) as again:
        assert list(again.scan(keys_only=True)) == [b"%d" % n for n in range(5)]


def test_a_disk_that_fills_up_stops_fast_puts_after_their_credit() -> None:
    vfs = CrashVfs()
    engine = Engine.open("/data/store", vfs=vfs, durability="os", workers=0, disk_reserve_bytes=1000)
    engine.put(b"a", b"1")
    vfs.free = 10
    with pytest.raises(DiskFull):
        while True:
            engine.put(b"b", b"2")
    assert engine.get(b"b") == b"2"
    engine.close()


def test_in_the_interval_mode_no_fast_put_is_without_a_sync_to_come() -> None:
    syncer = HeldSyncer()
    options = replace(OPTIONS, durability="interval")
    store = Store.open(STORE, options, vfs=CrashVfs(), post=lambda call: call(), syncer=syncer)
    tablet = store.tablets.create(b"t")
    lane = FastPutPath(store, tablet)

    def group() -> None:
        logged = store.writer.log_group([WriteRequest(tablet, [b"g"], PUT, [b"v"])])
        sync_group(store, lambda error: store.writer.apply_group(logged))
        lane.grant()

    group()
    assert lane.put(b"a", b"1") and syncer.waiting
    lane.revoke()
    syncer.run()
    lane.grant()
    assert not store.log.segment.needs_sync and not syncer.waiting
    assert lane.put(b"b", b"2") == 0  # nothing would sync it
    group()
    assert lane.put(b"b", b"2") and syncer.waiting


def test_in_the_interval_mode_fast_puts_are_synced_without_more_ado(tmp_path: Path) -> None:
    with Engine.open(tmp_path, durability="interval", sync_interval_ms=1, workers=0) as engine:
        log = engine._store.log.segment
        for n in range(300):
            engine.put(b"%d" % n, b"v")
            if n % 100 == 0:
                with engine._mutex:
                    assert engine._progress.wait_for(lambda: not log.needs_sync, timeout=20)


def gated_engine() -> tuple[GatedVfs, Engine]:
    """An engine whose lane for synced puts is open, and the gate before the next sync shut."""
    vfs = GatedVfs()
    engine = Engine.open("/data/store", vfs=vfs, workers=0, disk_reserve_bytes=0)
    engine.put(b"a", b"0")
    engine.put(b"a", b"1")
    vfs.open.clear()
    return vfs, engine


def test_a_synced_put_is_seen_after_its_sync_and_not_by_a_snapshot_made_during_it() -> None:
    vfs, engine = gated_engine()
    writer = threading.Thread(target=engine.put, args=(b"a", b"2"))
    writer.start()
    assert vfs.waiting.wait(10)
    assert engine.get(b"a") == b"1"
    with engine.snapshot() as snapshot:
        writes = engine.stats()["writes"]
        others = [threading.Thread(target=engine.put, args=(b"%d" % n, b"v")) for n in range(5)]
        flusher = threading.Thread(target=engine.flush)
        for thread in (*others, flusher):
            thread.start()
        flusher.join(0.05)
        assert flusher.is_alive() and engine.get(b"0") is None
        vfs.open.set()
        for thread in (writer, *others, flusher):
            thread.join(10)
            assert not thread.is_alive()
        assert engine.get(b"a") == b"2" and snapshot.get(b"a") == b"1"
        assert list(snapshot.scan()) == [(b"a", b"1")]
    assert engine.stats()["writes"] == writes + 6
    assert engine.stats()["flushes"] == 1
    engine.close()
    with Engine.open("/data/store", vfs=vfs.crash(), workers=0, disk_reserve_bytes=0) as again:
        assert list(again.scan(keys_only=True)) == [*(b"%d" % n for n in range(5)), b"a"]


def test_a_synced_put_whose_sync_fails_is_refused_and_poisons() -> None:
    vfs, engine = gated_engine()
    failed: list[StorePoisoned] = []

    def put() -> None:
        try:
            engine.put(b"a", b"2")
        except StorePoisoned as error:
            failed.append(error)

    writer = threading.Thread(target=put)
    writer.start()
    assert vfs.waiting.wait(10)
    vfs.fail_at(vfs.operations + 1)
    vfs.open.set()
    writer.join(10)
    assert len(failed) == 1 and engine.get(b"a") == b"1"
    with pytest.raises(StorePoisoned):
        engine.put(b"b", b"2")
    engine.close()


def test_an_interrupt_during_the_sync_of_a_put_poisons_and_leaves_nobody_waiting() -> None:
    vfs, engine = gated_engine()
    ends: list[str] = []

    def put(key: bytes) -> None:
        try:
            engine.put(key, b"2")
        except (Interrupted, StorePoisoned) as error:
            ends.append(f"{key.decode()} {type(error).__name__}")

    threads = [threading.Thread(target=put, args=(key,)) for key in (b"a", b"b", b"c")]
    threads[0].start()
    assert vfs.waiting.wait(10)
    for count, thread in enumerate(threads[1:], 1):
        thread.start()
        queued(engine, count)
    ident = ctypes.c_ulong(threads[0].ident or 0)
    assert ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(Interrupted)) == 1
    vfs.open.set()
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()
    assert sorted(ends) == ["a Interrupted", "b StorePoisoned", "c StorePoisoned"]
    assert engine.get(b"a") == b"1"
    engine.close()


def test_threads_that_put_with_sync_share_versions_without_a_gap(tmp_path: Path) -> None:
    with Engine.open(tmp_path, workers=0) as engine:
        versions: list[int] = [engine.put(b"first", b"v")]

        def put(number: int) -> None:
            for n in range(50):
                versions.append(engine.put(b"%d-%d" % (number, n), b"v"))

        threads = [threading.Thread(target=put, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        for n in range(20):
            versions.append(engine.put(b"last-%d" % n, b"v"))
        assert sorted(versions) == list(range(versions[0], versions[0] + 221))
        assert engine.stats()["writes"] == 221 == engine.stats()["memtable_rows"]


def test_a_put_after_close_or_in_a_forked_child_is_refused(tmp_path: Path) -> None:
    engine = Engine.open(tmp_path, durability="os", workers=0)
    engine.put(b"a", b"1")
    engine.put(b"b", b"2")
    child = os.fork()
    if not child:
        code = 1
        try:
            engine.put(b"c", b"3")
        except StoreClosed:
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    engine.put(b"d", b"4")
    engine.close()
    with pytest.raises(StoreClosed):
        engine.put(b"e", b"5")
    with Engine.open(tmp_path, workers=0) as again:
        assert list(again.scan(keys_only=True)) == [b"a", b"b", b"d"]


def test_a_credit_taken_while_another_thread_waits_ends_when_that_thread_continues() -> None:
    world = Lane()
    engine, versions = world.engine, []

    def write() -> None:
        world.group(b"k", b"1")
        with engine._mutex:
            versions.append(world.lane.put(b"k", b"2"))
            engine._progress.notify_all()

    with engine._mutex, engine._gate:
        threading.Thread(target=write).start()
        engine._wait_for(lambda: bool(versions), "flush")
        assert versions == [world.store.groups.last_version]
        assert world.lane.put(b"k", b"3") == 0
