"""`tests/servers.sh`, with package managers that only record their arguments."""

import shutil
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / "servers.sh"
DEFAULT_PROGRAMS = ["cc", "etcd", "promtool", "redis-server", "nc"]


def install(root, programs, *arguments, user=0):
    """Run the script where only these programs exist. Returns their calls, and what the script reported."""
    for folder in ("tests", "bin"):
        (root / folder).mkdir()
    (root / "bin/dirname").symlink_to(shutil.which("dirname"))
    (calls := root / "calls").touch()
    for name, script in ({name: f'echo "{name} $*" >>{calls}' for name in programs} | {"id": f"echo {user}"}).items():
        (root / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / "bin" / name).chmod(0o755)
    command = [shutil.copy(SCRIPT, root / "tests"), *arguments]
    done = subprocess.run(command, env={"PATH": str(root / "bin")}, capture_output=True, text=True, check=True)
    return calls.read_text().splitlines(), done.stderr


def test_only_what_is_missing_is_installed(tmp_path):
    calls, reported = install(tmp_path, [*DEFAULT_PROGRAMS[:-1], "apt-get", "micromamba", "npm"])
    assert calls == ["apt-get update -qq", "apt-get install -y -qq --no-install-recommends netcat-openbsd"]
    assert reported == ""


def test_the_long_battery_also_needs_conda_forge_and_npm(tmp_path):
    calls, _ = install(tmp_path, [*DEFAULT_PROGRAMS, "apt-get", "micromamba", "npm", "helm"], "--long")
    assert calls[-3].endswith(" systemd-container")
    packages = "actionlint garage kubernetes-server=1.34 minio-server seaweedfs"
    assert calls[-2].endswith(f"--override-channels -c conda-forge {packages}")
    assert calls[-1].startswith(f"npm install --silent --prefix {tmp_path}/.venv/servers/npm ioredis")


def test_what_cannot_be_installed_is_reported(tmp_path):
    calls, reported = install(tmp_path, ["apt-get"], "--long", user=1000)
    assert calls == []
    assert "etcd-server" in reported and "That needs root and apt-get." in reported
    assert "seaweedfs. That needs micromamba." in reported
