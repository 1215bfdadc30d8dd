"""`cluster restart launcher`. tests/releases replaces earlier launchers, and tests/deployment those of systemd."""

import json
import os
import signal
import subprocess
from unittest.mock import Mock

import psutil
import pytest

from shardkv import Admin
from shardkv.errors import LaunchError
from shardkv.launcher import replacement
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.state import ClusterPaths
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.waiting import until


def replace(world):
    command = shardkv("cluster", "restart", "launcher", "--json", "--data-dir", str(world.data_dir))
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def pids(world):
    return {name: record["pid"] for name, record in world.records().items()}


@pytest.mark.long
def test_the_new_launcher_keeps_all_processes_and_restarts_them_as_the_old_one_would(tmp_path, monkeypatch):
    options = "--nodes 1 --routers 2 --secure --lua --web-port 0 --durability always --memtable-bytes 1M --read-leases"
    monkeypatch.setenv("OF_THE_LAUNCHER", "kept")
    with cluster_world(tmp_path, *options.split(), config="[node]\n") as world, world.client() as db:
        monkeypatch.delenv("OF_THE_LAUNCHER")
        world.run("cluster", "add-node")
        with Admin(world.address) as admin:
            admin.change_settings(read_leases=False)
            db.put("key", "value")
            before, command = pids(world), world.records()["node-1"]["command"]
            done = replace(world)
            assert done.returncode == 0, done.stderr
            assert not world.launcher_lives
            assert json.loads(done.stdout)["restarted"][0]["pid"] == launcher_pid(ClusterPaths(world.data_dir))
            assert pids(world) == before and not admin.settings().read_leases
        world.kill("node-1")
        until(lambda: world.pid("node-1") not in (0, before["node-1"]))
        assert db.get("key") == b"value"
        restarted = psutil.Process(world.pid("node-1"))
        assert restarted.cmdline() == command and restarted.environ()["OF_THE_LAUNCHER"] == "kept"


@pytest.mark.long
def test_the_old_launcher_stays_unless_the_new_one_would_adopt_everything(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", config="[node]\n") as world:
        before = pids(world)
        for text, message in (('[engine]\ndurability = "always"', "would stop node-1"), ("[node]\ntypo = 1", "typo")):
            (tmp_path / "config.toml").write_text(text)
            done = replace(world)
            assert done.returncode and message in done.stderr
            assert world.launcher_lives and pids(world) == before


@pytest.mark.long
def test_it_finishes_after_an_interruption_and_needs_no_standard_input(tmp_path):
    world = ClusterWorld(tmp_path)
    command = shardkv("cluster", "up", "--detach", "--nodes=1", "--port=0", "--config=-", "--data-dir=data")
    try:
        subprocess.run(command, cwd=tmp_path, input=b"[node]\n", capture_output=True, check=True)
        before, layout = pids(world), ClusterPaths(world.data_dir)
        os.kill(launcher_pid(layout), signal.SIGKILL)
        until(lambda: launcher_pid(layout) is None)
        assert replace(world).returncode == 0
        assert launcher_pid(layout) and pids(world) == before
    finally:
        world.close()
    assert "No process" in replace(world).stderr


def launcher(pid=7, parent=5, words=("cluster", "up"), environment=()):
    return Mock(pid=pid, ppid=lambda: parent, cmdline=lambda: [*words], environ=lambda: dict.fromkeys(environment))


def test_a_launcher_whose_end_would_end_the_cluster_is_refused(monkeypatch):
    monkeypatch.setattr(replacement, "command_of", lambda pid: ["tini", "--", "shardkv", "cluster", "up"])
    for fatal in (launcher(pid=1), launcher(parent=1), launcher(environment=[replacement.PARENT_VARIABLE])):
        with pytest.raises(LaunchError, match="Nothing was changed"):
            replacement._check_parent(fatal)
    replacement._check_parent(launcher())
    replacement._check_parent(launcher(parent=1, words=["--detach"]))


def test_a_unit_must_keep_the_processes_and_restart_the_launcher(monkeypatch):
    def unit_of(process, **changed):
        properties = {"MainPID": "7", "SubState": "running", "KillMode": "process", "Restart": "always"} | changed
        monkeypatch.setattr(replacement, "_unit_around", lambda pid: ("kv.service", properties))
        return replacement._restarting_unit(process)

    assert unit_of(launcher()) == unit_of(launcher(), MainPID="5") == "kv.service"
    assert unit_of(launcher(), MainPID="0", SubState="auto-restart") == "kv.service"
    assert unit_of(launcher(words=["--detach"]), MainPID="5", KillMode="mixed") == ""
    for changed in ({"KillMode": "control-group"}, {"Restart": "no"}):
        with pytest.raises(LaunchError, match="systemctl edit kv"):
            unit_of(launcher(), **changed)
