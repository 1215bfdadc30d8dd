"""Power loss at every operation, and any operation failing, while tablets are split and dropped."""

import errno

import pytest

from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.store_driver import run_failing
from tests.node.engine.tablet_workload import (
    TabletDriver,
    check,
    crashes_of_workload,
    run_workload,
)


@pytest.mark.parametrize(
    "percent", [pytest.param(0, marks=pytest.mark.long), 50, pytest.param(100, marks=pytest.mark.long)]
)
def test_a_crash_before_any_operation_leaves_what_was_acknowledged_or_one_whole_change_more(percent: int) -> None:
    crashes: list[tuple[CrashVfs, TabletDriver | None, str]] = []
    whole = crashes_of_workload(percent, lambda *crash: crashes.append(crash), every=13)
    assert set(whole.states[-1]) == {b"c", b"d"}
    assert len(crashes) > 15
    for vfs, driver, context in crashes:
        check(vfs, driver, context=context)


@pytest.mark.parametrize(
    ("code", "sticky"), [(errno.EIO, False), pytest.param(errno.ENOSPC, True, marks=pytest.mark.long)]
)
def test_any_operation_may_fail_and_tablets_are_whole(code: int, sticky: bool) -> None:
    clean = CrashVfs()
    run_workload(clean)
    for n in range(1 + sticky, clean.operations, 41):
        vfs, driver = run_failing(run_workload, n, code, sticky=sticky)
        survivor = vfs.crash(keep_everything if n % 4 < 2 else keep_nothing)
        check(survivor, driver, context=f"operation {n} failed: {clean.journal[n - 1]}")
