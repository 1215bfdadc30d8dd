"""The CPU quota of a process, in both versions of control groups."""

from math import inf

import pytest

from shardkv.base.control_groups import cpu_quota

PERIOD = {"pod/cpu.cfs_period_us": "100000", "pod/node/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("kind", "files", "cores"),
    [
        ("cgroup2", {"pod/node/cpu.max": "50000 100000", "pod/cpu.max": "max 100000"}, 0.5),
        ("cgroup2", {"pod/node/cpu.max": "200000 100000", "pod/cpu.max": "25000 100000"}, 0.25),
        ("cgroup2", {}, inf),
        ("cgroup", PERIOD | {"pod/node/cpu.cfs_quota_us": "-1", "pod/cpu.cfs_quota_us": "30000"}, 0.3),
        ("cgroup", PERIOD | {"pod/node/cpu.cfs_quota_us": "-1"}, inf),
    ],
)
def test_the_lowest_quota_counts(tmp_path, kind, files, cores):
    (tmp_path / "groups/pod/node").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / "groups" / name).write_text(text + "\n")
    (tmp_path / "cgroup").write_text("0::/pod/node\n" if kind == "cgroup2" else "2:cpu,cpuacct:/pod/node\n0::/\n")
    (tmp_path / "mountinfo").write_text(f"30 25 0:26 / {tmp_path}/groups rw - {kind} cgroup rw\n")
    assert cpu_quota(tmp_path) == cores


def test_a_system_without_proc_has_none(tmp_path):
    assert cpu_quota(tmp_path) == inf
