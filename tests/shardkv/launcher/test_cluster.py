"""`shardkv cluster` on real processes: up, status, logs, down, and everything that may die on the way."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardkv import Admin
from shardkv.base.system import birth_of
from shardkv.launcher.running_cluster import cluster_status, launcher_pid
from shardkv.launcher.state import ClusterPaths
from shardkv.transport.address import parse_address
from tests.cases import long_only
from tests.shardkv.conftest import Run
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

CONFIG = """
[launcher]
restart_first_ms = 20
restart_most_ms = 100
crash_loop_starts = 3
stop_grace_ms = 5000
"""


HANGS_S = 60.0
"""Only a cluster that hangs takes so long."""


@pytest.fixture(scope="module", params=["pidfd", pytest.param("start time", marks=pytest.mark.long)])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """One cluster with two nodes for all tests that leave it whole, and another one as on a kernel without pidfds."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "start time":
            old_python = tmp_path_factory.mktemp("site")
            (old_python / "sitecustomize.py").write_text(
                "from shardkv.base import system\n\nsystem.open_pidfd = lambda pid: None\n"
            )
            patch.setenv("PYTHONPATH", str(old_python))
            patch.setattr("shardkv.base.system.open_pidfd", lambda pid: None)
        with cluster_world(tmp_path_factory.mktemp("cluster"), "--nodes", "2", config=CONFIG) as started:
            until(lambda: "Try this" in started.output)
            yield started


def command(*arguments: str | Path | int, timeout: float = HANGS_S) -> subprocess.CompletedProcess[str]:
    return subprocess.run(shardkv(*map(str, arguments)), capture_output=True, text=True, timeout=timeout, check=False)


def serving(world: ClusterWorld) -> bool:
    return bool(cluster_status(ClusterPaths(world.data_dir), memory=False)["state"] == "serving")


