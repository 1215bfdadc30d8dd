"""The last release on an older Python, installed by pip, and the steps of the manual that upgrade it.

It needs a package index, and a Python from 3.11 to 3.14: the one in OLDER_PYTHON, or one on the PATH.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.worlds.releases import ROOT, V0_10_0, release

EXTRAS = "[etcd,tls,web]"
SOURCE = shlex.quote(f"{ROOT}{EXTRAS}")
BUILD, SWITCH = re.findall(
    r"```sh\n(.*?)```", (ROOT / "docs/upgrading.md").read_text().partition("### Change the Python")[2], re.S
)[:2]
"""The two scripts of the manual. The second changes /opt/shardkv."""


def older_python() -> Path:
    for name in os.environ.get("OLDER_PYTHON"), *(f"python3.{minor}" for minor in range(14, 10, -1)):
        program = "import ensurepip, sys; print(sys.executable)"
        if name and shutil.which(name):
            done = subprocess.run([name, "-c", program], capture_output=True, text=True, check=False)
            if not done.returncode:
                return Path(done.stdout.strip()).resolve()
    pytest.skip("needs an older Python with venv; set OLDER_PYTHON")


def run_script(script: str, directory: Path, code: int = 0) -> str:
    """Run a script that finds `python3.15`, and return all its output. It compiles no kernels, to save time."""
    environment = os.environ | {"PATH": f"{sys.base_prefix}/bin:{os.environ['PATH']}", "SHARDKV_PURE_PYTHON": "1"}
    environment.pop("PYTHONWARNINGS", None)  # an older pip has deprecation warnings of its own
    done = subprocess.run(["sh", "-ec", script], cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def build_wheels(directory: Path) -> None:
    """Build the last release into `old-wheels`, and this one as the manual says."""
    source = shlex.quote(f"{release(V0_10_0).source}{EXTRAS}")
    run_script(f"{older_python()} -m venv old-builder && old-builder/bin/pip wheel -w old-wheels {source}", directory)
    run_script(BUILD.replace("SOURCE", SOURCE), directory)


def installation_script(environment: Path | str) -> str:
    """Return the script that installs the last release from `old-wheels`."""
    return f"{older_python()} -m venv {environment} && {environment}/bin/pip install --no-index old-wheels/*.whl"
