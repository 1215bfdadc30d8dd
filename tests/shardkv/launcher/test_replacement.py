"""`cluster restart launcher`. tests/releases replaces earlier launchers, and tests/deployment those of systemd."""

import json
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from shardkv import Admin
from shardkv.base.data_directory import is_locked
from shardkv.errors import LaunchError
from shardkv.launcher import in_place, replacement
from shardkv.launcher.installation import Installation
from shardkv.launcher.plan import make_plan
from shardkv.launcher.processes import find_running
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.state import ClusterPaths, ProcessesFile, StartOptions, write_state
from shardkv.launcher.supervisor import Supervisor
from shardkv.servers.config import load_config
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.ports import connect
from tests.worlds.waiting import until


def replace(world, *prefix):
    command = [*prefix, *shardkv("cluster", "restart", "launcher", "--json", "--data-dir", str(world.data_dir))]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def pids(world):
    return {name: record["pid"] for name, record in world.records().items()}


def threads_that_take_sigterm(process):
    statuses = {each.id: Path(f"/proc/{process.pid}/task/{each.id}/status").read_text() for each in process.threads()}
    masks = {id: int(status.partition("SigBlk:")[2].split()[0], 16) for id, status in statuses.items()}
    return [id for id, mask in masks.items() if not mask >> (signal.SIGTERM - 1) & 1]


def test_a_launcher_in_the_foreground_replaces_itself_and_stays_the_parent(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "1") as world:
        layout, before = ClusterPaths(world.data_dir), pids(world)
        launcher = psutil.Process(launcher_pid(layout))
        until(lambda: launcher.num_threads() > 1)
        if psutil.LINUX:  # any other thread would lose the signal during the replacement
            until(lambda: threads_that_take_sigterm(launcher) == [launcher.pid])
        assert replacement.replace_launcher(layout, timeout_s=60, warn=pytest.fail).pid == launcher.pid
        assert "--existing" in launcher.cmdline() and launcher.ppid() == os.getpid() and pids(world) == before
        os.kill(before["router-1"], signal.SIGKILL)
        until(lambda: world.pid("router-1") not in (0, before["router-1"]))
        assert "killed by signal 9" in world.records()["router-1"]["problem"]
        assert not any(name.startswith("_SHARDKV") for name in psutil.Process(world.pid("router-1")).environ())
        world.stop()
        assert not find_running(layout)


def test_a_launcher_that_cannot_execute_its_successor_says_why_and_still_takes_signals(tmp_path, monkeypatch):
    layout = ClusterPaths(tmp_path)
    monkeypatch.setattr(in_place, "python_executable", lambda: str(tmp_path / "python"))
    layout.create_directories()
    with layout.lock.open("w") as lock, ThreadPoolExecutor(1) as pool:
        asking = pool.submit(in_place.ask_launcher, layout, os.getpid(), 60)
        until(lambda: in_place.is_requested(layout))
        in_place.execute_new_launcher(layout, StartOptions(), lock.fileno(), is_detached=False, must_stop=lambda: False)
        with pytest.raises(LaunchError, match="No such file"):
            asking.result()
        assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
        with pytest.raises(LaunchError, match="not replaced within"):
            in_place.ask_launcher(layout, os.getpid(), 0.01)
    assert not layout.replacement_request.exists()


def test_a_stop_signal_just_before_the_replacement_prevents_it(tmp_path, monkeypatch):
    def must_stop():
        assert signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ()), "a later signal would be lost"
        return True

    monkeypatch.setattr(os, "execve", Mock(side_effect=AssertionError))
    with (tmp_path / "lock").open("w") as lock:
        in_place.execute_new_launcher(
            ClusterPaths(tmp_path), StartOptions(), lock.fileno(), is_detached=False, must_stop=must_stop
        )
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


