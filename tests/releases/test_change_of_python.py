"""A secured, replicated cluster of the last release on an older Python is upgraded under load, as the manual says."""

import json
import os
import sys

import psutil
import pytest

from shardkv import Client
from tests.releases import upgrade_load
from tests.releases.launched_cluster import LaunchedCluster
from tests.releases.running_load import finish, running_load
from tests.worlds.older_python import SOURCE, SWITCH, build_wheels, installation_script, run_script
from tests.worlds.ports import free_port
from tests.worlds.releases import V0_10_0, Installation

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


def test_no_call_fails(tmp_path):
    build_wheels(tmp_path)
    run_script(installation_script("venv"), tmp_path)
    run_script("builder/bin/pip install --no-index wheels/*.whl", tmp_path)
    second, config = Installation(tmp_path / "builder"), tmp_path / "small.toml"
    cluster = LaunchedCluster(V0_10_0, tmp_path, Installation(tmp_path / "venv"))
    settings = "[engine]\nmemtable_bytes_max = 16384\n"  # so that nodes flush during the switch
    cluster.up(f"--replicas 3 --secure --web-port {free_port()}", config=f"{settings}[router]\nwire_v1 = true\n")
    try:
        login, before = cluster.add_user("admin"), cluster.pids()
        with running_load(cluster.installation.python, cluster.address, json.dumps(login), "0.05") as load:
            assert "requires a different Python" in run_script(f"venv/bin/pip install --no-deps {SOURCE}", tmp_path, 1)
            assert "wire_v1" in cluster.run("cluster restart --rolling", code=2, installation=second)
            config.write_text(settings)
            assert "another installation" in cluster.run("cluster restart --rolling", code=3, installation=second)

            cluster.run("backup create backups")
            run_script(SWITCH.replace("/opt/shardkv", str(tmp_path / "venv")), tmp_path)
            assert cluster.pids() == before
            cluster.restart_as_documented()
            print(finish(load))
        pids = [*cluster.pids(), cluster.status()["launcher_pid"]]
        assert {psutil.Process(pid).exe() for pid in pids} == {os.path.realpath(sys.executable)}
        with Client(cluster.address, timeout=60, **login) as db:
            assert upgrade_load.check_state(db)
        cluster.run("cluster verify")
    finally:
        cluster.run("cluster down", installation=second)
