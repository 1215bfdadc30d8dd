"""How a range keyspace spreads over the nodes by itself. Each run gets a new cluster with the default settings.

    python -m tests.bench.spread                       600 MB in three key orders, one copy on 3 nodes; then 5 nodes
    python -m tests.bench.spread --replicas 3          three replicas on 4 nodes
    python -m tests.bench.spread --mb 150 --wait 20    a short run
    python -m tests.bench.spread --unsplit             for comparison: a fixed split size, so one node takes all
    python -m tests.bench.spread ascending --ttl 50 --rate 4 --wait 0
    python -m tests.bench.spread --trial --mb 10000    see spread_trial.py

The figures of an order:

    end, later    the bytes of the fullest node over the mean: at the end of the load, and after --wait seconds
    CPU           of all servers, from the start of the load to the end of the wait
    slowest       the slowest `put_many` of 500 rows
    moved         the sizes of the moved shards when their moves were planned. Ended jobs are kept for this
    add-node      its time, and the bytes of each new node over the mean
"""

import argparse
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, batched, count, islice
from pathlib import Path

import psutil

from shardkv import Admin, Client
from shardkv.cli.loadgen.cpu import cpu_s
from tests.bench.gigabytes_callers import TIMEOUT_S, CallLog
from tests.bench.spread_trial import ROW_BYTES, add_nodes, fills, run_trial
from tests.worlds.cluster import ClusterWorld, cluster_world

BATCH_ROWS, TENANTS = 500, 200


def tenants(rng: random.Random) -> Iterator[str]:
    """Yield the keys of tenants of Zipf-distributed sizes, with ascending times in each."""
    names = rng.sample(range(TENANTS), TENANTS)
    weights = list(accumulate(1 / rank for rank in range(1, TENANTS + 1)))
    return (f"event:{rng.choices(names, cum_weights=weights)[0]:03}:{tick:012}" for tick in count())


def ascending(rng: random.Random) -> Iterator[str]:
    return (f"event:{tick:012}" for tick in count())


def descending(rng: random.Random) -> Iterator[str]:
    return (f"event:{tick:012}" for tick in count(10**12 - 1, -1))


def scattered(rng: random.Random) -> Iterator[str]:
    return (f"event:{rng.getrandbits(64):016x}" for _ in count())


ORDERS = {"tenants": tenants, "ascending": ascending, "random": scattered, "descending": descending}
DEFAULT_ORDERS = "tenants", "ascending", "random"


def load(db: Client, order: str, options: argparse.Namespace) -> float:
    """Write the rows, at most at --rate. Return the time of the slowest call."""
    rng, calls, started = random.Random(1), CallLog(), time.monotonic()
    keys = islice(ORDERS[order](rng), options.mb * 1_000_000 // ROW_BYTES)
    for number, batch in enumerate(batched(keys, BATCH_ROWS, strict=False)):
        rows = {key: rng.randbytes(ROW_BYTES // 2) * 2 for key in batch}
        time.sleep(max(0, started + number * BATCH_ROWS * ROW_BYTES / (options.rate * 1e6) - time.monotonic()))
        calls.timed(lambda rows: db.put_many(rows, ttl=options.ttl), rows)
    return calls.take()[0]


def describe_jobs(admin: Admin) -> str:
    jobs = admin.jobs()
    kinds = Counter(job.kind for job in jobs)
    moved = [move.bytes for job in jobs for move in job.moves if move.shard in job.done]
    return f"{kinds['split']} splits, {kinds['merge']} merges, {len(moved)} moves of {sum(moved) / 1e6:.0f} MB"


def measure(world: ClusterWorld, admin: Admin, db: Client, order: str, options: argparse.Namespace) -> str:
    launcher = psutil.Process(world.pid("node-1")).ppid()
    cpu_before_s, started = cpu_s(launcher), time.monotonic()
    slowest_s = load(db, order, options)
    line = f"{order:9} load {time.monotonic() - started:.0f} s, end {max(fills(admin).values()):.2f}"
    time.sleep(options.wait)
    line += f", CPU {cpu_s(launcher) - cpu_before_s:.1f} s, later {max(fills(admin).values()):.2f}"
    line += f", slowest {slowest_s:.2f} s, {len(admin.shards('events'))} shards ({describe_jobs(admin)})"
    started = time.monotonic()
    added = add_nodes(admin, options.grow_to)
    line += f"; add-node {time.monotonic() - started:.0f} s"
    time.sleep(2)  # until the nodes have measured their last shards
    after = fills(admin)
    line += f", shares {' '.join(f'{after[name]:.2f}' for name in added)}, fullest {max(after.values()):.2f}"
    if not options.ttl and (missing := options.mb * 1_000_000 // ROW_BYTES - db.count()):
        raise SystemExit(f"{missing} rows are missing.")
    return line


def run_order(directory: Path, order: str, options: argparse.Namespace) -> None:
    shape = "--nodes", str(max(3, options.replicas + 1)), "--replicas", str(options.replicas)
    with cluster_world(directory, *shape) as world, Admin(world.address, timeout=TIMEOUT_S) as admin:
        admin.change_settings(jobs_kept=1000, **{"split_node_parts": 0} if options.unsplit else {})
        admin.create_keyspace("events", partition=options.partition)
        with world.client(keyspace="events", timeout=TIMEOUT_S) as db:
            print(measure(world, admin, db, order, options), flush=True)
        for job in sorted(admin.jobs(), key=lambda job: job.id) if options.jobs else ():
            print(job.id, job.kind, job.state, f"{job.ended_ms - job.created_ms} ms", job.reason, job.problem)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("orders", nargs="*", choices=list(ORDERS), help=f"default: {' '.join(DEFAULT_ORDERS)}")
    add("--mb", type=int, default=600, help="the size of the load")
    add("--wait", type=float, default=60, help="seconds after the load")
    add("--directory", type=Path, default=tempfile.gettempdir(), help="where the cluster is created")
    add("--trial", action="store_true", help="run the trial instead; it takes only the options above")
    add("--replicas", type=int, choices=[1, 3], default=1)
    add("--partition", choices=["range", "hash"], default="range", help="hash: for comparison")
    add("--unsplit", action="store_true", help="turn early splits off")
    add("--rate", type=float, default=20, help="the most MB per second")
    add("--grow-to", type=int, default=5, metavar="NODES", help="the number of nodes after add-node")
    add("--ttl", type=float, help="of the rows, in seconds")
    add("--jobs", action="store_true", help="also list the jobs")
    options = parser.parse_args(argv)
    for order in ["trial"] if options.trial else options.orders or DEFAULT_ORDERS:
        with tempfile.TemporaryDirectory(prefix="shardkv-spread-", dir=options.directory) as directory:
            if options.trial:
                return run_trial(Path(directory), options.mb, options.wait)
            run_order(Path(directory), order, options)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
