"""A node's share of the memory, on imitations of /proc and of the control groups."""

import os
from pathlib import Path

import psutil
import pytest

from shardkv.base.memory import REQUEST_VARIABLE, node_memory_bytes, requested_bytes
from shardkv.errors import ConfigError

MACHINE_BYTES = psutil.virtual_memory().total
LAUNCHED = "python -P -m shardkv_node run --name a"
BY_HAND = "/opt/bin/python /opt/bin/shardkv node run --name b"


class Machine:
    def __init__(self, directory: Path, version: int, group: str, root: str = "/") -> None:
        self.proc, self.groups, self.version = directory / "proc", directory / "control groups", version
        self.add("self", "", group)
        self.add(os.getpid(), LAUNCHED, group)
        kind = "cgroup2 cgroup2 rw" if version == 2 else "cgroup cgroup rw,memory"
        mount_point = str(self.groups).replace(" ", "\\040")
        mounts = f"1 0 8:1 / / rw - ext4 /dev/sda rw\n40 1 0:36 {root} {mount_point} rw shared:9 - {kind}\n"
        (self.proc / "self" / "mountinfo").write_text(mounts)

    def add(self, pid: int | str, command: str, group: str = "/", parent: int = 1) -> None:
        process = self.proc / str(pid)
        process.mkdir(parents=True)
        (process / "cmdline").write_text(command.replace(" ", "\0") + "\0")
        (process / "status").write_text(f"Name:\tpython\nPPid:\t{parent}\n")
        (process / "cgroup").write_text(f"0::{group}\n" if self.version == 2 else f"4:memory:{group}\n0::/\n")

    def limit(self, directory: str, value: int | str, name: str = "") -> None:
        (self.groups / directory).mkdir(parents=True, exist_ok=True)
        name = name or ("memory.max" if self.version == 2 else "memory.limit_in_bytes")
        (self.groups / directory / name).write_text(f"{value}\n")

    def share(self, known_nodes: int = 1) -> int:
        return node_memory_bytes(known_nodes, self.proc)


def test_nodes_share_the_machine_whoever_started_them(tmp_path):
    machine = Machine(tmp_path, 2, "/")
    machine.add(5_000_001, "python -m shardkv_node.engine.compaction.worker")
    machine.add(5_000_002, "shardkv router run")
    assert machine.share() == MACHINE_BYTES
    machine.add(5_000_003, LAUNCHED)
    machine.add(5_000_004, "sudo shardkv node run --name b")
    machine.add(5_000_005, BY_HAND, parent=5_000_004)
    assert machine.share() == MACHINE_BYTES // 3
    assert machine.share(known_nodes=4) == MACHINE_BYTES // 4


@pytest.mark.parametrize("version", [1, 2])
def test_each_limit_is_divided_among_the_nodes_below_it(tmp_path, version):
    machine = Machine(tmp_path, version, "/slice/one")
    machine.limit("", "max" if version == 2 else 1 << 62)
    machine.limit("slice/two", 10)
    machine.limit("slice/one", 6000)
    machine.add(5_000_001, BY_HAND, "/slice/two")
    machine.add(5_000_002, BY_HAND, "/elsewhere")
    assert machine.share() == 6000
    machine.limit("slice", 8000)
    assert machine.share() == 4000


def test_a_limit_above_the_namespace_counts_where_version_1_or_lxcfs_shows_it(tmp_path):
    machine = Machine(tmp_path, 1, "/one")
    machine.limit("", "hierarchical_memory_limit 80000", "memory.stat")
    machine.add(5_000_001, BY_HAND, "/two")
    assert machine.share() == 40_000
    (machine.proc / "meminfo").write_text("MemTotal:       20 kB\nMemFree:        10 kB\n")
    assert machine.share() == 10 * 1024


def test_the_limit_that_only_throttles_counts_too(tmp_path):
    machine = Machine(tmp_path, 2, "/one")
    machine.limit("one", 6000)
    machine.limit("one", 5000, "memory.high")
    assert machine.share() == 5000
    machine.limit("", "max")
    machine.limit("", 4000, "memory.high")
    assert machine.share() == 4000


@pytest.mark.parametrize(("version", "group", "root"), [(1, "/docker/id", "/docker/id"), (2, "/", "/")])
def test_a_container_sees_its_group_at_the_top(tmp_path, version, group, root):
    machine = Machine(tmp_path, version, group, root)
    machine.limit("", 6000)
    machine.add(5_000_001, LAUNCHED, group)
    machine.add(5_000_002, LAUNCHED, "/../other")
    assert machine.share() == 3000


def test_without_proc_only_the_machine_counts(tmp_path):
    assert node_memory_bytes(2, tmp_path / "missing") == MACHINE_BYTES // 2
    assert 0 < node_memory_bytes() <= MACHINE_BYTES


def test_a_request_is_a_number_of_bytes(monkeypatch):
    monkeypatch.setenv(REQUEST_VARIABLE, "805306368")
    assert requested_bytes() == 768 << 20
    monkeypatch.setenv(REQUEST_VARIABLE, "much")
    with pytest.raises(ConfigError, match=f"{REQUEST_VARIABLE} = 'much'"):
        requested_bytes()
