"""The commands and the program in docs/monitoring.md."""

import itertools
import re
import subprocess

import pytest

from shardkv import Client
from tests.worlds.cluster import shardkv
from tests.worlds.documents import DOCS, matches, section_of
from tests.worlds.ports import free_port
from tests.worlds.waiting import until
from tests.worlds.web import mostly_frozen, repeating

GUIDE = (DOCS / "monitoring.md").read_text().replace(section_of("monitoring.md", "Who is doing what"), "")
"""tests/cluster/test_clients.py runs the section on clients."""


@pytest.mark.long
def test_the_guide_is_true(tmp_path, monkeypatch, capsys):
    def run(command):
        return subprocess.run(shardkv(*command.split()), capture_output=True, text=True, timeout=60).stdout

    port, web_port, keys = free_port(), free_port(), map(str, itertools.count())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDKV_ROUTER", f"127.0.0.1:{port}")
    (up, summary), *steps = re.findall(r"^\$ shardkv (.*?)\n(.*?)(?=^\$ |^```)", GUIDE, re.M | re.S)
    assert len(steps) == 3
    try:
        printed = run(f"{up} --port {port} --web-port {web_port}")
        assert matches(summary.replace("7480", str(web_port)), printed), printed
        with (
            Client(direct=False, timeout=30) as db,
            repeating(lambda stop: (db.put(next(keys), "v"), stop.wait(0.01))),
            mostly_frozen(db.status()["nodes"]["node-2"]["pid"]),
        ):
            for command, shown in steps:
                until(lambda command=command, shown=shown: matches(shown, run(command)), what=command)
            exec(re.search(r"```python\n(.*?)```", GUIDE, re.S)[1], {})
        assert "node-2 Its process was paused" in capsys.readouterr().out
    finally:
        run("cluster down")
