"""Writers are slowed, then stopped, and stats say so; a freeze does not sync megabytes in its caller's time."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from shardkv.errors import DiskFull, StorageError
from shardkv_node.engine import write_admission
from shardkv_node.engine.compaction.job import FlushJob
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import MIB, Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.store_health import StoreHealth
from shardkv_node.engine.write_admission import Backpressure
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.held_work import PausedRunner, paused_store
from tests.node.engine.store_driver import STORE, TINY, Driver, commit, open_store, scan

Done = Callable[[StorageError | None], None]


class LateSyncer:
    """Syncs when it is told to."""

    def __init__(self) -> None:
        self.asked: list[tuple[Callable[[], None], Done]] = []

    def submit(self, sync: Callable[[], None], done: Done, *, delay_s: float = 0.0, may_block: bool = False) -> None:
        self.asked.append((sync, done))

    def run(self) -> None:
        sync, done = self.asked.pop(0)
        sync()
        done(None)

    def hurry(self) -> None: ...

    def close(self) -> None:
        self.asked.clear()


def test_the_pace_of_compactions_never_makes_one_pause_outlast_a_usual_timeout() -> None:
    pressure = Backpressure(Options(), lambda: 100.0)
    pressure.note_group(8 * MIB, 8, paced_s=64)
    assert pressure.delay_s(8) == 2


def test_a_group_costs_more_the_further_compaction_is_behind() -> None:
    now = [100.0]
    pressure = Backpressure(Options(), lambda: now[0])
    pressure.note_group(MIB, 7)
    assert pressure.delay_s(7) == 0 and pressure.slowdowns == 0
    pressure.note_group(MIB, 8)
    assert pressure.delay_s(8) == 1 / 64
    assert pressure.delay_s(7) == 0, "over as soon as compaction has caught up"
    pressure.note_group(MIB, 11)
    assert pressure.delay_s(11) == 65 / 64
    now[0] += 65 / 64 - 0.0005
    assert pressure.delay_s(11) == 0, "what no clock can wait for is saved up"
    assert (pressure.slowdowns, pressure.slowed_s) == (2, 65 / 64)


def test_a_stall_is_one_however_often_it_is_asked_and_is_timed() -> None:
    now = [0.0]
    pressure = Backpressure(Options(), lambda: now[0])
    for second in range(3):
        now[0] = float(second)
        pressure.note_stall(stalled=True)
    assert (pressure.stalls, pressure.stalled_s) == (1, 2.0)
    now[0] = 5.0
    pressure.note_stall(stalled=False)
    now[0] = 9.0
    pressure.note_stall(stalled=True)
    assert (pressure.stalls, pressure.stalled_s) == (2, 5.0)


def test_a_store_that_is_behind_slows_its_writers_and_says_so() -> None:
    store = open_store(CrashVfs(), replace(TINY, l0_slow_tables=1, memtable_bytes_max=8 * MIB))
    store.admission.backpressure._monotonic = lambda: 0.0  # on a busy machine, the delay would pass during the write
    driver = Driver(store)
    driver.write([(b"k", b"v")])
    store.freezer.flush()
    assert store.admission.delay_s() == 0 and store.stats()["slowdowns"] == 0
    driver.write([(b"k", b"v" * 1_000_000)])
    assert 0 < store.admission.delay_s() < 0.1
    assert store.stats()["slowdowns"] == 1 and store.stats()["stalls"] == 0
    store.close()


@pytest.mark.parametrize("tablets", [1, 4])
def test_writers_follow_slow_compactions_instead_of_stalling(monkeypatch, tablets: int) -> None:
    """On virtual time, compactions read 20 KB per second, and flushes take no time."""
    monkeypatch.setattr(write_admission, "SLOW_BYTES_PER_S_MIN", 1)
    vfs, chance, now_s = CrashVfs(), random.Random(1), 0.0
    options = Options(workers=0, memtable_bytes_max=20_000, disk_reserve_bytes=0, scrub_bytes_per_s=0)
    store = Store.open(
        STORE, options, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), monotonic=lambda: now_s
    )
    store.jobs.runner = runner = PausedRunner(vfs)
    numbers = store.tablets.create_many([b"t"] * tablets)
    busy_s = progress_bytes = 0
    while store.flusher.flushes < 40:
        if not store.admission.stalled and not store.admission.delay_s():
            commit(store, numbers[store.groups.applied % tablets], [(chance.randbytes(8), chance.randbytes(2000))])
        now_s += 0.02
        if runner.waiting and isinstance(runner.waiting[-1][0], FlushJob):
            runner.waiting.reverse()
            runner.run_next()
        if runner.waiting:
            busy_s += 0.02
            progress_bytes += 400
            if progress_bytes >= sum(table.meta.size for run in runner.waiting[0][0].runs for table in run):
                progress_bytes = 0
                runner.run_next()
    assert store.admission.backpressure.stalled_s < 0.03 * now_s
    assert busy_s > 0.9 * now_s, "writers are no slower than they must be"


def test_large_groups_count_with_their_size_and_do_not_share_a_set(monkeypatch) -> None:
    monkeypatch.setattr(write_admission, "TOTAL_BYTES_MIN", 0)
    store, runner = paused_store(CrashVfs())
    driver, large = Driver(store), [(b"large", bytes(4 * TINY.memtable_bytes_max))]
    driver.write(large)
    assert len(store.flusher.frozen) == 1 and store.admission.stalled_for_all and not store.admission.ready()
    runner.run_all()
    for _ in range(2):
        driver.write([(b"k", bytes(TINY.memtable_bytes_max))])
    assert not store.admission.stalled_for_all
    driver.write(large)
    runner.run_all()
    assert store.admission.stalled_for_all and not store.groups.active_bytes
    runner.run_all()
    assert store.admission.ready()


def late_store(vfs: CrashVfs) -> tuple[Store, LateSyncer]:
    syncer = LateSyncer()
    options = replace(TINY, durability="os", memtable_bytes_max=8000)
    return Store.open(STORE, options, vfs=vfs, post=lambda call: call(), syncer=syncer), syncer


def log_syncs(vfs: CrashVfs) -> int:
    return sum(line.startswith("sync /data/store/wal/") for line in vfs.journal)


def test_a_freeze_waits_for_a_sync_in_the_background() -> None:
    vfs = CrashVfs()
    store, syncer = late_store(vfs)
    driver = Driver(store)
    while not syncer.asked:
        driver.write([(b"k%04d" % len(driver.states), b"v" * 200)])
    segment = store.stats()["log_segment"]
    before = log_syncs(vfs)
    driver.write([(b"more", b"v")])
    assert store.stats()["log_segment"] == segment and log_syncs(vfs) == before, "it goes on while the sync is due"
    syncer.run()
    driver.write([(b"last", b"v")])
    assert store.admission.stalled, "until the next segment is ready"
    syncer.run()
    assert store.stats()["log_segment"] == segment + 1 and not store.admission.stalled
    assert scan(store, driver.tablet) == driver.states[-1]
    store.close()


def test_a_sync_that_never_comes_does_not_let_memory_grow() -> None:
    vfs = CrashVfs()
    store, syncer = late_store(vfs)
    driver = Driver(store)
    segment = store.stats()["log_segment"]
    while not store.admission.stalled:
        driver.write([(b"k%04d" % len(driver.states), b"v" * 200)])
        assert store.stats()["memtable_bytes"] < 8000 * 5 // 4 + 500
    survivor = vfs.crash(keep_everything)
    again = open_store(survivor)
    assert scan(again, driver.tablet) == driver.states[-1]
    again.close()
    while syncer.asked:
        syncer.run()
    assert store.stats()["log_segment"] == segment + 1 and not store.admission.stalled
    store.close()


def test_a_disk_that_fills_up_quickly_is_checked_more_often() -> None:
    vfs, now = CrashVfs(), [0.0]
    health = StoreHealth(vfs, STORE, reserve_bytes=256 * MIB, monotonic=lambda: now[0])
    used_by = []
    for free, seconds in ((10_000 * MIB, 1.0), (358 * MIB, 0.1), (266 * MIB, 0.01)):
        vfs.free = free
        assert health.refusal() is None
        vfs.free = 0
        now[0] += seconds * 0.9
        used_by.append(health.refusal())
        now[0] += seconds * 0.2
    assert used_by == [None] * 3, "each check holds for a while"
    assert isinstance(health.refusal(), DiskFull)
