"""A workload of writes to crash, and the check of what a crash leaves of it."""

import random
from collections.abc import Callable

from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import Driver, Rows, commit, open_store, random_operations, scan

WRITES = 45


def run_workload(vfs: CrashVfs, driver_made: Callable[[Driver], None] = lambda driver: None) -> Driver:
    chance = random.Random(7)
    driver = Driver(open_store(vfs))
    driver_made(driver)
    for number in range(WRITES):
        driver.write(random_operations(chance))
        if number == 30:
            driver.store.freezer.flush()
            driver.store.request_compaction()
    driver.store.close()
    return driver


def check(vfs: CrashVfs, driver: Driver | None, *, context: str) -> None:
    """The store opens and holds exactly the acknowledged writes, or one more; and it goes on working."""
    allowed: list[Rows] = [{}] if driver is None else driver.states[driver.acked :]
    store = open_store(vfs)
    tablet = next(iter(store.tablets.labels), 0)
    if not tablet:
        assert driver is None or driver.acked == 0, context
        tablet = store.tablets.create(b"t")
    rows = scan(store, tablet)
    assert rows in allowed, f"{context}: {sorted(rows)} is none of {len(allowed)} allowed states"
    assert all(store.get(tablet, b"k%02d" % n) == rows.get(b"k%02d" % n) for n in range(40)), context
    commit(store, tablet, [(b"after", b"crash"), (b"k01", None)])
    store.close()
    store = open_store(vfs)
    expected = {**rows, b"after": b"crash"}
    expected.pop(b"k01", None)
    assert scan(store, tablet) == expected, context
    store.close()
