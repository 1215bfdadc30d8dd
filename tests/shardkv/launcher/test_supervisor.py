"""The launcher's hold on its processes, on kernels with and without pidfds, and what keeps one from starting."""

import json
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardkv.base import system
from shardkv.launcher.plan import make_plan
from shardkv.launcher.processes import RunningProcess, find_running, is_running, take_over
from shardkv.launcher.readiness import Registered
from shardkv.launcher.running_cluster import stop_cluster
from shardkv.launcher.sockets import remove_folder, socket_folder
from shardkv.launcher.state import ClusterPaths, ProcessesFile, read_state, write_state
from shardkv.launcher.supervisor import Supervisor
from shardkv.servers.config import load_config
from shardkv.topology.documents import DesiredNodeDocument
from tests.worlds.waiting import until

OPTIONS = {
    "cluster.nodes": 2,
    "cluster.port": 0,
    "launcher.restart_first_ms": 20,
    "launcher.restart_most_ms": 100,
}


@pytest.fixture(params=["pidfd", "start time"])
def kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """One that has pidfds, and one that has none."""
    if request.param == "start time":
        monkeypatch.setattr(system, "open_pidfd", lambda pid: None)


class World:
    """Two nodes of a cluster without metadata: they start, and wait for it."""

    def __init__(self, directory: Path) -> None:
        self.layout = ClusterPaths(directory)
        self.layout.create_directories()
        self.told: list[str] = []
        self.plan = make_plan(load_config(None, OPTIONS), self.layout, None, None, sockets=socket_folder(self.layout))
        write_state(self.layout.cluster_file, self.plan.file)
        self.supervisor = self.launcher()

    def launcher(self) -> Supervisor:
        """A new one, which knows nothing of the one before but what is on disk."""
        found = Supervisor(self.plan, report=self.told.append)
        for name in ("meta", "router-1"):
            del found.children[name]
        return found

    def watch_until_told(self, text: str) -> None:
        def told() -> bool:
            self.supervisor.watch(timeout_s=0.05)
            return any(text in sentence for sentence in self.told)

        until(told, what=f"{text!r} in {self.told}")


@pytest.fixture
def world(tmp_path: Path, kernel: None) -> Iterator[World]:
    found = World(tmp_path / "data")
    found.supervisor.start_missing()
    yield found
    found.supervisor.stop()
    assert find_running(found.layout) == []
    remove_folder(found.layout, found.plan.file.sockets)


