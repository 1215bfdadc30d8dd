"""A node program that stops itself at a step that the test chooses while it runs:

    python -m tests.worlds.stopping_node DIRECTORY run --name NAME ...

If DIRECTORY has the file `NAME@STEP`, the node deletes it at that step and sends itself SIGSTOP. The steps are those of
failpoints.py, and these of the replication protocol:

    primary.held, primary.starting    it holds the requests of a shard; it starts an epoch
    txn.built, txn.applied            before and after a transaction that changes the primary or the ISR
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import shardkv_node.process  # noqa: F401 - loads all modules with failpoints
from shardkv_node.__main__ import node
from shardkv_node.replication.host import NodeHost
from shardkv_node.runtime import failpoints
from shardkv_node.runtime.resolver import ChangeResolver


def install(directory, name):
    original, set_phase, send_once = failpoints.failpoint, NodeHost.set_phase, ChangeResolver.send_once

    def reached(step):
        with suppress(FileNotFoundError):
            (directory / f"{name}@{step}").unlink()
            os.kill(os.getpid(), signal.SIGSTOP)

    def with_phase_step(self, leader):
        set_phase(self, leader)
        reached(f"primary.{leader.phase.value}")

    async def with_txn_steps(self, txn):
        reached("txn.built")
        if applied := await send_once(self, txn):
            reached("txn.applied")
        return applied

    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("shardkv_node.") and vars(module).get("failpoint") is original:
            module.failpoint = reached
    NodeHost.set_phase, ChangeResolver.send_once = with_phase_step, with_txn_steps


if __name__ == "__main__":
    install(Path(sys.argv.pop(1)), sys.argv[sys.argv.index("--name") + 1])
    node(prog_name="stopping node")
