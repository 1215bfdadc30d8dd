"""Commands and scripts act on the cluster that the user selected, and do what they announced."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Admin, InvalidArgument
from tests.shardkv.cli.kept_cluster import keep_cluster
from tests.worlds.cluster import cluster_world
from tests.worlds.documents import GROW


@pytest.mark.parametrize("line", ["cluster down", "cluster restart --rolling", "cluster logs", "meta rebuild"])
def test_a_command_refuses_if_two_clusters_are_selected(run, router, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    keep_cluster(tmp_path / "shardkv-data", bind="127.0.0.1", port=1)
    by_variable = run(*line.split())
    monkeypatch.delenv("SHARDKV_ROUTER")
    for done in (by_variable, run("--router", router.address, *line.split())):
        assert done.code == 2
        assert f"at {router.address}, but {tmp_path}/shardkv-data holds the one at 127.0.0.1:1." in done.err


@pytest.mark.parametrize("bind", ["127.0.0.1", "0.0.0.0"])
def test_another_name_of_the_cluster_or_an_explicit_directory_is_accepted(run, tmp_path, monkeypatch, bind):
    monkeypatch.chdir(tmp_path)
    keep_cluster(tmp_path / "shardkv-data", bind=bind, port=1)
    (tmp_path / "shardkv-data" / "logs").mkdir()
    (tmp_path / "shardkv-data" / "logs" / "meta.log").write_text("line\n")
    monkeypatch.setenv("SHARDKV_ROUTER", "localhost:1")
    assert run("cluster", "logs").lines == ["line"]
    monkeypatch.setenv("SHARDKV_ROUTER", "127.0.0.2:1")
    assert run("cluster", "logs").code == 2
    assert run("cluster", "logs", "--data-dir", "shardkv-data").lines == ["line"]


def test_programs_that_start_together_create_one_keyspace(run, shared_cluster):
    def create(_):
        with Admin(shared_cluster.address) as admin:
            return admin.create_keyspace("startup", shards=2, if_not_exists=True).state

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(create, range(4))) == ["serving"] * 4
    line = ("keyspace", "create", "startup", "--router", shared_cluster.address, "--json")
    assert (run(*line).code, run(*line, "--shards", "3").code) == (0, 2)
    assert json.loads(run(*line, "--if-not-exists").out)["shards"] == 2
    with Admin(shared_cluster.address) as admin:
        admin.drop_keyspace("startup")
        with pytest.raises(InvalidArgument, match="at least one shard"):
            admin.create_keyspace("startup", shards=0, if_not_exists=True)


@pytest.mark.long
def test_a_dry_run_shows_the_moves_of_the_real_run(tmp_path):
    with cluster_world(tmp_path, "--nodes", "2") as world, Admin(world.address) as admin:
        environment = os.environ | {"SHARDKV_ROUTER": world.address}
        for nodes, says in (("4", "Would add node-3, node-4,"), ("2", "remove node-3, node-4.")):
            command, before = [sys.executable, GROW, "--nodes", nodes], len(admin.jobs())
            plan = subprocess.check_output([*command, "--dry-run"], env=environment, text=True)
            assert (says in plan, len(admin.jobs())) == (True, before)
            subprocess.check_output(command, env=environment)
            moves = [(str(move.shard), move.source, move.target) for job in admin.jobs()[before:] for move in job.moves]
            planned = re.findall(r"shard (\d+) from (\S+) to (\S+),", plan)
            assert sorted(planned) == sorted(moves) != []
