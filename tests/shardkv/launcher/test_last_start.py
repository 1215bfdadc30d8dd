"""A start continues with the options of the last one, except those that weaken security or durability."""

import io
import os
import random
import signal

import pytest
from msgspec.structs import replace

from shardkv.errors import ConfigError
from shardkv.launcher import last_start as module
from shardkv.launcher.last_start import next_start
from shardkv.launcher.plan import make_plan, process_specs
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.secure import with_last_security
from shardkv.launcher.state import (
    FLAGS,
    ClusterFile,
    ClusterPaths,
    ProcessesFile,
    StartOptions,
    read_state,
    write_state,
)
from shardkv.launcher.supervisor import Supervisor
from shardkv.servers.config import load_config
from tests.cases import seeds
from tests.worlds.cluster import cluster_world
from tests.worlds.commands import forked_command
from tests.worlds.waiting import until

OPTIONS = {"cluster.routers": 2, "cluster.port": 7555, "engine.durability": "os", "engine.memtable_bytes_max": "1M"}


@pytest.fixture(params=["stored", "of 0.10.0", "of 0.9.0", "of 0.9.0, stopped by 0.10.0"])
def plan(request, tmp_path):
    """The plan of a start whose files are there."""
    layout, file = ClusterPaths(tmp_path), tmp_path / "mine.toml"
    layout.create_directories()
    file.write_text("[router]\nredis = false\n")
    plan = make_plan(load_config(file, OPTIONS), layout, None, str(file), sockets=tmp_path)
    write_state(layout.cluster_file, plan.file)
    Supervisor(plan, report=print).save()
    stored = read_state(layout.processes_file, ProcessesFile)
    starts = {"stored": stored.start, "of 0.10.0": replace(stored.start, passed=None), "of 0.9.0": StartOptions()}
    write_state(layout.processes_file, replace(stored, start=starts.get(request.param)))  # else null
    return plan


def start_again(plan, config_file=None, options=()):
    return next_start(config_file, {"cluster.data_dir": str(plan.layout.directory), **dict(options)})


@pytest.mark.parametrize("options", [{}, {"cluster.port": 0}, {"cluster.routers": 2, "cluster.nodes": 3}])
def test_a_start_that_contradicts_nothing_adopts_the_processes_as_they_are(plan, monkeypatch, options):
    monkeypatch.setattr(module, "find_running", lambda layout: ["node-1"])
    for file in None, plan.config_file:
        config, config_file, warnings, _ = start_again(plan, file, options)
        again = make_plan(config, plan.layout, plan.file, config_file, sockets=plan.layout.directory)
        assert process_specs(again) == process_specs(plan) and not warnings
    os.unlink(plan.config_file)
    with pytest.raises(ConfigError) as raised:
        start_again(plan)
    assert "cluster down" in str(raised.value)


@pytest.mark.parametrize("is_running", [False, True])
def test_any_other_start_adds_the_options_of_the_last_one(plan, monkeypatch, is_running):
    monkeypatch.setattr(module, "find_running", lambda layout: ["node-1"] * is_running)
    config, config_file, [warning], remembered = start_again(plan, options={"cluster.routers": 3})
    assert (config.cluster.routers, config.router.redis, config_file) == (3, False, plan.config_file)
    assert (config.engine.memtable_bytes_max, config.engine.durability) == (1 << 20, "always")
    assert "had --durability=os, and" in warning and remembered[0] == f"--config={plan.config_file}"
    assert start_again(plan, plan.config_file, OPTIONS).warnings == []


def test_a_remembered_file_is_read_again_and_must_be_there(plan):
    os.unlink(plan.config_file)
    if read_state(plan.layout.processes_file, ProcessesFile).start.passed is None:  # an earlier release's
        assert "that file is gone" in start_again(plan).warnings[0]
        return
    with pytest.raises(ConfigError, match="Cannot read") as raised:
        start_again(plan)
    assert "--forget config" in raised.value.hint


def start_and_stop(directory, config_file=None, options=(), forget=()):
    """Do what `cluster up` and `cluster down` do with the files, and return the configuration of the processes."""
    layout = ClusterPaths(directory)
    layout.create_directories()
    config, config_file, *_ = next_start(config_file, {"cluster.data_dir": str(directory), **dict(options)}, forget)
    known = read_state(layout.cluster_file, ClusterFile)
    plan = make_plan(with_last_security(config), layout, known, config_file, sockets=directory)
    write_state(layout.cluster_file, plan.file)
    Supervisor(plan, report=print).save()
    return plan.config


def test_edits_of_a_remembered_file_apply_and_a_named_file_beats_remembered_options(tmp_path, monkeypatch):
    file = tmp_path / "mine.toml"
    file.write_text("[cluster]\nrouters = 2\nweb = true\n")
    start_and_stop(tmp_path, file)
    file.write_text("[cluster]\nrouters = 4\n")
    cluster = start_and_stop(tmp_path).cluster
    assert (cluster.routers, cluster.web) == (4, False)
    start_and_stop(tmp_path, options={"cluster.routers": 3, "router.lua": False})
    assert start_and_stop(tmp_path).cluster.routers == 3
    assert start_and_stop(tmp_path, file).cluster.routers == 4
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[cluster]\nrouters = 5\n")))
    config = start_and_stop(tmp_path, "-")
    assert (config.cluster.routers, config.router.lua) == (5, False)


