"""The guide to web applications: its files, saved as a project, pass its own tests."""

import re
from pathlib import Path

import pytest

from shardkv import Client

pytest_plugins = ["pytester"]

GUIDE = Path(__file__).parents[2] / "docs" / "web-applications.md"


@pytest.mark.long
def test_the_applications_pass_their_tests_and_leave_the_development_cluster_alone(
    shared_cluster, pytester, monkeypatch
):
    development = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace()}"
    page = GUIDE.read_text(encoding="utf-8").replace("shardkv://127.0.0.1:7400", development)
    for name, code in re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```", page, re.M | re.S):
        with (pytester.path / name).open("a", encoding="utf-8") as file:  # the settings come in two parts
            file.write(code)
    pytester.makeini("[pytest]\nshardkv_nodes = 1\n")
    monkeypatch.setenv("SHARDKV_ROUTER", development)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")

    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=6)

    with Client(development) as db:
        assert db.count() == 0
