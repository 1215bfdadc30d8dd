"""A cluster on a disk without space: deletes make room, what is killed comes back for reads, and all resumes by itself.

The story is in `full_disk.py`; it runs in a process with a mount of its own.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.engine.real_faults import CANNOT_MOUNT


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_full_disk_can_be_emptied_and_read(tmp_path: Path) -> None:
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        pytest.skip("only root can mount file systems, with unshare")
    command = ["unshare", "--mount", "--propagation", "private", sys.executable, "-m", "tests.cluster.full_disk"]
    done = subprocess.run([*command, str(tmp_path)], capture_output=True, text=True, timeout=280)
    if done.returncode == CANNOT_MOUNT or done.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {(done.stdout or done.stderr).strip()}")
    assert done.returncode == 0, done.stdout + done.stderr