@pytest.mark.long
def test_only_the_main_thread_of_a_detached_launcher_takes_stop_signals(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", "--shards", "1") as world:
        launcher = psutil.Process(launcher_pid(ClusterPaths(world.data_dir)))
        until(lambda: launcher.num_threads() > 2 and threads_that_take_sigterm(launcher) == [launcher.pid])


@pytest.mark.long
def test_the_launcher_stays_if_its_successor_could_not_start(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", "--secure", config="[node]\n") as world:
        layout, before = ClusterPaths(world.data_dir), pids(world)
        old, key = launcher_pid(layout), world.data_dir / "tls/ca.key"
        key.rename(tmp_path / "ca.key")
        (tmp_path / "config.toml").write_text('[cluster]\nadvertise = "127.0.0.2"\n')  # needs a new certificate
        done = replace(world)
        assert done.returncode and "Nothing was changed" in done.stderr and "ca.key" in done.stderr
        assert launcher_pid(layout) == old and pids(world) == before
        (tmp_path / "ca.key").rename(key)
        assert replace(world).returncode == 0 and launcher_pid(layout) == old and pids(world) == before


@pytest.mark.long
def test_a_port_that_was_taken_from_a_crashed_router_does_not_end_the_launcher(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1") as world:
        layout, port = ClusterPaths(world.data_dir), world.port
        launcher, router = psutil.Process(launcher_pid(layout)), psutil.Process(world.pid("router-1"))
        launcher.suspend()
        router.kill()
        until(lambda: router.status() == psutil.STATUS_ZOMBIE and router.num_threads() == 1)
        with socket.create_server(("127.0.0.1", port)):
            done = replace(world)
            assert done.returncode == 0 and launcher_pid(layout) == launcher.pid, done.stderr


@pytest.mark.long
def test_a_stop_signal_during_the_replacement_stops_the_cluster(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1") as world:
        layout = ClusterPaths(world.data_dir)
        launcher = psutil.Process(launcher_pid(layout))
        layout.replacement_request.touch()
        while "--existing" not in launcher.cmdline():
            assert launcher.status() != psutil.STATUS_ZOMBIE
        launcher.terminate()
        until(lambda: not find_running(layout), timeout_s=60)


@pytest.mark.long
@pytest.mark.parametrize("is_lost", [False, True])
def test_the_new_launcher_keeps_all_processes_and_restarts_them_as_the_old_one_would(tmp_path, monkeypatch, is_lost):
    options = "--nodes 1 --routers 2 --secure --lua --web-port 0 --durability always --memtable-bytes 1M --read-leases"
    monkeypatch.setenv("OF_THE_LAUNCHER", "kept")
    with cluster_world(tmp_path, "--detach", *options.split(), config="[node]\n") as world, world.client() as db:
        monkeypatch.delenv("OF_THE_LAUNCHER")
        world.run("cluster", "add-node")
        until(lambda: all(record["state"] == "running" for record in world.records().values()))
        with Admin(world.address) as admin:
            admin.change_settings(read_leases=False)
            db.put("key", "value")
            before, command = pids(world), world.records()["node-1"]["command"]
            old = launcher_pid(ClusterPaths(world.data_dir))
            if is_lost:
                os.kill(old, signal.SIGKILL)
                until(lambda: not is_locked(ClusterPaths(world.data_dir).lock))
            done = replace(world)
            assert done.returncode == 0, done.stderr
            new = launcher_pid(ClusterPaths(world.data_dir))
            assert json.loads(done.stdout)["restarted"][0]["pid"] == new and (new != old) == is_lost
            assert pids(world) == before and not admin.settings().read_leases
        world.kill("node-1")
        until(lambda: world.pid("node-1") not in (0, before["node-1"]))
        assert db.get("key") == b"value"
        restarted = psutil.Process(world.pid("node-1"))
        assert restarted.cmdline() == command and restarted.environ()["OF_THE_LAUNCHER"] == "kept"


@pytest.mark.long
@pytest.mark.parametrize(("options", "config"), [([], "[router]\nlua = false\n"), (["--no-lua"], "[router]\n")])
def test_a_launcher_without_scripts_is_replaced(tmp_path, options, config):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", *options, config=config) as world:
        before, done = pids(world), replace(world)
        assert (done.returncode, pids(world)) == (0, before), done.stderr


@pytest.mark.long
def test_the_old_launcher_stays_unless_the_new_one_would_adopt_everything(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", config="[node]\n") as world:
        old, before = launcher_pid(ClusterPaths(world.data_dir)), pids(world)
        for text, message in (('[engine]\ndurability = "always"', "would stop node-1"), ("[node]\ntypo = 1", "typo")):
            (tmp_path / "config.toml").write_text(text)
            done = replace(world)
            assert done.returncode and message in done.stderr
            assert launcher_pid(ClusterPaths(world.data_dir)) == old and pids(world) == before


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


@pytest.mark.long
def test_a_frozen_launcher_is_replaced(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1") as world:
        layout, before = ClusterPaths(world.data_dir), pids(world)
        os.kill(launcher_pid(layout), signal.SIGSTOP)
        assert replace(world).returncode == 0 and pids(world) == before


@pytest.mark.long
def test_new_settings_need_no_full_stop(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", config="[node]\n") as world:
        (tmp_path / "config.toml").write_text("[auth]\nrequired = true\n[launcher]\ncrash_loop_starts = 1\n")
        world.run("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))
        with connect(("127.0.0.1", world.port), 30) as peer:
            peer.sendall(b"GET key\r\n")
            assert b"NOAUTH" in peer.recv(1024)
        assert replace(world).returncode == 0
        world.kill("node-1")
        until(lambda: "node-1 keeps crashing" in (world.data_dir / "logs" / "launcher.log").read_text())


def test_the_launcher_of_a_unit_counts_once_it_has_recorded_the_processes(tmp_path, monkeypatch):
    layout = ClusterPaths(tmp_path)
    layout.create_directories()
    layout.lock.touch()
    monkeypatch.setattr(replacement, "launcher_pid", lambda layout: os.getpid())
    plan = make_plan(load_config(), layout, None, None, sockets=tmp_path)
    write_state(layout.cluster_file, plan.file)
    write_state(layout.processes_file, ProcessesFile(bind="", processes=[]))
    with pytest.raises(LaunchError, match="has not started"):
        replacement._wait_for_unit(layout, "kv.service", 0.01)
    Supervisor(plan, report=print).save()
    os.utime(layout.processes_file, (0, 0))  # the clock was set back
    assert replacement._wait_for_unit(layout, "kv.service", 1) == os.getpid()


def test_an_interrupt_does_not_kill_the_new_launcher(tmp_path):
    python, may_finish = tmp_path / "python", tmp_path / "may_finish"
    python.write_text(f"#!/bin/sh\ncd {tmp_path}; kill -INT $PPID; until rm may_finish 2>&-; do sleep 0.05; done\n")
    python.chmod(0o755)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            file = ProcessesFile(bind="", processes=[], python=str(python))
            Installation(ClusterPaths(tmp_path), file, os.getpid()).run()
    finally:
        signal.signal(signal.SIGINT, handler)
        may_finish.touch()
    until(lambda: not may_finish.exists())
