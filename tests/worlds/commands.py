"""`shardkv` commands that do not say that they are slow: on a busy machine any may be."""

import subprocess
import sys

from shardkv.cli import progress
from shardkv.cli.main import main

TIMEOUT_S = 60


def forked_command(*arguments: str) -> tuple[int, str]:
    """Exit code and output of a command, standard error first. Raises AssertionError when it printed a traceback."""
    from tests.worlds.forked import forking  # not in the command's process

    command = [sys.executable, "-P", "-m", __name__, *arguments]
    with forking():
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False)
    printed = (done.stderr + done.stdout).decode()
    assert "Traceback" not in printed, printed
    return done.returncode, printed


if __name__ == "__main__":
    progress.SILENT_S = TIMEOUT_S
    sys.exit(main())
