"""How costs grow with the number of nodes, and what automatic balance costs a caller.

    python -m tests.bench.scale [PART...] [--nodes 3,6,12,24] [--rounds 3] [--seconds 1] [--lease-ms 0]

    fan-out    real processes: the CPU time of short scans, wide batches and idle nodes, for each number of nodes
    pace       real processes: one caller while the cluster balances itself, against before and after
    model      no processes: the controller against 200 nodes; see scale_model.py

All real clusters have three replicas, and run on this machine. The cost of a scan is without what the idle cluster uses
in that time. "Writes" are system calls, mostly one for each message, and so depend little on the machine.
"""

import argparse
import json
import os
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import psutil

from tests.bench import scale_model
from tests.bench.replica_worlds import TIMEOUT_S, VALUE, cluster, node_pids
from tests.bench.report import LESS, RATE, heading, note, row_line

SHARDS_PER_NODE = 8
GROUPS = 200
"""Each is a tag in the hash keyspace, and a prefix in the range keyspace."""
ROWS = {b"{%03d}:%02d" % (group, row): VALUE for group in range(GROUPS) for row in range(20)}
SCAN_ROWS = 10
BATCH_ROWS = 100
THREADS = 8
CONNECTING_S = 10
"""Time for a busy client to open its connections, one after the other."""
PACE_SHARDS = 12
TURN_S = 0.25
CALM_TURNS = 40
"""Longer than the controller's pause between two automatic jobs."""
IDLE = "idle node: % of a core"
TARGETS = {
    "scan of all shards: ms of the nodes": 8,
    "scan within a tag: ms of the nodes": 1.2,
    "scan in a range keyspace: ms of the nodes": 1.2,
    IDLE: 1.5,
}
"""The largest cluster against the smallest, for 24 and 3 nodes."""