@contextmanager
def no_open_files() -> Iterator[None]:
    """No file can be opened in this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_one_that_cannot_be_started_is_tried_again_and_no_other_is_touched(world: World) -> None:
    first, other = world.supervisor.pids().values()
    for name in ("node-1", "node-2"):  # a node that is still starting would create its log anew
        until((world.layout.data_of(name) / "node.json").exists, what=f"{name} has started")
    world.layout.logs.rename(world.layout.directory / "old logs")
    os.kill(first, signal.SIGKILL)
    with no_open_files():
        world.watch_until_told("node-1 keeps crashing")
        assert any("Restarting node-1: it could not be started: " in sentence for sentence in world.told)
        assert world.supervisor.pids() == {"node-1": 0, "node-2": other}
    until(lambda: world.supervisor.watch(timeout_s=0.05) or world.supervisor.pids()["node-1"])
    assert world.layout.log_of("node-1").exists()
    started = Registered(world.supervisor.pids()["node-1"], "127.0.0.1:1")
    world.supervisor.note_registered({"node-1": started})
    assert world.supervisor.children["node-1"].record.state == "crash loop"
    until(lambda: world.supervisor.watch(timeout_s=5) or world.supervisor.children["node-1"].record.state == "running")
    nothing = {name: DesiredNodeDocument(name, state="removed") for name in ("meta", "router-1", "run", "../data")}
    added = {
        name: DesiredNodeDocument(name) for name in ("meta", "logs", "router-1", "../node-3", "--", "a b", "x" * 300)
    }
    before = world.supervisor.pids()
    world.supervisor.apply_desired_nodes(nothing | added)
    assert world.supervisor.pids() == before


@pytest.mark.parametrize("kernel", ["pidfd"], indirect=True)
def test_a_name_does_not_become_an_option(world: World) -> None:
    """The first release accepted these names."""
    names = ("--help", "é")
    world.supervisor.apply_desired_nodes({name: DesiredNodeDocument(name) for name in names})
    for name in names:
        identity = world.layout.data_of(name) / "node.json"
        until(identity.exists, what=f"{name} has started")
        assert json.loads(identity.read_bytes())["name"] == name


def test_only_processes_in_this_very_folder_are_ours(world: World, tmp_path: Path) -> None:
    before = world.supervisor.pids()
    file = read_state(world.layout.processes_file, ProcessesFile)
    assert file is not None
    assert all(is_running(record, world.layout) for record in file.processes)

    shutil.copytree(world.layout.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("node-*"))  # in use
    copy = ClusterPaths(tmp_path / "copy")
    assert stop_cluster(copy, grace_s=1) == []
    stranger = file.processes[0]
    stranger.pid = os.getpid()
    assert take_over(stranger, world.layout) is None

    world.layout.processes_file.unlink()
    world.supervisor = world.launcher()
    assert world.supervisor.adopt([]) == ["node-1", "node-2"]
    assert world.supervisor.pids() == before
    os.kill(before["node-2"], signal.SIGKILL)
    world.watch_until_told("Restarting node-2: it was killed by signal 9")  # it is still a child of this process


@pytest.mark.parametrize("kernel", ["pidfd"], indirect=True)
def test_another_name_of_the_same_python_restarts_nothing(world: World) -> None:
    """An upgrade with `python -m pip` instead of `pip` changes the first line of the program `shardkv`."""
    before, world.supervisor = world.supervisor.pids(), world.launcher()
    names = {"python", "python3"} - {Path(sys.executable).name}
    world.supervisor.children["node-1"].record.command[0] = str(Path(sys.executable).with_name(names.pop()))
    world.supervisor.children["node-2"].record.command[0] = f"/proc/{os.getpid()}/exe"  # another environment
    assert world.supervisor.adopt([]) == ["node-1"]
    assert world.supervisor.pids()["node-1"] == before["node-1"]


OUTLIVED_MAIN_THREAD = """
import ctypes, os, threading
threading.Thread(target=lambda: os._exit(len(os.read(0, 9)))).start()
ctypes.CDLL(None).pthread_exit(0)
"""


def test_an_adopted_child_has_ended_only_once_its_exit_code_is_there(kernel: None) -> None:
    with subprocess.Popen([sys.executable, "-c", OUTLIVED_MAIN_THREAD], stdin=subprocess.PIPE) as child:
        adopted = RunningProcess(child.pid, system.birth_of(child.pid) or "")
        until(lambda: system.birth_of(child.pid) is None, what="the main thread is a zombie")
        assert not adopted.ended()
        os.write(child.stdin.fileno(), b"seven..")
        until(adopted.ended)
        assert adopted.reap() == 7


def test_every_build_of_python_has_pidfds() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = system.open_pidfd(child.pid)
        assert not os.get_inheritable(descriptor)
        system.signal_pidfd(descriptor, signal.SIGTERM)
        assert child.wait() == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        system.signal_pidfd(descriptor, signal.SIGTERM)
    os.close(descriptor)


REAPING = """
import os, subprocess, sys
from shardkv.launcher.processes import reap_inherited
ours, left = subprocess.Popen(["false"]), os.posix_spawnp("true", ["true"], os.environ)
for pid in (ours.pid, left):
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
reap_inherited([ours.pid])
assert ours.wait() == 1
reap_inherited([])
try:
    os.waitpid(-1, os.WNOHANG)
except ChildProcessError:
    print("none left")
"""


def test_children_that_others_left_are_reaped_and_none_of_ours() -> None:
    done = subprocess.run([sys.executable, "-c", REAPING], capture_output=True, text=True, check=True, timeout=20)
    assert done.stdout == "none left\n"
