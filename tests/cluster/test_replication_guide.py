"""The demonstration in docs/replication.md, typed into one shell."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from shardkv.errors import LaunchError
from shardkv.launcher.running_cluster import stop_cluster
from shardkv.launcher.state import ClusterPaths
from tests.worlds.documents import ROOT, matches


@pytest.mark.long
def test_the_demonstration_is_true(tmp_path):
    guide = (ROOT / "docs" / "replication.md").read_text()
    lines = "".join(re.findall(r"^```console\n(.*?)^```", guide, re.M | re.S)).splitlines()
    script = "\n".join(line[2:] for line in lines if line.startswith("$ "))
    shown = "\n".join(line for line in lines if not line.startswith("$ "))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment.pop("SHARDKV_ROUTER", None)
    try:
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=110,
            check=False,
        )
    finally:
        with suppress(LaunchError):
            stop_cluster(ClusterPaths(tmp_path / "shardkv-data"), grace_s=10)
    assert done.returncode == 0 and matches(shown, done.stdout), done.stdout + done.stderr
    assert re.findall(r"^\d+$", done.stdout, re.M) == ["1", "2"]
    assert "killed by signal 9" in (tmp_path / "shardkv-data" / "logs" / "launcher.log").read_text()
