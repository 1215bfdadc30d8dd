"""Earlier releases, installed from the git history into `.venv/releases/` on first use.

Each gets a virtual environment with its own source and the dependencies of the running one, so no network is needed.
Run its programs in a directory other than the checkout, whose `shardkv` would come first on the import path.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CACHE = Path(sys.prefix) / "releases"
V0_1_0_WIRE_1, V0_1_0_WIRE_2 = "c7a054f", "84aae8c"
"""Both call themselves 0.1.0. They speak versions 1 and 2 of the wire protocol."""
V0_2_0 = "a31cc32d"
"""The first with replication."""
V0_3_0 = "5da0e0c8"
"""The first with transactions and watches."""
V0_4_0 = "075c68f0"
"""The first with tables and queues."""
V0_5_0 = "1dc77b90"
"""The first whose tables keep the fields of later types."""
V0_6_0 = "8965beaf"
"""The last with one node on each machine of `host up`."""
V0_7_0 = "223fe470"
"""The first with Parquet."""
V0_8_0 = "a6feb13b"
"""The first with standbys."""
V0_9_0 = "23bfe22a"
"""The first with logs."""
V0_10_0 = "46c5d59d"
"""The last whose loopback ports serve every account."""
V0_11_0 = "d5cac6ac"
"""The first on Python 3.15."""
LAST, LAST_VERSION = V0_11_0, "0.11.0"
"""The last release, which must work beside today's code, and upgrade while it serves."""


@dataclass(frozen=True)
class Installation:
    """A virtual environment with the programs `python` and `shardkv`."""

    directory: Path

    @property
    def python(self) -> str:
        return str(self.directory / "bin/python")

    @property
    def shardkv(self) -> str:
        return str(self.directory / "bin/shardkv")

    @property
    def source(self) -> Path:
        """The files of a release."""
        return self.directory / "source"

    def install(self, source: Path) -> None:
        """Install this source tree in place of the current one, as `pip install --upgrade` would."""
        if not os.path.exists(self.python):
            venv.create(self.directory, symlinks=True)
        paths = [source, source / "node", source / "router", sysconfig.get_path("purelib")]
        packages = next(self.directory.glob("lib/*/site-packages"))
        (packages / "shardkv.pth").write_text("".join(f"{path}\n" for path in paths))
        self.allow_deprecations()
        project = self.write_metadata(source)
        module, function = project["scripts"]["shardkv"].split(":")
        script = f"#!{self.python}\nfrom {module} import {function}\n\nraise SystemExit({function}())\n"
        Path(self.shardkv).write_text(script)
        os.chmod(self.shardkv, 0o755)

    def allow_deprecations(self) -> None:
        """Override the PYTHONWARNINGS of the tests, since a release cannot be corrected."""
        packages = next(self.directory.glob("lib/*/site-packages"))
        if not (packages / "sitecustomize.py").exists():
            (packages / "sitecustomize.py").write_text(
                "import warnings\n\nwarnings.simplefilter('ignore', DeprecationWarning)\n"
            )

    def write_metadata(self, source: Path) -> dict:
        """Hide today's entry points, whose modules a release may lack. Returns the `project` of pyproject.toml.

        The first release also finds its version and some of its commands there.
        """
        project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
        version = project.get("version") or _dynamic_version(source)
        directory = next(self.directory.glob("lib/*/site-packages")) / "shardkv.dist-info"
        directory.mkdir(exist_ok=True)
        (directory / "METADATA").write_text(f"Name: shardkv\nVersion: {version}\n")
        with (directory / "entry_points.txt").open("w") as file:
            for group, entries in project.get("entry-points", {}).items():
                print(f"[{group}]", *(f"{name} = {target}" for name, target in entries.items()), sep="\n", file=file)
        return project

    def run(self, program: str, *arguments: str) -> str:
        """Run Python source code, which must succeed, and return its output."""
        done = subprocess.run(
            [self.python, "-I", "-c", program, *arguments], capture_output=True, text=True, timeout=180
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def _dynamic_version(source: Path) -> str:
    path = tomllib.loads((source / "pyproject.toml").read_text())["tool"]["hatch"]["version"]["path"]
    return re.search(r'__version__ = "(.*)"', (source / path).read_text())[1]


def release(commit: str) -> Installation:
    """Return the shared installation of a release. Skips the test if the history does not have it."""
    installation = Installation(CACHE / f"{commit}-{sysconfig.get_python_version()}")
    CACHE.mkdir(exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(installation.shardkv):
            archive = shutil.which("git") and subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
            if not archive or archive.returncode:
                pytest.skip(f"release {commit} is not in the git history; use a full clone")
            installation.source.mkdir(parents=True, exist_ok=True)
            subprocess.run(["tar", "-x"], input=archive.stdout, cwd=installation.source, check=True)
            installation.install(installation.source)
        elif not any(installation.directory.glob("lib/*/site-packages/shardkv.dist-info")):
            installation.write_metadata(installation.source)
        installation.allow_deprecations()
    return installation
