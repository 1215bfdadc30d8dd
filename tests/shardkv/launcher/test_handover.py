"""The command with which a unit takes a process from its launcher. tests/deployment runs it under systemd."""

import shlex
import subprocess
import sys

import pytest

from shardkv.host import files
from shardkv.launcher.processes import find_running
from shardkv.launcher.state import ClusterPaths
from tests.worlds.cluster import cluster_world


@pytest.mark.long
def test_the_units_of_this_release_and_the_last_take_a_process_from_the_launcher(tmp_path):
    today = files._IN_OLD_DIRECTORY.partition("ExecStartPre=")[2]
    lines = {"node-1": today, "router-1": "{python} -P -m shardkv.launcher.handover {name}"}
    with cluster_world(tmp_path, "--detach", "--nodes=1", "--shards=1") as world:
        layout = ClusterPaths(world.data_dir)
        for name, line in lines.items():
            command = shlex.split(line.format(python=shlex.quote(sys.executable), name=name))
            subprocess.run(command, cwd=world.data_dir, check=True, timeout=60)
            assert (layout.released / name).exists()
        assert [record.name for record in find_running(layout)] == ["meta"]
