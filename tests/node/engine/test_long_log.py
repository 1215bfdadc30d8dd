"""The recovery of a log that is too long for the memtables: its memory, and a crash or failure at each of its steps."""

import errno
import random
from contextlib import suppress
from dataclasses import replace

import pytest

from shardkv.errors import Corruption, StorageError
from shardkv.limits import KIB, MIB
from shardkv_node.engine.log import reader
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.store import Store
from tests.cases import long_only
from tests.node.engine.crash_vfs import CrashVfs, SnapshotVfs, keep_everything, keep_nothing, keep_some
from tests.node.engine.store_driver import TINY, Driver, commit, open_store, random_operations, scan
from tests.node.engine.write_workload import check
from tests.worlds.memory import allocated_peak

UNCOMPACTED = replace(TINY, l0_compaction_trigger=500, l0_slow_tables=600, l0_stall_tables=700)
ROOMY = replace(UNCOMPACTED, memtable_bytes_max=64 * MIB, durability="os")


@pytest.fixture
def crashed(monkeypatch) -> tuple[CrashVfs, Driver]:
    """A table and two long segments, of which the last is not known to be synced."""
    monkeypatch.setattr(reader, "_WINDOW_BYTES", 256)
    vfs, chance = CrashVfs(), random.Random(5)
    driver = Driver(open_store(vfs, ROOMY))
    for number in range(40):
        driver.write(random_operations(chance))
        if number == 10:
            driver.store.freezer.flush()
        if number == 25:
            vfs = vfs.crash(keep_everything)
            driver.store = open_store(vfs, ROOMY)
    return vfs.crash(keep_everything), driver


def files_of(vfs: CrashVfs, suffix: str) -> list[str]:
    return [path for path in vfs.files if path.endswith(suffix)]


def test_the_rows_go_to_tables_and_are_never_replayed_again(crashed):
    vfs, driver = crashed
    store = open_store(vfs, UNCOMPACTED)
    assert store.recovery.tables_written > 3 and not store.groups.active_bytes
    assert len(files_of(vfs, ".wal")) == 1
    again = open_store(vfs.crash(keep_nothing), UNCOMPACTED)
    assert again.recovery.rows_replayed == 0
    for each in store, again:
        assert scan(each, driver.tablet) == driver.states[-1]
        assert each.committed.last_version(driver.tablet) == driver.store.committed.last_version(driver.tablet)


@pytest.mark.parametrize("percent", [50, *long_only(0, 100)])
def test_a_crash_before_any_operation_loses_nothing(crashed, percent):
    vfs, driver = crashed
    crashes = []
    disk = SnapshotVfs(lambda now: crashes.append(now.crash(keep_some(now.operations, percent))))
    disk.take_over(vfs)
    assert open_store(disk, UNCOMPACTED).recovery.tables_written
    for number, each in enumerate(crashes):
        check(each, driver, context=f"crash {number}")


@pytest.mark.parametrize(("code", "step"), [(errno.ENOSPC, 7), *long_only((errno.ENOSPC, 1), (errno.EIO, 1))])
def test_any_operation_may_fail(crashed, code, step):
    vfs, driver = crashed
    clean = vfs.crash(keep_everything)
    open_store(clean, UNCOMPACTED)
    for number in range(1, clean.operations, step):
        disk = vfs.crash(keep_everything)
        disk.fail_at(number, errno=code)
        with suppress(StorageError):
            open_store(disk, UNCOMPACTED)
        check(disk.crash(keep_some(number, 50)), driver, context=clean.journal[number - 1])


def test_interrupted_starts_pile_up_no_tables(crashed):
    vfs, driver = crashed
    counts = []

    def stop_before_the_manifest(disk):
        if disk.journal and disk.journal[-1].endswith(".tmp"):
            disk.fail_at(disk.operations + 1, sticky=True)

    for _ in range(4):
        disk = SnapshotVfs(stop_before_the_manifest)
        disk.take_over(vfs)
        with pytest.raises(StorageError):
            open_store(disk, UNCOMPACTED)
        vfs = disk.crash(keep_everything)
        counts.append(len(files_of(vfs, ".sst")))
    assert counts[0] > 4 and counts == [counts[0]] * 4
    check(vfs, driver, context="after all")


def test_a_disk_without_room_for_the_tables_still_opens(crashed):
    class FullVfs(CrashVfs):
        def operate(self, what, path):
            if what.startswith("write") and path.endswith(".sst"):
                self.fail_at(self.operations + 1, errno=errno.ENOSPC)
            super().operate(what, path)

    vfs, driver = crashed
    disk = FullVfs()
    disk.take_over(vfs)
    store = open_store(disk, UNCOMPACTED)
    assert not store.recovery.tables_written
    assert scan(store, driver.tablet) == driver.states[-1]


def test_damage_late_in_the_log_leaves_all_files_as_they_were(crashed):
    vfs, _ = crashed
    open_store(vfs, ROOMY).close()
    path = max(files_of(vfs, ".wal"))
    vfs.files[path].data[-200] ^= 1
    before = {path: bytes(inode.data) for path, inode in vfs.files.items()}
    with pytest.raises(Corruption):
        open_store(vfs, UNCOMPACTED)
    assert {path: bytes(inode.data) for path, inode in vfs.files.items()} == before


def test_memory_does_not_follow_the_length_of_the_log(tmp_path):
    def open_with(memtable_bytes):
        options = replace(ROOMY, memtable_bytes_max=memtable_bytes, table_bytes_max=MIB)
        return Store.open(str(tmp_path), options, post=lambda call: call(), syncer=InlineSyncer())

    store = open_with(64 * MIB)
    tablet = store.tablets.create(b"t")
    rows = {b"%d" % number: b"%50000d" % number for number in range(200)}
    for row in rows.items():
        commit(store, tablet, [row])
    store.health.poison(StorageError("A crash, which leaves the whole log unsynced."))
    store.close()
    store, peak_bytes = allocated_peak(lambda: open_with(512 * KIB))
    assert peak_bytes < 3 * MIB
    assert scan(store, tablet) == rows
    store.close()
