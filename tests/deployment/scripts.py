"""Runs the shell scripts that build and install packages. They need a package index."""

import os
import subprocess
import sys
from pathlib import Path


def run_script(script: str, directory: Path) -> None:
    """Run a script, which must succeed. It compiles no kernels, to save time."""
    environment = os.environ | {"PATH": f"{sys.base_prefix}/bin:{os.environ['PATH']}", "SHARDKV_PURE_PYTHON": "1"}
    environment.pop("PYTHONWARNINGS", None)  # pip has deprecation warnings of its own
    done = subprocess.run(["sh", "-ec", script], cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
