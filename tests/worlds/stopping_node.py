"""A node program that stops itself at a step that the test chooses while it runs:

    python -m tests.worlds.stopping_node DIRECTORY run --name NAME ...

If DIRECTORY has the file `NAME@STEP`, the node deletes it at that step and sends itself SIGSTOP. The steps are those of
failpoints.py.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import shardkv_node.process  # noqa: F401 - loads all modules with failpoints
from shardkv_node.__main__ import node
from shardkv_node.runtime import failpoints


def install(directory, name):
    original = failpoints.failpoint

    def reached(step):
        with suppress(FileNotFoundError):
            (directory / f"{name}@{step}").unlink()
            os.kill(os.getpid(), signal.SIGSTOP)

    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("shardkv_node.") and vars(module).get("failpoint") is original:
            module.failpoint = reached


if __name__ == "__main__":
    install(Path(sys.argv.pop(1)), sys.argv[sys.argv.index("--name") + 1])
    node(prog_name="stopping node")
