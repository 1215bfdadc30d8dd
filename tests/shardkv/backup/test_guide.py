"""The commands and the program in docs/backup.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.test_operations_guide import matches
from tests.worlds.ports import free_port

GUIDE = (Path(__file__).parents[3] / "docs" / "backup.md").read_text()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_guide_is_true(tmp_path, monkeypatch, capsys):
    def run(command):
        command = command.replace("cluster up", f"cluster up --port {port}")
        return subprocess.run(command, shell=True, capture_output=True, text=True, timeout=120)

    port = free_port()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SHARDKV_ROUTER", f"127.0.0.1:{port}")
    steps = re.findall(r"^\$ (.*?)\n(.*?)(?=^\$ |^```)", GUIDE, re.M | re.S)
    assert len(steps) > 10
    try:
        assert run("shardkv cluster up --detach").returncode == 0
        for command, shown in steps:
            done = run(command)
            assert done.returncode == 0, (command, done.stderr)
            assert matches(shown, done.stdout), (command, done.stdout)
        exec(re.search(r"```python\n(.*?)```", GUIDE, re.S)[1], {})
        assert "Progress(" in capsys.readouterr().out
        assert run("shardkv get --keyspace copy user:1").stdout == "Ada"
    finally:
        run("shardkv cluster down")