@contextmanager
def hangups_ignored() -> Iterator[None]:
    """What is started meanwhile ignores them, as under nohup."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def restarted(world: ClusterWorld) -> None:
    """Start the launcher again, and wait until it has told what it found."""
    started = world.output.count("Try this")
    world.start()
    until(lambda: world.output.count("Try this") > started, timeout_s=HANGS_S)


@pytest.mark.new_interpreters
def test_up_prints_address_directory_processes_and_what_to_try(world: ClusterWorld) -> None:
    lines = world.output.splitlines()
    assert any(line.split() == ["address", world.address] for line in lines)
    assert any(line.split() == ["data", "directory", str(world.data_dir)] for line in lines)
    for name in ("meta", "node-1", "node-2", "router-1"):
        (row,) = [line.split() for line in lines if line.split()[:1] == [name]]
        assert row[1] == str(world.pid(name))
        assert (world.data_dir / row[3]).exists()
    tried = next(line for line in lines if line.startswith("Try this: "))
    done = subprocess.run(tried.removeprefix("Try this: "), shell=True, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "world"


def test_status_tells_every_process_as_text_and_as_json(world: ClusterWorld, run: Run) -> None:
    found = json.loads(run("cluster", "status", "--json", "--data-dir", str(world.data_dir)).text)
    assert found["state"] == "serving"
    assert found["address"] == world.address
    assert found["keyspaces"] == {"default": {"partition": "hash", "shards": 16, "replicas": 1}}
    assert {p["name"]: (p["state"], p["pid"]) for p in found["processes"]} == {
        name: ("serving", world.pid(name)) for name in ("meta", "node-1", "node-2", "router-1")
    }
    text = run("cluster", "status", "--data-dir", str(world.data_dir)).text
    assert "The cluster is serving" in text
    assert f"process {found['launcher_pid']}" in text


@pytest.mark.parametrize("role", ["meta", "router"])
def test_a_cluster_that_lacks_a_part_does_not_serve(world: ClusterWorld, run: Run, role: str) -> None:
    path = world.data_dir / "run" / "processes.json"
    whole = path.read_text()
    file = json.loads(whole)
    path.write_text(json.dumps({**file, "processes": [each for each in file["processes"] if each["role"] != role]}))
    try:
        done = run("cluster", "status", "--data-dir", str(world.data_dir))
        assert done.code == 3 and done.text.startswith("The cluster is degraded: hash, 16 shards.")
    finally:
        path.write_text(whole)


def test_logs_of_one_process_and_of_a_process_that_is_not(world: ClusterWorld, run: Run) -> None:
    logs = ("cluster", "logs", "--data-dir", str(world.data_dir), "--lines", "1000")
    assert "node_registered" in run(*logs, "node-1").text
    fields = [json.loads(line) for line in run(*logs, "node-1", "--json").lines]
    assert any(each.get("process") == "node-1" and "node_registered" in each["text"] for each in fields)
    wrong = run("cluster", "logs", "node-7", "--data-dir", str(world.data_dir))
    assert wrong.code == 2
    assert "Valid: meta, node-1" in wrong.err


def test_a_second_up_names_the_launcher_that_is_there(world: ClusterWorld) -> None:
    done = command("cluster", "up", "--data-dir", world.data_dir)
    assert done.returncode == 3
    assert f"its launcher is process {launcher_pid(ClusterPaths(world.data_dir))}" in done.stderr
    assert serving(world)


@pytest.mark.parametrize("name", ["node-1", *long_only("meta", "router-1")])
def test_a_killed_process_is_started_again(world: ClusterWorld, name: str) -> None:
    before = world.pid(name)
    world.kill(name)
    until(lambda: world.pid(name) != before and serving(world), timeout_s=HANGS_S)
    assert f"Restarting {name}: it was killed by signal 9." in world.output
    (told,) = [p for p in cluster_status(ClusterPaths(world.data_dir), memory=False)["processes"] if p["name"] == name]
    assert told["restarts"] >= 1


@pytest.mark.long
def test_a_paused_process_is_told_as_not_answering(world: ClusterWorld, run: Run) -> None:
    world.kill("node-2", number=signal.SIGSTOP)
    try:
        done = run("cluster", "status", "--data-dir", str(world.data_dir), "--json")
        states = {p["name"]: p["state"] for p in json.loads(done.text)["processes"]}
        assert done.code == 3
        assert states == {**dict.fromkeys(states, "serving"), "node-2": "not answering"}
    finally:
        world.kill("node-2", number=signal.SIGCONT)


@pytest.mark.long
def test_a_crash_loop_is_reported_with_its_reason_and_ends_when_the_reason_goes(world: ClusterWorld, run: Run) -> None:
    path = parse_address(world.address_of("meta"))[0]
    world.kill("launcher", number=signal.SIGSTOP)
    world.kill("meta")
    os.replace(path, f"{path}.old")
    os.mkdir(path)
    world.kill("launcher", number=signal.SIGCONT)
    try:
        until(lambda: "meta keeps crashing" in world.output, timeout_s=HANGS_S)
        assert f"Cannot listen on unix:{path}: Address already in use" in world.output
        until(lambda: world.records()["meta"]["state"] == "crash loop")
        assert run("cluster", "status", "--data-dir", str(world.data_dir)).code == 3
        with world.client() as db:
            db.put("k", "the cluster goes on without its metadata process")
    finally:
        os.rmdir(path)
    until(lambda: serving(world), timeout_s=HANGS_S)


def test_a_new_launcher_takes_over_what_the_killed_one_left(world: ClusterWorld) -> None:
    before = {name: world.pid(name) for name in world.records()}
    world.kill("launcher")
    world.kill("node-2")

    def status() -> str:
        return command("cluster", "status", "--data-dir", world.data_dir).stdout

    until(lambda: re.search(r"node-2 +\S+ +not answering", status()), timeout_s=HANGS_S, what="the node is missed")
    told = status()
    assert "not running; crashed processes are not restarted until you run `shardkv cluster restart launcher`" in told
    process, node = [line.split() for line in told.splitlines() if line.strip().startswith("node-2 ")]
    assert process[1] == "ended"
    assert "not answering" in " ".join(node)
    with hangups_ignored():
        restarted(world)
    world.kill("launcher", number=signal.SIGHUP)
    after = {name: world.pid(name) for name in world.records()}
    assert {name for name in after if after[name] != before[name]} == {"node-2"}
    assert "Already running: meta, node-1, router-1." in world.output
    world.kill("node-2")
    until(lambda: world.pid("node-2") != after["node-2"] and serving(world), what="the launcher goes on")


@pytest.mark.long
def test_processes_are_found_without_any_record_and_stopped_without_a_launcher(world: ClusterWorld) -> None:
    before = {name: world.pid(name) for name in world.records()}
    world.kill("launcher")
    (world.data_dir / "run" / "processes.json").write_text("damaged")
    restarted(world)
    assert {name: world.pid(name) for name in world.records()} == before
    world.kill("launcher")
    done = command("cluster", "down", "--data-dir", world.data_dir)
    assert done.stdout.startswith("Stopped meta, node-1, node-2, router-1.")
    told = command("cluster", "status", "--data-dir", world.data_dir, "--json").stdout
    assert {p["state"] for p in json.loads(told)["processes"]} == {"stopped"}
    assert not any(birth_of(pid) for pid in before.values())
    restarted(world)


@pytest.mark.long
def test_a_router_that_was_killed_is_not_missed_by_a_start_with_fewer_routers(tmp_path: Path) -> None:
    with cluster_world(tmp_path, "--nodes", "1", "--routers", "2") as world:
        world.kill("launcher", *world.records())
        done = command("cluster", "up", "--routers", "1", "--detach", "--data-dir", world.data_dir, "--json")
        try:
            assert done.returncode == 0, done.stderr
            status = command("cluster", "status", "--data-dir", world.data_dir)
            assert status.returncode == 0, status.stdout
            assert "router-2" not in status.stdout
        finally:
            assert command("cluster", "down", "--data-dir", world.data_dir).returncode == 0


@pytest.mark.long
def test_a_start_without_one_node_serves_the_rest_and_the_node_as_soon_as_it_can(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text(CONFIG)
    data = tmp_path / "data"
    options = ("--detach", "--data-dir", data, "--config", tmp_path / "config.toml")
    assert command("cluster", "up", "--nodes", "2", "--port", free_port(), *options).returncode == 0
    assert command("cluster", "down", "--data-dir", data).returncode == 0
    (data / "node-1" / "node.json").rename(tmp_path / "kept")
    done = command("cluster", "up", *options)
    try:
        assert done.returncode == 3
        assert "Some processes do not serve yet." in done.stdout
        assert "node-1: It exited with code 4. Last log line: " in done.stdout
        status = json.loads(command("cluster", "status", "--data-dir", data, "--json").stdout)
        assert {p["name"]: p["state"] for p in status["processes"]} == {
            "meta": "serving",
            "node-1": "failed",
            "node-2": "serving",
            "router-1": "serving",
        }

        def serves_after_repair():  # a start that is in progress overwrites the file
            if not (serves := cluster_status(ClusterPaths(data))["state"] == "serving"):
                os.replace(shutil.copy(tmp_path / "kept", tmp_path / "copy"), data / "node-1" / "node.json")
            return serves

        until(serves_after_repair, timeout_s=HANGS_S)
    finally:
        assert command("cluster", "down", "--data-dir", data).returncode == 0


@pytest.mark.long
def test_a_configuration_from_standard_input_reaches_every_process(tmp_path: Path) -> None:
    data = tmp_path / "data"
    text = CONFIG + f"[limits]\nkey_bytes_max = '1K'\n[cluster]\nnodes = 1\nport = {free_port()}\ndata_dir = '{data}'\n"
    up = shardkv("cluster", "up", "--detach", "--config", "-")
    done = subprocess.run(up, input=text, capture_output=True, text=True, timeout=HANGS_S, check=False)
    try:
        assert done.returncode == 0, done.stderr
        refused = command("put", "k" * 1025, "v", "--data-dir", data)
        assert (refused.returncode, "the limit is 1024 bytes" in refused.stderr) == (2, True), refused.stderr
    finally:
        assert command("cluster", "down", "--data-dir", data).returncode == 0


@pytest.mark.long
def test_what_cannot_run_ends_the_start_with_its_own_sentence(tmp_path: Path) -> None:
    port = str(free_port())
    data = tmp_path / "data"
    options = ("--data-dir", data, "--port", port, "--nodes", "1")
    assert command("cluster", "up", "--detach", *options).returncode == 0
    assert command("cluster", "down", "--data-dir", data).returncode == 0
    (data / "node-1").rename(tmp_path / "kept")
    (data / "node-1").mkdir()
    for detach in ([], ["--detach"]):
        done = command("cluster", "up", *options, *detach)
        assert done.returncode == 3
        assert "on the data directory that it last used. An empty one cannot replace it." in done.stderr
    (data / "node-1").rename(tmp_path / "emptied")
    (tmp_path / "kept").rename(data / "node-1")
    assert command("cluster", "up", "--detach", *options).returncode == 0
    assert command("cluster", "down", "--data-dir", data).returncode == 0
    status = command("cluster", "status", "--data-dir", data, "--json")
    assert status.returncode == 3
    assert json.loads(status.stdout)["state"] == "stopped"
    assert "was not running" in command("cluster", "down", "--data-dir", data).stdout


@pytest.mark.long
def test_a_second_ctrl_c_kills_what_will_not_stop(tmp_path: Path) -> None:
    with cluster_world(tmp_path, "--nodes", "1", config=CONFIG.replace("5000", "60000")) as world:
        until(lambda: "Try this" in world.output, timeout_s=HANGS_S)
        pids = [world.pid(name) for name in world.records()]
        world.kill("node-1", number=signal.SIGSTOP)
        world.kill("launcher", number=signal.SIGINT)
        until(lambda: "Stopping" in world.output, timeout_s=HANGS_S)
        assert world.stop() == 0
        assert "node-1 did not stop in time and was killed." in world.output
        assert not any(birth_of(pid) for pid in pids)


@pytest.mark.long
def test_a_stopped_cluster_accuses_nobody_and_the_files_of_a_dead_machine_hold_no_one_up(tmp_path: Path) -> None:
    """Stale pids that now belong to others are left alone."""
    with cluster_world(tmp_path, "--nodes", "1", config=CONFIG) as world:
        until(lambda: "Try this" in world.output, timeout_s=HANGS_S)
        world.kill("node-1")
        until(lambda: "Restarting node-1" in world.output and serving(world), timeout_s=HANGS_S)
        assert world.stop() == 0
        assert f"Stopped. The data stays in {world.data_dir}." in world.output
        told = command("cluster", "status", "--data-dir", world.data_dir).stdout
        assert "The cluster is stopped" in told
        assert "signal" not in told

        path = world.data_dir / "run" / "processes.json"
        records = json.loads(path.read_text())
        for record in records["processes"]:
            record["pid"], record["birth"] = os.getpid(), "another-boot/1"
        path.write_text(json.dumps(records))
        world.start()
        with world.client() as db:
            db.put("a", "b")


def test_a_taken_port_is_named_before_anything_is_started(tmp_path: Path) -> None:
    with socket.socket() as stranger:
        stranger.bind(("127.0.0.1", 0))
        stranger.listen()
        port = stranger.getsockname()[1]
        done = command("cluster", "up", "--data-dir", tmp_path / "data", "--port", str(port))
    assert done.returncode == 3
    assert done.stderr == (
        f"Error: Port {port} on 127.0.0.1 is taken by another program. "
        "Stop that program, or choose another port with --port.\n"
    )
    assert not (tmp_path / "data" / "meta").exists()


def test_a_port_taken_by_another_cluster_names_that_cluster(world: ClusterWorld, tmp_path: Path) -> None:
    port = world.address.rpartition(":")[2]
    done = command("cluster", "up", "--data-dir", tmp_path / "data", "--port", port)
    assert done.returncode == 3
    assert f"the one in {world.data_dir}." in done.stderr
    assert f"`shardkv cluster down --data-dir {world.data_dir}` stops it" in done.stderr


def test_two_clusters_side_by_side_keep_their_data_apart_wherever_they_are(world: ClusterWorld, tmp_path: Path) -> None:
    directory = tmp_path / "not UTF-8: \udce9"
    for _ in range(30):
        directory /= "deep in a folder of a build"
    directory.mkdir(parents=True)
    with cluster_world(directory, "--nodes", "1", "--partition", "range", "--split-at", "m") as other:
        with world.client() as db, other.client() as other_db:
            db.put("who", "first")
            other_db.put("who", "second")
            assert (db.get("who"), other_db.get("who")) == (b"first", b"second")
        assert other.stop() == 0
    assert serving(world)


@pytest.mark.parametrize(
    ("options", "code", "said"),
    [
        (["--bind", "0.0.0.0"], 2, "TLS and users are not both required"),
        (["--nodes", "0", "--port", "70000"], 2, "2 problems in the options"),
        (["--config", "/nowhere.toml"], 2, "Cannot read the file"),
        (["--split-at", "m"], 2, "partition is 'hash'"),
        (["--data-dir", "/proc/nowhere"], 3, "/proc/nowhere cannot be used as a data directory"),
        (["--data-dir", "/proc/nowhere", "--detach"], 3, "/proc/nowhere cannot be used as a data directory"),
    ],
)
def test_bad_options_are_one_clear_answer(tmp_path: Path, run: Run, options: list[str], code: int, said: str) -> None:
    done = run("cluster", "up", "--data-dir", str(tmp_path), *options)
    assert done.code == code
    assert said in done.err
    assert "Traceback" not in done.err


@pytest.mark.long
def test_a_cluster_without_the_default_keyspace_starts_and_restarts(tmp_path, run):
    where = ("--data-dir", str(tmp_path / "data"))
    with cluster_world(tmp_path, "--nodes", "1") as world:
        with Admin(world.address) as admin:
            admin.drop_keyspace("default")
        world.stop()
        try:
            started = run("cluster", "up", "--detach", *where)
            assert started.code == 0 and "do not serve" not in started.text
            assert run("cluster", "restart", "--rolling", *where).code == 0
            assert run("keyspace", "create", "new", *where).code == 0
        finally:
            run("cluster", "down", *where)
