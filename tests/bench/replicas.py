"""What replication costs: speed, footprint, pauses and refills, with all processes on this machine.

    python -m tests.bench.replicas [--scale 1] [PART...]

`--scale` multiplies sizes and durations, for a quick trial. See also failover.py.
"""

import json
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import psutil

from shardkv import Admin, Client
from shardkv.loadgen.cpu import cpu_s
from tests.bench.footprint import first_put_s, pss_bytes
from tests.bench.replica_changes import pauses, refill
from tests.bench.replica_groups import groups
from tests.bench.replica_speed import etcd, leases, put_many, single
from tests.bench.replica_worlds import TIMEOUT_S, VALUE, cluster, nodes_cpu_s, scratch, show
from tests.bench.report import LESS, WITHIN
from tests.bench.runner import run_parts
from tests.worlds.cluster import shardkv
from tests.worlds.ports import free_port
from tests.worlds.releases import THIRD, release

SETTLE_S, IDLE_S = 2, 5
MANY_SHARDS = 10_000


def _idle_percent(used_s):
    time.sleep(SETTLE_S)
    before = used_s()
    time.sleep(IDLE_S)
    return 100 * (used_s() - before) / IDLE_S


def idle(scale):
    """Start, memory and CPU of an idle cluster with three replicas."""
    with scratch() as directory:
        port, started = free_port(), time.perf_counter()
        command = shardkv("cluster", "up", "--replicas=3", f"--port={port}", f"--data-dir={directory}/data")
        with psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as launcher:
            try:
                show("start until the first put, s", WITHIN, 2, [first_put_s(port, started)])
                show("idle: % of a core, all processes", WITHIN, 3, [_idle_percent(lambda: cpu_s(launcher.pid))])
                show("idle: memory (PSS), MB", WITHIN, 160, [pss_bytes(launcher) / 1e6])
            finally:
                launcher.terminate()


@contextmanager
def _many_idle_shards(python, keys):
    """Yield a function that returns the CPU time of the three nodes so far."""
    with scratch() as directory:
        port = free_port()
        command = [python, "-m", "shardkv", "cluster", "up", "--replicas=3", "--shards=1", f"--port={port}"]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as launcher:
            try:
                first_put_s(port, time.perf_counter())
                address = f"127.0.0.1:{port}"
                with (
                    Admin(address, timeout=TIMEOUT_S) as admin,
                    Client(address, keyspace="many", timeout=TIMEOUT_S) as db,
                ):
                    admin.create_keyspace("many", partition="range", split_at=keys[1:], timeout=TIMEOUT_S)
                    db.put_many(dict.fromkeys(keys, VALUE))
                    admin.wait_ready(timeout=TIMEOUT_S)
                records = json.loads((directory / "shardkv-data/run/processes.json").read_text())["processes"]
                yield lambda: sum(cpu_s(record["pid"]) for record in records if record["role"] == "node")
            finally:
                launcher.terminate()


def heartbeats(scale):
    """Idle CPU of a node with 10,000 replicas, against a cluster of version 0.2.0 that runs at the same time."""
    keys = [number.to_bytes(2) for number in range(int(scale * MANY_SHARDS))]
    with _many_idle_shards(sys.executable, keys) as ours, _many_idle_shards(release(THIRD).python, keys) as theirs:
        time.sleep(IDLE_S)
        rounds = []
        for _ in range(5):
            before = ours(), theirs()
            time.sleep(SETTLE_S)
            rounds.append(
                [100 * (used_s() - start) / 3 / SETTLE_S for used_s, start in zip((ours, theirs), before, strict=True)]
            )
    show(f"{len(keys):,} shards, idle: % of a core per node against 0.2.0", LESS, 0.4, *zip(*rounds, strict=True))


def shards(scale):
    """Idle CPU and failover with 10,000 shards on three nodes."""
    keys = [number.to_bytes(2) for number in range(int(scale * MANY_SHARDS))]
    with cluster(shards=1) as (world, admin), world.client(keyspace="many", timeout=TIMEOUT_S) as db:

        def write_to_all_s():
            started = time.monotonic()
            db.put_many(dict.fromkeys(keys, VALUE))
            return time.monotonic() - started

        admin.create_keyspace("many", partition="range", split_at=keys[1:], timeout=TIMEOUT_S)
        write_to_all_s()
        admin.wait_ready(timeout=TIMEOUT_S)
        title = f"{len(keys):,} shards"
        show(f"{title}, idle: % of a core per node", WITHIN, None, [_idle_percent(lambda: nodes_cpu_s(world) / 3)])
        show(f"{title}: a write to each, s", WITHIN, None, [write_to_all_s()])
        world.kill("node-1", number=signal.SIGSTOP)
        try:
            show(f"{title}: the same after SIGSTOP of a node, s", WITHIN, None, [write_to_all_s()])
        finally:
            world.kill("node-1")


PARTS = {
    part.__name__: part for part in (idle, etcd, leases, put_many, single, groups, pauses, heartbeats, shards, refill)
}


if __name__ == "__main__":
    run_parts(__doc__, PARTS, timed=True)