def cpu_s(pids):
    """Return the CPU time of processes from their clocks in Linux. /proc counts in steps too large for idle nodes."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def repeat(call, seconds):
    """Return how often `call` ran, and in how many seconds."""
    started, calls = time.monotonic(), 0
    while time.monotonic() < started + seconds:
        call()
        calls += 1
    return calls, time.monotonic() - started


def costs_during(pids, call, seconds):
    """Return the calls, their duration, and what they cost, by the title of each cost."""

    def totals():
        writes = sum(psutil.Process(pid).io_counters().write_count for pid in pids["nodes"])
        return {f"ms of the {role}": 1000 * cpu_s(pids[role]) for role in pids} | {"writes of the nodes": writes}

    before = totals()
    calls, elapsed_s = repeat(call, seconds)
    return calls, elapsed_s, {title: total - before[title] for title, total in totals().items()}


def scans_of(hashed, ranged):
    def scan(db, argument, groups=GROUPS):
        bound = b"{%03d}" % random.randrange(groups)
        assert len(list(db.scan(**{argument: bound}, limit=SCAN_ROWS))) == SCAN_ROWS

    return {
        "scan of all shards": lambda: scan(hashed, "start"),
        "scan within a tag": lambda: scan(hashed, "prefix"),
        # The same work on one node only, whose code then stays in the processor's caches.
        "scan within always the same tag": lambda: scan(hashed, "prefix", groups=1),
        "scan in a range keyspace": lambda: scan(ranged, "prefix"),
    }


def batches_of(db):
    wide = dict(random.sample([*ROWS.items()], BATCH_ROWS))
    tagged = {b"{batch}:%d" % row: VALUE for row in range(BATCH_ROWS)}
    return {
        "get_many": lambda: db.get_many([*wide]),
        "put_many": lambda: db.put_many(wide),
        "put_many within a tag": lambda: db.put_many(tagged),
    }


def percent_through_router(db):
    """Return how many `get_many` calls of several threads need a router, once their connections are open."""
    keys, calls = list(ROWS)[:: len(ROWS) // 100], 10 * THREADS
    percent, end = 100, time.monotonic() + CONNECTING_S
    with ThreadPoolExecutor(THREADS) as threads:
        while percent and time.monotonic() < end:
            before = db.status()["router"]["requests"]["read"]
            list(threads.map(db.get_many, [keys] * calls))
            percent = 100 * (db.status()["router"]["requests"]["read"] - before) / calls
    return percent


def peers_per_node(admin):
    peers = {}
    for shard in admin.shards():
        for replica in shard.replicas:
            peers.setdefault(replica.node, set()).update(each.node for each in shard.replicas)
    return statistics.mean(len(each) - 1 for each in peers.values())


def measure_cluster(nodes, seconds, lease_ms):
    """Return the figures of a new cluster, by title."""
    shards = SHARDS_PER_NODE * nodes
    with cluster(nodes=nodes, shards=shards, lease_ms=lease_ms) as (world, admin):
        pids = {"nodes": [*node_pids(world).values()], "router": [world.pid("router-1")], "meta": [world.pid("meta")]}
        split_at = [b"{%03d}" % (GROUPS * number // nodes) for number in range(1, nodes)]
        admin.create_keyspace("ranged", partition="range", split_at=split_at)
        admin.wait_ready(timeout=TIMEOUT_S)
        with world.client(timeout=TIMEOUT_S) as hashed, world.client(timeout=TIMEOUT_S, keyspace="ranged") as ranged:
            hashed.put_many(ROWS)
            ranged.put_many(ROWS)
            figures = {}
            works = scans_of(hashed, ranged) | batches_of(hashed)
            for work in works.values():
                repeat(work, seconds / 2)  # to open the connections
            # This includes the polls of the status, which continue for a while after `wait_ready`.
            _, elapsed_s, costs = costs_during(pids, lambda: time.sleep(seconds), 2 * seconds)
            idle = {title: cost / elapsed_s for title, cost in costs.items()}
            for kind, work in works.items():
                calls, elapsed_s, costs = costs_during(pids, work, seconds)
                for title in ("ms of the nodes", "ms of the router", "writes of the nodes"):
                    figures[f"{kind}: {title}"] = max(0, round((costs[title] - idle[title] * elapsed_s) / calls, 2))
            figures[IDLE] = idle["ms of the nodes"] / 10 / nodes
            figures["idle node: writes per second"] = idle["writes of the nodes"] / nodes
            figures["metadata process after a status: % of a core"] = idle["ms of the meta"] / 10
            figures["nodes that a node shares shards with"] = peers_per_node(admin)
            figures["connections of a node"] = statistics.mean(
                len(psutil.Process(pid).net_connections("all")) for pid in pids["nodes"]
            )
            figures[f"get_many of {THREADS} threads: % through the router"] = percent_through_router(hashed)
    return figures


def fan_out(options):
    sizes, figures = options.nodes, {}
    for number in range(1, options.rounds + 1):
        for nodes in sizes:
            note(f"round {number}: {nodes} nodes")
            for title, figure in measure_cluster(nodes, options.seconds, options.lease_ms).items():
                figures.setdefault(title, {}).setdefault(nodes, []).append(figure)
    note("")
    print(heading(f"{sizes[-1]} nodes against {sizes[0]}", [f"{nodes} nodes" for nodes in sizes]))
    for title, found in figures.items():
        pairs = zip(found[sizes[-1]], found[sizes[0]], strict=True)
        ratios = [large / small for large, small in pairs if small > 0]
        print(row_line(title, LESS, TARGETS.get(title), ratios, [*found.values()]), flush=True)


def pace(options):
    """Split a range keyspace on three of six nodes, and let the cluster spread it."""
    keys = [b"%08d" % number for number in range(options.megabytes * 1000)]
    with cluster(nodes=6, shards=6) as (world, admin):
        admin.change_settings(auto_balance=False)
        admin.create_keyspace("grown", partition="range", shards=1)
        for at in keys[len(keys) // PACE_SHARDS :: len(keys) // PACE_SHARDS]:
            admin.wait_job(admin.split_shard(admin.shards("grown")[-1].id, at=at).id, timeout=TIMEOUT_S)
        with world.client(timeout=TIMEOUT_S, keyspace="grown") as db:
            for first in range(0, len(keys), 1000):
                note(f"loading: {first // 1000} MB")
                db.put_many({key: os.urandom(1000) for key in keys[first : first + 1000]})
            admin.compact()

            def call():
                key = random.choice(keys)
                db.put(key, db.get(key))

            def turn():
                """Return the caller's pace, and whether a job ran at the end."""
                calls, elapsed_s = repeat(call, TURN_S)
                return calls / elapsed_s, any(job.state == "running" for job in admin.jobs())

            note("measuring")
            before = [turn()[0] for _ in range(CALM_TURNS)]
            admin.change_settings(auto_balance=True, balance_after_ms=0, **options.settings)
            during, after, end = [], [], time.monotonic() + TIMEOUT_S
            while not during or len(after) < CALM_TURNS:
                assert time.monotonic() < end, "the balancing has not started, or does not end"
                rate, is_moving = turn()
                (during if is_moving else after).append(rate)
                if is_moving:
                    after.clear()
        moved = sum(move.bytes for job in admin.jobs() for move in job.moves)
        sizes = sorted(round(node.bytes / 1e6) for node in admin.nodes())
    note("")
    before, moving, after = map(statistics.mean, (before, during, after))
    print(heading("pairs of get and put per second", ["during", "before", "after"]))
    ratio = moving / statistics.mean([before, after])
    print(row_line("one caller while the cluster balances", RATE, 0.8, [ratio], [[moving], [before], [after]]))
    print(f"Jobs ran for {len(during) * TURN_S:g} s, and moved {moved / 1e6:.0f} MB. MB on each node: {sizes}.")


def main():
    parts = {"fan-out": fan_out, "pace": pace, "model": lambda options: scale_model.main([])}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(parts), metavar="PART")
    parser.add_argument("--nodes", type=lambda text: sorted(map(int, text.split(","))), default=[3, 6, 12, 24])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1, help="duration of each measurement")
    parser.add_argument("--megabytes", type=int, default=400, help="the data of `pace`, in one copy")
    parser.add_argument("--lease-ms", type=int, default=0, help="read leases in `fan-out`")
    parser.add_argument("--settings", type=json.loads, default={}, metavar="JSON", help="of the cluster in `pace`")
    options = parser.parse_args()
    if unknown := set(options.parts) - parts.keys():
        parser.error(f"unknown parts: {', '.join(unknown)}")
    for name in options.parts:
        parts[name](options)


if __name__ == "__main__":
    main()
