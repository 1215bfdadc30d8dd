"""Power loss and failing operations while dead rows are removed: no live row is lost, and no dead one returns."""

import errno
from collections.abc import Callable
from dataclasses import replace

import pytest

from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, SnapshotVfs, keep_everything, keep_nothing, keep_some
from tests.node.engine.store_driver import STORE, TINY, Driver, commit_write, run_failing
from tests.node.engine.write_workload import check

OPTIONS = replace(TINY, memtable_bytes_max=8000, l0_compaction_trigger=4)
LONG_AGO_MS = 1_000_000_000_000
"""When the workload runs. All its TTLs are over when the store is checked."""


def run_workload(vfs: CrashVfs, driver_made: Callable[[Driver], None] = lambda driver: None) -> Driver:
    passed_s = 0
    store = Store.open(
        STORE,
        OPTIONS,
        vfs=vfs,
        post=lambda call: call(),
        syncer=InlineSyncer(),
        now_ms=lambda: LONG_AGO_MS + 1000 * passed_s,
        monotonic=lambda: passed_s,
    )
    driver = Driver(store)
    driver_made(driver)

    def flush_expiring(keys: list[bytes]) -> None:
        driver.states.append({key: value for key, value in driver.states[-1].items() if key not in keys})
        values, expiry_ms = [b"soon gone"] * len(keys), store.time_ms() + 5000
        commit_write(store, WriteRequest(driver.tablet, keys, PUT_EXPIRING, values, expiries=expiry_ms))
        driver.acked += 1
        store.freezer.flush()

    def tick(times: int) -> None:
        nonlocal passed_s
        for _ in range(times):
            passed_s += 10
            store.reclaimer.tick()

    driver.write([(b"k%02d" % number, bytes(range(number, number + 150))) for number in range(20)])
    store.freezer.flush()
    flush_expiring([b"k01", b"k02"])  # hides older rows, so it must not be dropped
    flush_expiring([b"k30", b"k31"])
    tick(2)
    driver.write([(b"k%02d" % number, None) for number in range(4, 20)])
    tick(6)
    store.close()
    return driver


@pytest.mark.long
@pytest.mark.parametrize("percent", [0, 50, 100])
def test_a_crash_before_every_operation(percent: int) -> None:
    drivers: list[Driver] = []

    def look(vfs: SnapshotVfs) -> None:
        driver = replace(drivers[0], states=drivers[0].states[:]) if drivers else None
        check(vfs.crash(keep_some(vfs.operations, percent)), driver, context=f"after operation {vfs.operations}")

    store = run_workload(SnapshotVfs(look), drivers.append).store
    assert (store.compactor.drops, store.flusher.flushes) == (1, 4)
    assert store.compactor.compactions


@pytest.mark.long
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("sticky", [False, True])
def test_every_operation_fails_once_or_from_then_on(code: int, sticky: bool) -> None:
    clean = CrashVfs()
    run_workload(clean)
    for n in range(1, clean.operations + 1):
        vfs, driver = run_failing(run_workload, n, code, sticky=sticky)
        for keep in (keep_everything, keep_nothing):
            check(vfs.crash(keep), driver, context=f"operation {n} failed: {clean.journal[n - 1]}")