@pytest.mark.parametrize("text", ["[cluster]\ninsecure = true", "[engine]\ndurability = 'os'", "[router]\nlua = true"])
def test_a_file_that_weakens_the_cluster_must_be_named_at_each_start(tmp_path, text):
    (file := tmp_path / "mine.toml").write_text(text)
    start_and_stop(tmp_path, file)
    with pytest.raises(ConfigError, match="each start must ask"):
        start_and_stop(tmp_path)
    start_and_stop(tmp_path, file)
    config = start_and_stop(tmp_path, forget=["--config"])
    assert (config.cluster.insecure, config.engine.durability) == (False, "always")


def test_a_remembered_file_does_not_undo_the_options_that_overrode_it(tmp_path):
    (file := tmp_path / "mine.toml").write_text("[cluster]\nsecure = false\nport = 7555\nnodes = 2\nreplicas = 1\n")
    options = {"cluster.secure": True, "cluster.port": 7556, "cluster.nodes": 3, "cluster.replicas": 3}
    start_and_stop(tmp_path, file, options)
    for _ in range(2):
        start_and_stop(tmp_path)
        known = read_state(ClusterPaths(tmp_path).cluster_file, ClusterFile)
        assert (known.secure, known.port, known.nodes, known.replicas) == (True, 7556, 3, 3)


def test_only_a_named_file_turns_security_off(tmp_path):
    (file := tmp_path / "mine.toml").write_text("[cluster]\nsecure = true\n")
    start_and_stop(tmp_path, file, {"cluster.secure": False})
    assert start_and_stop(tmp_path).cluster.secure
    file.write_text("[cluster]\nsecure = false\n")
    with pytest.raises(ConfigError, match="secure weakens"):
        start_and_stop(tmp_path)
    assert not start_and_stop(tmp_path, file).cluster.secure
    assert not start_and_stop(tmp_path).cluster.secure


@pytest.mark.parametrize("options", [{}, {"router.lua": False}])
def test_scripts_that_the_file_turns_off_change_no_command(tmp_path, options):
    """The sample file of 0.10.0 does that, and a new launcher must adopt its routers."""
    (file := tmp_path / "mine.toml").write_text("[router]\nlua = false\n")
    config = load_config(file, options)
    plan = make_plan(config, ClusterPaths(tmp_path), None, str(file), sockets=tmp_path)
    assert ("--no-lua" in process_specs(plan)[-1].command) == bool(options)


def test_the_port_of_the_status_page_is_forgotten_with_it(tmp_path):
    start_and_stop(tmp_path, options={"cluster.web": True, "cluster.web_port": 7555})
    assert start_and_stop(tmp_path, forget=["--web"]).cluster.web_port == 7480


CHOICES = {
    "cluster.bind": ["127.0.0.2", "0.0.0.0"],
    "cluster.routers": [1, 2],
    "cluster.secure": [True, False],
    "cluster.insecure": [True],
    "cluster.web": [True, False],
    "engine.memtable_bytes_max": [1 << 20],
    "engine.durability": ["os", "always"],
    "router.lua": [True, False],
}


@pytest.mark.parametrize("seed", seeds(2))
def test_starts_in_random_order_agree_with_a_model(tmp_path, seed):
    rng, model = random.Random(seed), {}
    for _ in range(60):
        options = {key: rng.choice(values) for key, values in CHOICES.items() if rng.random() < 0.2}
        forgotten = rng.choice([None, "cluster.bind", "cluster.routers", "cluster.web", "router.lua"])
        for key in (forgotten, "cluster.insecure", "engine.durability"):
            model.pop(key, None)
        if not (model | options).get("cluster.secure") and model.get("cluster.bind") == "0.0.0.0":
            del model["cluster.bind"]
        if model.get("router.lua"):
            del model["router.lua"]
        model |= options
        config, expected = start_and_stop(tmp_path, None, options, [FLAGS.get(forgotten)]), load_config(None, model)
        assert [module._value(config, key) for key in CHOICES] == [module._value(expected, key) for key in CHOICES]


def test_the_options_are_the_same_whether_stored_or_read_from_commands(plan):
    start = read_state(plan.layout.processes_file, ProcessesFile).start
    assert start.options == OPTIONS | {"cluster.bind": "127.0.0.1", "engine.memtable_bytes_max": 1 << 20}


@pytest.mark.long
def test_a_plain_start_after_a_lost_launcher_restarts_nothing(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", "--routers", "2", config="[node]\n") as world:
        layout, before = ClusterPaths(world.data_dir), world.records()
        os.kill(launcher_pid(layout), signal.SIGKILL)
        until(lambda: launcher_pid(layout) is None)
        code, output = forked_command("cluster", "up", "--detach", "--data-dir", str(world.data_dir))
        assert code == 0 and "Warning" not in output and world.records() == before


@pytest.mark.long
def test_options_outlive_a_new_launcher_and_a_stop_and_can_be_turned_off(tmp_path):
    data, file = ["--data-dir", str(tmp_path / "data")], tmp_path / "mine.toml"
    file.write_text("[cluster]\nweb = true\nweb_port = 0\nrouters = 2\n")

    def processes(*options, then=()):
        try:
            code, output = forked_command("cluster", "up", "--detach", "--nodes=1", "--port=0", *data, *options)
            assert code == 0, output
            assert not then or forked_command(*then, *data)[0] == 0
            records = read_state(ClusterPaths(tmp_path / "data").processes_file, ProcessesFile).processes
            return sorted(record.name for record in records if record.role in ("router", "web"))
        finally:
            forked_command("cluster", "down", *data)

    replace_launcher = ("cluster", "restart", "launcher")
    assert processes("--config", str(file), "--no-web", then=replace_launcher) == ["router-1", "router-2"]
    file.write_text("[cluster]\nweb = true\nweb_port = 0\n")
    assert processes() == ["router-1"]
    assert processes("--forget", "web") == ["router-1", "web"]
    assert processes("--forget", "config") == ["router-1"]
