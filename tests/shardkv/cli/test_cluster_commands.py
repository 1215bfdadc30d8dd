"""The commands that change a cluster, on a real one: what they print, as text and as JSON, and their exit codes."""

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import click
import pytest
from click.shell_completion import ShellComplete

from shardkv import Admin
from shardkv.cli.main import cli
from tests.shardkv.conftest import Done, Run
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.waiting import until

ROWS = 200


@pytest.fixture(scope="module", params=["hash", pytest.param("range", marks=pytest.mark.long)])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    shape = ("--shards", "4") if request.param == "hash" else ("--split-at", "3", "--split-at", "5", "--split-at", "7")
    options = ("--nodes", "2", "--partition", request.param, *shape)
    with cluster_world(tmp_path_factory.mktemp("commands"), *options) as started:
        with started.client(timeout=30) as db, Admin(started.address) as admin:
            db.put_many({f"{number:03d}": "x" * 1000 for number in range(ROWS)})
            admin.change_settings(auto_split=False, auto_merge=False, auto_balance=False)
        yield started


class Commands:
    """Runs `shardkv` commands against a cluster, in this process: starting one costs more than what it does."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def __call__(self, *arguments: str, code: int = 0) -> Done:
        """Run a command that must end with this exit code."""
        done = self._run(*arguments)
        assert done.code == code, f"{arguments}: {done.code}\n{done.text}\n{done.err}"
        return done

    def json(self, *arguments: str, code: int = 0) -> Any:
        """What a command prints with --json."""
        return json.loads(self(*arguments, "--json", code=code).text)


@pytest.fixture
def commands(world: ClusterWorld, run: Run, monkeypatch: pytest.MonkeyPatch) -> Commands:
    monkeypatch.setenv("SHARDKV_ROUTER", world.address)
    return Commands(run)


def everything_is_there(world: ClusterWorld) -> None:
    with world.client(timeout=30) as db:
        assert [key for key, _ in db.scan()] == [b"%03d" % number for number in range(ROWS)]


def test_a_node_is_added_and_removed(world: ClusterWorld, commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    wait_joined = Admin.wait_joined

    def join_slowly(admin: Admin, name: str, *, timeout: float) -> Any:
        click.get_current_context().meta["shardkv.slow"].join()
        return wait_joined(admin, name, timeout=timeout)

    monkeypatch.setattr("shardkv.cli.progress.SILENT_S", 0.05)
    monkeypatch.setattr(Admin, "wait_joined", join_slowly)
    done = commands("cluster", "add-node")
    assert "Waiting for node-3 to join ..." in done.err
    out = done.text
    assert "Plan: " in out
    assert "node-3 has joined" in out
    assert "Added node-3" in out
    found = commands.json("shard", "list")["shards"]
    assert sum(shard["node"] == "node-3" for shard in found) >= 1
    everything_is_there(world)
    out = commands("cluster", "remove-node", "node-3").text
    assert "moved" in out
    assert "node-3 is empty and was stopped" in out
    assert "There is no node node-9. Valid: node-1" in commands("cluster", "remove-node", "node-9", code=2).err
    everything_is_there(world)
    until(lambda: "node-3" not in world.records())


def test_a_plan_is_shown_and_a_balanced_cluster_left_alone(commands: Commands) -> None:
    # Requests of the last seconds count as load, so the first plans may have moves.
    until(lambda: "nothing to move" in commands("cluster", "rebalance").text, timeout_s=60)
    before = commands.json("job", "list")["jobs"]
    planned = commands.json("cluster", "rebalance", "--dry-run")
    assert planned["job"] is None
    assert set(planned["plan"]["before"]) == {"node-1", "node-2"}
    assert commands.json("job", "list")["jobs"] == before


@pytest.mark.parametrize("partition", ["hash", pytest.param("range", marks=pytest.mark.long)])
def test_a_shard_is_moved_split_and_merged(
    world: ClusterWorld, commands: Commands, partition: Literal["hash", "range"]
) -> None:
    keyspace = world.new_keyspace(partition, shards=2)
    rows = {b"%03d" % number: b"x" * 1000 for number in range(ROWS)}
    with world.client(keyspace=keyspace, timeout=30) as db:
        db.put_many(rows)
    shard = commands.json("shard", "list", "--keyspace", keyspace)["shards"][0]
    other = "node-1" if shard["node"] == "node-2" else "node-2"
    moved = commands.json("shard", "move", str(shard["id"]), other, "--rate", "100")
    assert moved["job"]["state"] == "done"
    assert moved["job"]["rate_bytes_s"] == 100_000_000
    assert moved["plan"]["moves"] == [
        {"shard": shard["id"], "source": shard["node"], "target": other, "bytes": moved["plan"]["bytes"]}
    ]
    at = "1" if partition == "range" else "1000000000000000"
    made = commands.json("shard", "split", str(shard["id"]), "--at", at)["job"]["done"]
    found = commands.json("shard", "list", "--keyspace", keyspace)["shards"]
    assert [each["start"] for each in found[:2]] == [shard["start"], at]
    assert [each["id"] for each in found[:2]] == made
    assert "(merge) finished" in commands("shard", "merge", *map(str, made)).text
    assert "no shard" in commands("shard", "split", str(made[0]), code=2).err
    with world.client(keyspace=keyspace, timeout=30) as db:
        assert dict(db.scan()) == rows
    commands("keyspace", "drop", keyspace, "--yes")


def test_keyspaces_are_made_listed_used_and_dropped_only_when_meant(world: ClusterWorld, commands: Commands) -> None:
    partition = ("--partition", "range", "--split-at", "m")
    assert "Keyspace people is ready: range, 2 shards." in commands("keyspace", "create", "people", *partition).text
    assert "--partition range" in commands("keyspace", "create", "wide", "--shards", "128").err
    commands("keyspace", "drop", "wide", "--yes")
    commands("--keyspace", "people", "put", "ada", "1815")
    commands("put", "ada", "other")
    assert commands("get", "ada", "--keyspace", "people").text.strip() == "1815"
    commands("delete", "ada")
    assert [each["name"] for each in commands.json("keyspace", "list")["keyspaces"]] == ["default", "people"]
    assert "--yes" in commands("keyspace", "drop", "people", code=2).err
    assert commands.json("keyspace", "drop", "people", "--yes") == {"name": "people", "dropped": True}
    assert "no keyspace 'people'" in commands("get", "ada", "--keyspace", "people", code=2).err


def test_verify_says_that_it_cannot_compare_single_copies(commands: Commands) -> None:
    assert "Nothing was compared" in commands("cluster", "verify").text


def test_jobs_are_steered_and_end_with_their_exit_code(world: ClusterWorld, commands: Commands) -> None:
    out = commands("cluster", "add-node", "--host", "10.1.2.3", "--no-wait")
    name = out.text.partition("Added ")[2].partition(";")[0]
    assert f"--name {name} --meta " in out.err
    assert " --host 10.1.2.3" in out.err
    assert "cannot reach: see docs/" in out.err
    job = str(commands.json("job", "list")["jobs"][-1]["id"])
    until(lambda: "has not joined yet" in commands("job", "show", job).text)
    assert commands.json("job", "pause", job)["state"] == "paused"
    status = commands("cluster", "status", "--router", world.address)
    assert f"resume it, run `shardkv job resume {job}`" in status.text
    assert "10.1.2.3" in status.text
    assert "is planned" in commands("job", "resume", job).text
    commands("job", "cancel", job)
    commands("job", "watch", job, code=1)
    assert "is cancelled" in commands("job", "pause", job, code=2).err
    assert "There is no job 99999" in commands("job", "show", "99999", code=2).err
    commands("cluster", "remove-node", name)


def test_status_of_the_data_directory_tells_nodes_and_what_they_carry(world: ClusterWorld, commands: Commands) -> None:
    found = commands.json("cluster", "status", "--data-dir", str(world.data_dir))
    nodes = {node["name"]: node for node in found["cluster"]["nodes"]}
    assert nodes["node-1"]["shards"] + nodes["node-2"]["shards"] == 4
    assert nodes["node-1"]["bytes"] > 0
    assert nodes["node-1"]["host"]
    text = commands("cluster", "status", "--data-dir", str(world.data_dir)).text
    assert "What to do next" not in text


def test_status_is_shown_again_until_it_is_interrupted(commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = iter([None, KeyboardInterrupt()])

    def pause(seconds: float) -> None:
        interrupted = next(pauses)
        if interrupted is not None:
            raise interrupted

    monkeypatch.setattr("shardkv.cli.admin.cluster.pause", pause)
    shown = commands("cluster", "status", "--watch", "--json").lines
    assert [json.loads(line)["cluster"]["nodes"][0]["name"] for line in shown] == ["node-1", "node-1"]


def test_tab_offers_what_the_cluster_has(world: ClusterWorld, commands: Commands) -> None:
    def offered(line: str) -> list[str]:
        *words, typed = line.split(" ")
        return [each.value for each in ShellComplete(cli, {}, "shardkv", "").get_completions(words, typed)]

    assert offered("cluster remove-node node-") == ["node-1", "node-2"]
    assert offered("get --keyspace def") == offered("--keyspace def") == ["default"]
    assert offered("get 00") == [f"{number:03d}" for number in range(10)]
    assert offered(f"job show {commands.json('job', 'list')['jobs'][0]['id']}")
    assert offered("get --router 127.0.0.1:1 00") == []
    for shell in ("bash", "zsh", "fish"):
        assert "_SHARDKV_COMPLETE" in commands("completion", shell).text


def test_settings_are_shown_and_changed(world: ClusterWorld, commands: Commands) -> None:
    assert "auto_split = false" in commands("cluster", "settings").text
    assert commands.json("cluster", "settings", "changes_per_node=3")["changes_per_node"] == 3
    assert commands.json("cluster", "settings", "rate_bytes_s=1M")["rate_bytes_s"] == 1 << 20
    commands("cluster", "settings", "rate_bytes_s=0")
    assert "Expected NAME=VALUE" in commands("cluster", "settings", "changes_per_node", code=2).err
    assert "Unknown setting 'speed'" in commands("cluster", "settings", "speed=1", code=2).err


def test_a_compaction_prints_the_space_that_came_back(world: ClusterWorld, commands: Commands) -> None:
    with world.client(timeout=30) as db:
        for _ in range(5):
            db.put_many({f"{number:03d}": os.urandom(1000) for number in range(ROWS)})
    text = commands("cluster", "compact").text
    assert re.search(r"node-1( +\d\S* [kM]B){3}", text)
    assert re.search(r"Freed \d.* [kM]B\.", text)
    (node,) = commands.json("cluster", "compact", "node-2", "--rewrite-filters")["nodes"]
    assert (node["node"], node["state"]) == ("node-2", "done")
    everything_is_there(world)


@pytest.mark.long
def test_a_rolling_restart(world: ClusterWorld, commands: Commands) -> None:
    done = commands.json("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))["restarted"]
    assert [each["name"] for each in done] == ["node-1", "node-2", "router-1", "meta"]
    assert "Pass --rolling" in commands("cluster", "restart", code=2).err
    everything_is_there(world)


@pytest.mark.long
@pytest.mark.parametrize("name", ["node-2", "meta"])
def test_a_hung_process_is_restarted_as_the_status_advises(world: ClusterWorld, commands: Commands, name) -> None:
    where = ("--data-dir", str(world.data_dir))
    before = {each["name"]: each["pid"] for each in commands.json("cluster", "status", *where)["processes"]}
    os.kill(before[name], signal.SIGSTOP)
    until(lambda: f"`shardkv cluster restart {name}`" in commands("cluster", "status", *where, code=3).text)
    (done,) = commands.json("cluster", "restart", name, *where)["restarted"]
    assert done["name"] == name and done["pid"] != before[name]
    everything_is_there(world)
    after = {each["name"]: each["pid"] for each in commands.json("cluster", "status", *where)["processes"]}
    assert after == before | {name: done["pid"]}
    assert "Valid: " in commands("cluster", "restart", "node-9", *where, code=2).err


def test_the_data_directory_names_the_router(
    world: ClusterWorld, commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SHARDKV_ROUTER")
    assert "jobs" in commands.json("job", "list", "--data-dir", str(world.data_dir))


def test_without_a_cluster_the_commands_say_so(run: Run) -> None:
    for command in (("job", "list"), ("cluster", "rebalance"), ("keyspace", "list")):
        done = run(*command, "--router", "127.0.0.1:1", "--timeout", "0.2")
        assert done.code == 3
        assert "connection refused" in done.err


def test_a_node_of_another_host_joins_with_the_command_that_is_printed(
    world: ClusterWorld, commands: Commands, tmp_path: Path
) -> None:
    asking = subprocess.Popen(
        shardkv("cluster", "add-node", "--host", "127.0.0.1", "--json", "--router", world.address),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert asking.stderr is not None
    assert asking.stderr.readline().startswith("Run this on 127.0.0.1")
    printed = shlex.split(asking.stderr.readline())
    printed[printed.index("--data-dir") + 1] = str(tmp_path / "far")
    node = subprocess.Popen([*shardkv(), *printed[1:]], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        out, _ = asking.communicate(timeout=60)
        assert asking.returncode == 0
        found = json.loads(out)
        name = found["added"][0]["node"]
        assert [job["state"] for job in found["jobs"]] == ["done"]
        assert name not in world.records()
        assert "All its nodes are on one machine" in commands("cluster", "wait", "--safe", code=2).err
        removed = commands("cluster", "remove-node", name).text
        assert "is empty. Stop it on" in removed
        everything_is_there(world)
    finally:
        node.terminate()
        node.wait(20)
