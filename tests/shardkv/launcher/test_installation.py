"""The checks before a restart stops anything, and after it. tests/releases repeats them with real releases."""

import json
import shutil
from pathlib import Path

import pytest

import shardkv
from shardkv.errors import ConfigError, LaunchError
from shardkv.launcher import installation
from shardkv.launcher.processes import find_running
from shardkv.launcher.replacement import replace_launcher
from shardkv.launcher.running_cluster import restart_one, restart_rolling
from shardkv.launcher.state import ClusterPaths
from tests.worlds.cluster import cluster_world
from tests.worlds.commands import forked_command
from tests.worlds.waiting import until

RESTARTS = (
    lambda layout: next(restart_rolling(layout, timeout_s=60)),
    lambda layout: restart_one(layout, "router-1", timeout_s=60, grace_s=10),
    lambda layout: replace_launcher(layout, timeout_s=60, warn=pytest.fail),
)
SMALL = "--detach", "--nodes=1", "--shards=1"


def record(world, **fields):
    """Change what the launcher has recorded. It writes its file again only when a process changes."""
    until(lambda: all(each["state"] == "running" for each in world.records().values()))
    path = ClusterPaths(world.data_dir).processes_file
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def check_refused(world, kind, message):
    layout = ClusterPaths(world.data_dir)
    before = find_running(layout)
    for restart in RESTARTS:
        with pytest.raises(kind, match=message):
            restart(layout)
    assert find_running(layout) == before


def test_nothing_is_stopped_unless_it_would_restart_with_this_code(tmp_path):
    with cluster_world(tmp_path, *SMALL, config="[router]\n") as world:
        (tmp_path / "config.toml").write_text("[router]\nwire_v1 = true\n")
        check_refused(world, ConfigError, "no key 'wire_v1'")
        (tmp_path / "config.toml").write_text("[router]\n")

        other = tmp_path / "other/shardkv/__init__.py"
        other.parent.mkdir(parents=True)
        record(world, python_path=str(tmp_path / "other"))
        for text, message in (
            ("__version__ = '0.10.99'", "which has shardkv 0.10.99"),
            (f"__version__ = {shardkv.__version__!r}", "which has another build"),
            ("import lz5", "cannot load shardkv.*lz5"),
        ):
            other.write_text(text)
            check_refused(world, LaunchError, message)

        record(world, launcher_version="0.10.0")
        check_refused(world, LaunchError, "0.10.0 has launched.*too old")
        world.kill("launcher")
        data = f"--data-dir={world.data_dir}"
        code, printed = forked_command("cluster", "up", "--detach", data)
        assert code and "shardkv cluster down" in printed
        assert forked_command("cluster", "down", data)[0] == 0 and not find_running(ClusterPaths(world.data_dir))


@pytest.mark.long
def test_a_second_installation_of_the_same_code_may_restart_the_cluster(tmp_path):
    with cluster_world(tmp_path, *SMALL) as world:
        shutil.copytree(Path(shardkv.__file__).parent, tmp_path / "other/shardkv")
        record(world, python_path=str(tmp_path / "other"))
        assert RESTARTS[1](ClusterPaths(world.data_dir)).pid == world.pid("router-1")


@pytest.mark.long
def test_a_process_that_comes_back_with_another_release_is_no_success(tmp_path, monkeypatch):
    """As if pip had replaced the files after the first check."""
    with cluster_world(tmp_path, *SMALL) as world:
        monkeypatch.setattr(installation, "__version__", "9.0.0")
        for restart in RESTARTS:
            with pytest.raises(LaunchError, match=f"has started with shardkv {shardkv.__version__}"):
                restart(ClusterPaths(world.data_dir))
