"""The latest event of 1,000 devices: the CPU time of `scan_many`, and of a loop of scans.

    python -m tests.bench.scan_many [--nodes 4] [--replicas 3] [--rounds 7] [--json]

Each keyspace has 16 shards, and 10,000 devices with 10 events each, in tables. Each round draws other devices. The
figures are medians over the rounds, in microseconds for each device, of the caller, the router and all nodes together.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from statistics import median
from typing import Literal

from shardkv import Admin, Client
from tests.bench.report import machine
from tests.worlds.cluster import cluster_world

DEVICES = 10_000
EVENTS = 10
ASKED = 1000
SHARDS = 16
KEYSPACES: dict[str, tuple[Literal["hash", "range"], bytes]] = {
    "range": ("range", b"%cdevice:%05d:"),
    "hash": ("hash", b"%cdevice:%05d:"),
    "hash-with-tags": ("hash", b"%cdevice:{%05d}:"),
}
"""The partition, and the prefix of a device. Its first byte spreads the devices over the shards of a range keyspace."""
FIRST_BYTES = [byte for byte in range(256) if byte not in b"{}"]


def clocks_ns(pids: dict[str, int]) -> dict[str, int]:
    """Return the CPU time of each process, by Linux's clock for it."""
    return {name: time.clock_gettime_ns(~pid << 3 | 2) for name, pid in pids.items()}


def measure(db: Client[bytes], devices: list[bytes], pids: dict[str, int], rounds: int) -> dict[str, float]:
    def cpu_us(latest: Callable[[list[bytes]], dict[bytes, list[tuple[bytes, bytes]]]]) -> float:
        asked = rng.sample(devices, ASKED)
        before = clocks_ns(pids)
        found = latest(asked)
        after = clocks_ns(pids)
        assert [key for rows in found.values() for key, _ in rows] == [b"%b%d" % (each, EVENTS - 1) for each in asked]
        return sum(after[name] - before[name] for name in pids) / 1000 / ASKED

    rng = Random(0)
    loops, calls = [], []
    for _ in range(rounds):
        loops.append(cpu_us(lambda asked: {each: [*db.scan(prefix=each, limit=1, reverse=True)] for each in asked}))
        calls.append(cpu_us(lambda asked: db.scan_many(asked, limit=1, reverse=True)))
    return {"loop_us": median(loops), "scan_many_us": median(calls), "gain": median(loops) / median(calls)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    figures = {}
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster_world(Path(directory), "--nodes", str(options.nodes)) as world,
        Admin(world.address, timeout=60) as admin,
    ):
        pids = {name: world.pid(name) for name in world.records() if name.startswith(("node", "router"))}
        for name, (partition, pattern) in KEYSPACES.items():
            admin.create_keyspace(name, partition=partition, shards=SHARDS, replicas=options.replicas)
            devices = [pattern % (FIRST_BYTES[number % len(FIRST_BYTES)], number) for number in range(DEVICES)]
            with world.client(keyspace=name, timeout=60) as db:
                for event in range(EVENTS):
                    db.put_many({b"%b%d" % (device, event): os.urandom(50).hex() for device in devices})
                admin.compact()
                figures[name] = measure(db, devices, pids | {"caller": os.getpid()}, options.rounds)
    if options.json:
        print(json.dumps({"machine": machine(), "figures": figures}))
        return
    for name, each in figures.items():
        print(
            f"{name:<16} loop {each['loop_us']:5.0f} us, scan_many {each['scan_many_us']:4.0f} us: 1/{each['gain']:.1f}"
        )


if __name__ == "__main__":
    main()
