"""The units for systemd, and the commands of the guide for several machines that install and start them.

systemd accepts the units, and does not give up on a machine that takes long to boot.
"""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from configparser import ConfigParser
from pathlib import Path

import pytest

from shardkv import __version__

PROJECT = Path(__file__).parents[2]
UNITS = sorted((PROJECT / "configs" / "systemd").rglob("*.service"))
PRETENDED = ("apt", "git", "python3.15", "pip", "useradd", "systemctl")
"""Programs of the guide that change the machine: a script in the place of each notes how it was called."""


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: f"{unit.parent.name}/{unit.name}")
def test_a_unit_is_started_again_however_often_it_failed(unit: Path) -> None:
    settings = ConfigParser(interpolation=None, strict=False)
    settings.read(unit)
    if settings["Service"].get("Type") == "oneshot":
        assert unit.with_suffix(".timer").exists()
        return
    assert settings["Service"]["Restart"] == "always"
    assert settings["Unit"]["StartLimitIntervalSec"] == "0"


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: f"{unit.parent.name}/{unit.name}")
def test_systemd_finds_no_fault_with_a_unit(unit: Path, tmp_path: Path) -> None:
    """With a program and a user that this machine has."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed")
    here = tmp_path / unit.name.replace("@", "@name-1")
    here.write_text(
        unit.read_text().replace("/opt/shardkv/bin/shardkv", "/bin/true").replace("=shardkv\n", "=daemon\n")
    )
    found = subprocess.run(["systemd-analyze", "verify", here], capture_output=True, text=True, timeout=60, check=False)
    assert (found.returncode, found.stderr) == (0, "")


def test_the_commands_of_the_guide_run_as_they_are_written(tmp_path: Path) -> None:
    """On a machine whose directories are below `tmp_path`."""
    guide = (PROJECT / "docs" / "manual-setup.md").read_text()
    section = guide[guide.index("## Set it up") : guide.index("## Files")]
    *commands, status = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    assert "cluster status" in status
    script = "\n".join(commands).replace("/usr/local/src/shardkv/configs", str(PROJECT / "configs"))
    called = tmp_path / "called"
    for name in PRETENDED:
        program = tmp_path / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f'#!/bin/sh\necho "{name} $*" >>{called}\n')
        program.chmod(0o755)
    script = script.replace("/opt/shardkv/bin/pip", "pip")
    environment = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "DESTDIR": str(tmp_path)}
    subprocess.run(["sh", "-eu", "-c", script], env=environment, check=True, capture_output=True, timeout=60)
    written = tmp_path / "etc"
    assert "ETCD_NAME=etcd-1" in (written / "default" / "etcd").read_text()
    started = re.findall(r"^systemctl enable --now (.*)$", called.read_text(), re.MULTILINE)[0].split()
    units = {f"{unit.partition('@')[0]}@.service" for unit in started}
    assert units == {file.name for file in (written / "systemd" / "system").glob("*.service")}
    settings = (written / "shardkv" / "shardkv.toml").read_text()
    assert "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/default" in settings


@pytest.mark.long
def test_the_wheel_has_the_unit_that_the_guide_copies(tmp_path: Path) -> None:
    pytest.importorskip("hatchling")
    (path,) = re.findall(r"cp /opt/shardkv/(\S+)", (PROJECT / "docs" / "manual-setup.md").read_text())
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(build, cwd=PROJECT, env=os.environ | {"SHARDKV_PURE_PYTHON": "1"}, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        packed = wheel.read(f"shardkv-{__version__}.data/data/{path}")
    unit = "configs/systemd/shardkv-cluster.service"
    assert packed == (PROJECT / unit).read_bytes()
    assert f"COPY {unit} " in (PROJECT / "configs" / "Dockerfile").read_text(), "the image builds a wheel too"


def install(directory: Path, *addresses: str) -> subprocess.CompletedProcess[str]:
    """Run install.sh on a machine that knows the name db1."""
    getent = directory / "getent"
    getent.write_text('#!/bin/sh\necho "127.0.1.1 STREAM"; [ "$2" != db1 ] || echo "10.0.0.9 STREAM"\n')
    getent.chmod(0o755)
    script = PROJECT / "configs" / "systemd" / "several-machines" / "install.sh"
    environment = {"PATH": f"{directory}:/usr/bin:/bin", "DESTDIR": str(directory)}
    return subprocess.run([script, *addresses], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("address", "listened", "advertised"),
    [("fd00::1", "[fd00::1]", "[fd00::1]"), ("[fd00::1]", "[fd00::1]", "[fd00::1]"), ("db1", "10.0.0.9", "db1")],
)
def test_the_script_takes_ipv6_and_names(tmp_path: Path, address: str, listened: str, advertised: str) -> None:
    assert install(tmp_path, address, address, "fd00::2").returncode == 0
    etcd = (tmp_path / "etc" / "default" / "etcd").read_text()
    assert f"LISTEN_PEER_URLS=http://{listened}:2380\n" in etcd
    assert f"ADVERTISE_CLIENT_URLS=http://{advertised}:2379\n" in etcd
    assert f"META={advertised}:7401,[fd00::2]:7401" in (tmp_path / "etc" / "shardkv" / "host.env").read_text()


@pytest.mark.parametrize("address", ["only-loopback", "10.0.0.1:7400", "a|b", ""])
def test_the_script_refuses_an_unusable_address(tmp_path: Path, address: str) -> None:
    done = install(tmp_path, address, address)
    assert (done.returncode, done.stderr[:6]) == (2, "Error:")
    assert not (tmp_path / "etc").exists()
