"""What the benchmarks of replication share: a cluster on this machine, and its figures."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from shardkv import Admin
from tests.worlds.cluster import cluster_world
lazy from shardkv.cli.loadgen.cpu import cpu_s  # as in stores.py

TIMEOUT_S = 120
VALUE = bytes(range(100))
KEYS = [b"user:%011d" % number for number in range(2000)]


@contextmanager
def scratch():
    with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as name:
        yield Path(name)


@contextmanager
def cluster(*, replicas=3, nodes=3, shards=16, lease_ms=0):
    """Yield a ready cluster that syncs every write, and an `Admin`."""
    options = ("--replicas", str(replicas), "--nodes", str(nodes), "--shards", str(shards))
    config = '[engine]\ndurability = "always"\n' + (f"[node]\nread_lease_ms = {lease_ms}\n" if lease_ms else "")
    with (
        scratch() as directory,
        cluster_world(directory, *options, config=config) as world,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
    ):
        admin.wait_ready(timeout=TIMEOUT_S)
        yield world, admin


def node_pids(world):
    return {name: record["pid"] for name, record in world.records().items() if record["role"] == "node"}


def nodes_cpu_s(world):
    return sum(map(cpu_s, node_pids(world).values()))
