"""Failovers of this code and of an earlier release, in turns: `python -m tests.bench.failover_releases --help`.

Each has a cluster of three nodes with three replicas on this machine. A failover lasts from the signal to the node with
the most primaries until every shard has acknowledged a write. Both run without the compiled modules, which an earlier
release does not get.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import median

from shardkv import Admin, Client
from tests.bench.figures import Effort, spread, table
from tests.bench.replica_worlds import TIMEOUT_S, scratch
from tests.worlds.ports import free_port
from tests.worlds.releases import LAST, release
from tests.worlds.replicated_hosts import busiest_node

SIGNALS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
KEYS_PER_SHARD = 10
CALM_S = (2.0, 3.0)
"""Before each fault. It varies, so that faults hit all timers at any point."""


@contextmanager
def cluster(python, shards):
    """Yield the address of a cluster, and its directory."""
    with scratch() as directory:
        port, environment = free_port(), os.environ | {"SHARDKV_PURE_PYTHON": "1"}
        run = partial(subprocess.run, cwd=directory, env=environment, stdout=subprocess.DEVNULL)
        command = [python, "-m", "shardkv", "cluster"]
        options = ["--port", str(port), "--nodes", "3", "--replicas", "3", "--shards", str(shards)]
        try:
            run([*command, "up", "--detach", *options], check=False)  # with many shards, it may not be ready yet
            yield f"127.0.0.1:{port}", directory / "shardkv-data"
        finally:
            run([*command, "down"], check=True)


def failover_s(number, rows, side):
    address, directory = side
    with Admin(address, timeout=TIMEOUT_S) as admin, Client(address, timeout=TIMEOUT_S) as db:
        admin.wait_ready(timeout=TIMEOUT_S)
        time.sleep(random.uniform(*CALM_S))
        db.put_many(rows)
        records = json.loads((directory / "run/processes.json").read_text())
        launcher = records["launcher_pid"]
        node = {each["name"]: each["pid"] for each in records["processes"]}[busiest_node(admin)]
        os.kill(launcher, signal.SIGSTOP)  # or it would restart the node before the failover
        try:
            started = time.monotonic()
            os.kill(node, number)
            db.put_many(rows)
            seconds = time.monotonic() - started
        finally:
            os.kill(node, signal.SIGCONT)
            os.kill(launcher, signal.SIGCONT)
        time.sleep(1)
        admin.wait_ready(timeout=TIMEOUT_S)
    return seconds


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover_releases", description=__doc__)
    parser.add_argument("--release", default=LAST, help="the commit of the release (default: the last one)")
    parser.add_argument("--shards", type=int, default=32, help="of each cluster (default: 32)")
    parser.add_argument("--rounds", type=int, default=5, help="failovers of each kind (default: 5)")
    options = parser.parse_args()
    rows, lines = {b"%d" % number: b"value" for number in range(KEYS_PER_SHARD * options.shards)}, []
    with ExitStack() as stack:
        pythons = sys.executable, release(options.release).python
        sides = [stack.enter_context(cluster(python, options.shards)) for python in pythons]
        for title, number in SIGNALS.items():
            ours, theirs = Effort(rounds=options.rounds).turns(partial(failover_s, number, rows), sides)
            lines.append([f"a node is {title}", spread(ours), spread(theirs), f"{median(ours) / median(theirs):.2f}"])
    print(table([f"seconds, {options.shards} shards", "this code", options.release, "ratio of the medians"], lines))


if __name__ == "__main__":
    main()
