"""How a default cluster of three nodes behaves as it fills: load rate, latency of gets, memory and restart time.

    python -m tests.bench.large [--millions 10 30 100] [--value-bytes 16]

One client loads keys of 16 bytes in random order. At each size it prints one line of JSON, once compactions have ended.
Load figures are for the rows since the previous line. CPU time is that of the nodes and their workers.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from xxhash import xxh3_128_digest

from shardkv import Client
from tests.bench.engine_contenders import directory_bytes
from tests.bench.engine_data import values
from tests.bench.report import note
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.waiting import until

BATCH_ROWS = 10_000
GETS = 5000
QUIET_S = 6.0
NODES = ("node-1", "node-2", "node-3")


def keys_of(numbers: range | list[int]) -> list[bytes]:
    return [xxh3_128_digest(b"%d" % number) for number in numbers]


def usage(world: ClusterWorld) -> tuple[float, int]:
    """Return the CPU seconds so far and the resident memory of the nodes, with their workers."""
    cpu_s = resident = 0
    for name in NODES:
        node = psutil.Process(world.pid(name))
        for process in (node, *node.children()):
            with suppress(psutil.NoSuchProcess):
                cpu_s += sum(process.cpu_times()[:4])
                resident += process.memory_info().rss
    return cpu_s, resident


def load(world: ClusterWorld, db: Client, numbers: range, value_bytes: int) -> dict[str, float]:
    """Load these rows, and wait until the nodes are idle."""
    given = values(1, BATCH_ROWS, value_bytes)
    began, (cpu_s, peak) = time.perf_counter(), usage(world)
    for low in numbers[::BATCH_ROWS]:
        db.put_many(dict(zip(keys_of(range(low, low + BATCH_ROWS)), given, strict=True)))
        if not low % (20 * BATCH_ROWS):
            peak = max(peak, usage(world)[1])
            note(f"{low:,} rows")
    seconds, loaded_s = time.perf_counter() - began, usage(world)[0]
    before = cpu_s
    while (now := usage(world)[0]) - before > QUIET_S / 20:
        before = now
        time.sleep(QUIET_S)
    return {
        "rows_per_s": len(numbers) / seconds,
        "load_cpu_us": 1e6 * (loaded_s - cpu_s) / len(numbers),
        "settled_cpu_us": 1e6 * (now - cpu_s) / len(numbers),
        "load_peak_mib": peak / 2**20,
    }


def read(world: ClusterWorld, db: Client, rows: int) -> dict[str, float]:
    """Time gets of keys that were not read before, after others have filled the caches."""
    chance, found = random.Random(rows), {}
    for _ in range(100):
        db.get_many(keys_of(chance.sample(range(rows), 1000)))
    for name, numbers in (("get", range(rows)), ("miss", range(-rows, 0))):
        took, cpu_s = [], usage(world)[0]
        for key in keys_of(chance.sample(numbers, GETS)):
            began = time.perf_counter()
            value = db.get(key)
            took.append(1e6 * (time.perf_counter() - began))
            if (value is None) != (name == "miss"):
                raise SystemExit(f"Wrong answer for {key!r}: {value!r}.")
        found[f"{name}_p50_us"], found[f"{name}_p99_us"] = statistics.median(took), sorted(took)[GETS * 99 // 100]
        found[f"{name}_cpu_us"] = 1e6 * (usage(world)[0] - cpu_s) / GETS
    return found | {"read_mib": usage(world)[1] / 2**20}


def restart(world: ClusterWorld, db: Client) -> dict[str, float]:
    """Kill a node, and time how long it takes until every shard answers."""
    pid, began = world.pid(NODES[0]), time.perf_counter()
    world.kill(NODES[0])
    until(lambda: not psutil.pid_exists(pid), what="the end of the node")
    db.get_many(keys_of(range(200)))
    seconds = time.perf_counter() - began
    return {"restart_s": seconds, "restart_cpu_s": sum(psutil.Process(world.pid(NODES[0])).cpu_times()[:2])}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, nargs="+", default=[10, 30, 100])
    parser.add_argument("--value-bytes", type=int, default=16)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="shardkv-large-") as directory,
        cluster_world(Path(directory), "--nodes", "3") as world,
        world.client(timeout=120) as db,
    ):
        stored = 0
        for rows in [millions * 1_000_000 for millions in options.millions]:
            found = {"rows": rows} | load(world, db, range(stored, rows), options.value_bytes)
            found |= read(world, db, rows) | restart(world, db) | {"disk_mb": directory_bytes(directory) / 1e6}
            stored = rows
            print(json.dumps({name: round(figure, 2) for name, figure in found.items()}), flush=True)


if __name__ == "__main__":
    main()
