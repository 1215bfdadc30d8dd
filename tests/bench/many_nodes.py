"""A hundred real nodes on one machine: `python -m tests.bench.many_nodes`. It needs 4 GB of memory.

`cluster up` starts them with three replicas and default settings. The steps:

    start    until the command returns, and every replica is in sync
    idle     CPU time and memory (PSS) of the nodes, without callers
    scan     pages of 20 rows from all shards, by one caller
    freeze   from SIGSTOP of a node until every shard has acknowledged a write
    restart  `cluster down`, and then the time of `cluster up`, with its default timeout

Any failed call or missing row ends the benchmark.
"""

import argparse
import random
import subprocess
import time
from collections.abc import Iterator
from statistics import median

import psutil

from shardkv import Admin
from tests.bench.figures import rounded, spread
from tests.bench.footprint import pss_bytes
from tests.bench.replica_worlds import TIMEOUT_S, VALUE, node_pids, scratch
from tests.bench.stores import BenchStore
from tests.worlds.cluster import ClusterWorld, frozen, shardkv

SHARDS_PER_NODE = 4
ROWS_PER_SHARD = 20
"""So many that a batch of all rows has some for each shard."""
PAGE_ROWS, PAGES = 20, 30
IDLE_TURNS, IDLE_TURN_S = 3, 2


def timed_command(world: ClusterWorld, verb: str, *options: str) -> float:
    """Run `shardkv cluster VERB`, and return its seconds."""
    started = time.monotonic()
    command = shardkv("cluster", verb, f"--data-dir={world.data_dir}", *options)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - started


def idle_costs(world: ClusterWorld) -> str:
    pids = [*node_pids(world).values()]
    nodes = BenchStore(world.address, pids, world.directory)
    percents = [100 * nodes.core_share(IDLE_TURN_S) / len(pids) for _ in range(IDLE_TURNS)]
    megabytes = median(pss_bytes(psutil.Process(pid)) for pid in pids) / 1e6
    return f"{spread(percents)}% of a core and {rounded(megabytes)} MB for each node"


def page_ms(world: ClusterWorld, keys: list[bytes]) -> list[float]:
    times = []
    with world.client(timeout=TIMEOUT_S) as db:
        for first in random.choices(range(len(keys) - PAGE_ROWS), k=PAGES):
            started = time.monotonic()
            page = [key for key, _ in db.scan(keys[first], limit=PAGE_ROWS)]
            times.append(1000 * (time.monotonic() - started))
            assert page == keys[first : first + PAGE_ROWS]
    return times


def write_s(world: ClusterWorld, rows: dict[bytes, bytes], *frozen_nodes: str) -> float:
    """Return the time of a batch for all shards, from the moment at which these nodes are frozen."""
    with world.client(timeout=TIMEOUT_S) as db, frozen(world, *frozen_nodes):
        started = time.monotonic()
        db.put_many(rows)
        return time.monotonic() - started


def run(world: ClusterWorld, nodes: int) -> Iterator[str]:
    shards = SHARDS_PER_NODE * nodes
    rows = {b"user:%06d" % number: VALUE for number in range(ROWS_PER_SHARD * shards)}
    up = ["--detach", f"--port={world.port}", f"--nodes={nodes}", f"--shards={shards}", "--replicas=3"]
    started = time.monotonic()
    timed_command(world, "up", *up)
    with Admin(world.address, timeout=TIMEOUT_S) as admin:
        admin.wait_ready(timeout=TIMEOUT_S)
        yield f"start of {nodes} nodes with {shards} shards: {rounded(time.monotonic() - started)} s"
        yield f"idle: {idle_costs(world)}"
        write_s(world, rows)
        yield f"scan: {spread(page_ms(world, [*rows]))} ms"
        usual_s = write_s(world, rows)
        paused_s = write_s(world, rows, admin.shards()[0].node)
        yield f"freeze: {rounded(paused_s)} s, for a batch that otherwise takes {rounded(usual_s)} s"
    yield f"stop: {rounded(timed_command(world, 'down'))} s"
    yield f"restart: {rounded(timed_command(world, 'up', *up))} s"
    with world.client(timeout=TIMEOUT_S) as db:
        assert dict(db.scan()) == rows


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=100)
    nodes = parser.parse_args(arguments).nodes
    with scratch() as directory:
        world = ClusterWorld(directory)
        try:
            for line in run(world, nodes):
                print(line, flush=True)
        finally:
            world.close()


if __name__ == "__main__":
    main()
