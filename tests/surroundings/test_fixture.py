"""The pytest plugin with fixtures of a wider scope, and with tests that change their process."""

import re
from pathlib import Path

import pytest

from shardkv.launcher.processes import find_running
from shardkv.launcher.state import ClusterPaths
from tests.worlds.waiting import until

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.long

GUIDE = Path(__file__).parents[2] / "docs/api-backends.md"
TESTS = """
import os, sys
from shardkv.base.system import raise_open_files_limit
sys.executable = "/bin/false"

def test_a_test_has_its_own_keyspace(catalog, shardkv_cluster):
    assert catalog.count() == 2 and shardkv_cluster.client().count() == 0
    catalog.put("kept", "v")

def test_a_child_leaves_the_keyspace_alone(shardkv_cluster_factory):
    with shardkv_cluster_factory() as cluster:
        if pid := os.fork():
            os.waitpid(pid, 0)
            cluster.client().put("k", "v")
    if not pid:
        os._exit(0)

def test_many_files_and_no_working_directory(catalog, shardkv_cluster, tmp_path, monkeypatch):
    files = [open(os.devnull) for _ in range(min(1100, raise_open_files_limit() - 100))]
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    shardkv_cluster.kill_node()
    assert catalog.get("kept", timeout=30) == b"v"
"""
KILLED = """
import os

def test_killed(shardkv_cluster):
    os.symlink(shardkv_cluster.data_dir, "data")
    os.kill(os.getpid(), 9)
"""


def run(pytester, source):
    pytester.makeini("[pytest]\nshardkv_nodes = 1\n")
    pytester.makepyfile(source)
    return pytester.runpytest_subprocess("-p", "no:xdist")


def test_a_module_keeps_its_keyspace_whatever_its_tests_do(pytester):
    (example,) = re.findall(r"^```\n(import pytest.*?)^```", GUIDE.read_text(), re.M | re.S)
    run(pytester, example + TESTS).assert_outcomes(passed=3)


def test_the_cluster_stops_when_pytest_is_killed(pytester):
    assert run(pytester, KILLED).ret == -9
    until(lambda: not find_running(ClusterPaths(pytester.path / "data")))
