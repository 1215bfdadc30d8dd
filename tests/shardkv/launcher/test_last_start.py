"""A start continues with the options of running processes, and otherwise says what it turns off."""

import os
import signal

import pytest
from msgspec.structs import replace

from shardkv.errors import ConfigError
from shardkv.launcher import last_start as module
from shardkv.launcher.last_start import last_start, next_start
from shardkv.launcher.plan import make_plan, process_specs
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.state import ClusterPaths, ProcessesFile, read_state, write_state
from shardkv.launcher.supervisor import Supervisor
from shardkv.server.config import load_config
from tests.worlds.cluster import cluster_world
from tests.worlds.commands import forked_command
from tests.worlds.waiting import until

OPTIONS = {"cluster.routers": 2, "cluster.port": 7555, "engine.durability": "os", "engine.memtable_bytes_max": "1M"}


@pytest.fixture(params=["stored", "of 0.9.0"])
def plan(request, tmp_path):
    """The plan of a start whose files are there."""
    layout, file = ClusterPaths(tmp_path), tmp_path / "mine.toml"
    layout.create_directories()
    file.write_text("[router]\nredis = false\n")
    plan = make_plan(load_config(file, OPTIONS), layout, None, str(file), sockets=tmp_path)
    write_state(layout.cluster_file, plan.file)
    Supervisor(plan, report=print).save()
    if request.param != "stored":
        write_state(layout.processes_file, replace(read_state(layout.processes_file, ProcessesFile), start=None))
    return plan


def start_again(plan, config_file=None, options=()):
    return next_start(config_file, {"cluster.data_dir": str(plan.layout.directory), **dict(options)})


@pytest.mark.parametrize("options", [{}, {"cluster.port": 0}, {"cluster.routers": 2, "cluster.nodes": 3}])
def test_a_start_that_contradicts_nothing_adopts_the_processes_as_they_are(plan, monkeypatch, options):
    monkeypatch.setattr(module, "find_running", lambda layout: ["node-1"])
    for file in None, plan.config_file:
        config, config_file, warnings = start_again(plan, file, options)
        again = make_plan(config, plan.layout, plan.file, config_file, sockets=plan.layout.directory)
        assert process_specs(again) == process_specs(plan) and not warnings
    os.unlink(plan.config_file)
    with pytest.raises(ConfigError) as raised:
        start_again(plan)
    assert "cluster down" in str(raised.value)


@pytest.mark.parametrize("is_running", [False, True])
def test_any_other_start_has_only_its_own_options_and_names_the_dropped_ones(plan, monkeypatch, is_running):
    monkeypatch.setattr(module, "find_running", lambda layout: ["node-1"] * is_running)
    config, config_file, [warning] = start_again(plan, options={"engine.durability": "always"})
    assert (config.cluster.routers, config_file) == (1, None)
    assert f"had --config={plan.config_file} --routers=2 --memtable-bytes=1048576, and" in warning
    assert start_again(plan, plan.config_file, OPTIONS).warnings == []


def test_the_options_are_the_same_whether_stored_or_read_from_commands(plan):
    start = last_start(read_state(plan.layout.processes_file, ProcessesFile))
    assert start.options == OPTIONS | {"cluster.bind": "127.0.0.1", "engine.memtable_bytes_max": 1 << 20}


@pytest.mark.long
def test_a_plain_start_after_a_lost_launcher_restarts_nothing(tmp_path):
    with cluster_world(tmp_path, "--detach", "--nodes", "1", "--routers", "2", config="[node]\n") as world:
        layout, before = ClusterPaths(world.data_dir), world.records()
        os.kill(launcher_pid(layout), signal.SIGKILL)
        until(lambda: launcher_pid(layout) is None)
        code, output = forked_command("cluster", "up", "--detach", "--data-dir", str(world.data_dir))
        assert code == 0 and "Warning" not in output and world.records() == before
