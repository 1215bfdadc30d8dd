"""Power loss at every operation, and any operation failing, while a tablet comes from another store, is split with the
whole kept, and its halves are merged again, in both ways."""

import errno

import pytest

from tests.cases import long_only
from tests.node.engine.change_workload import crashes_of_workload, run_workload
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.store_driver import run_failing
from tests.node.engine.tablet_workload import TabletDriver, check


@pytest.mark.parametrize("percent", [50, *long_only(0, 100)])
def test_a_crash_before_any_operation_leaves_what_was_acknowledged_or_one_whole_change_more(percent: int) -> None:
    crashes: list[tuple[CrashVfs, TabletDriver | None, str]] = []
    whole = crashes_of_workload(percent, lambda *crash: crashes.append(crash), every=23)
    assert set(whole.states[-1]) == {b"e", b"h"} and len(whole.states[-1][b"e"]) > 10
    assert len(crashes) > 15
    for vfs, driver, context in crashes:
        check(vfs, driver, context=context)


@pytest.mark.long
@pytest.mark.parametrize(("code", "sticky"), [(errno.EIO, False), *long_only((errno.ENOSPC, True))])
def test_any_operation_may_fail_and_tablets_are_whole(code: int, sticky: bool) -> None:
    clean = CrashVfs()
    run_workload(clean)
    for n in range(1 + sticky, clean.operations, 53):
        vfs, driver = run_failing(run_workload, n, code, sticky=sticky)
        survivor = vfs.crash(keep_everything if n % 4 < 2 else keep_nothing)
        check(survivor, driver, context=f"operation {n} failed: {clean.journal[n - 1]}")
