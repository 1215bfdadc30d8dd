"""The latest event of 1,000 devices: the CPU time of `scan_many`, and of a loop of scans."""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from statistics import median
from typing import Literal

from shardkv import Admin, Client
from tests.bench.figures import Effort, ratio, rounded, table
from tests.worlds.cluster import cluster_world

DEVICES = 10_000
EVENTS = 10
ASKED = 1000
SHARDS = 16
KEYSPACES: dict[str, tuple[Literal["hash", "range"], bytes]] = {
    "range keyspace": ("range", b"%cdevice:%05d:"),
    "hash keyspace": ("hash", b"%cdevice:%05d:"),
    "the same, with the device as tag": ("hash", b"%cdevice:{%05d}:"),
}
"""The partition, and the prefix of a device. Its first byte spreads the devices over the shards of a range keyspace."""
FIRST_BYTES = [byte for byte in range(256) if byte not in b"{}"]


def clocks_ns(pids: dict[str, int]) -> dict[str, int]:
    """Return the CPU time of each process, by Linux's clock for it."""
    return {name: time.clock_gettime_ns(~pid << 3 | 2) for name, pid in pids.items()}


def measure(db: Client[bytes], devices: list[bytes], pids: dict[str, int], effort: Effort) -> list[str]:
    def devices_per_cpu_s(latest: Callable[[list[bytes]], dict[bytes, list[tuple[bytes, bytes]]]]) -> float:
        asked = rng.sample(devices, ASKED)
        before = clocks_ns(pids)
        found = latest(asked)
        after = clocks_ns(pids)
        assert [key for rows in found.values() for key, _ in rows] == [b"%b%d" % (each, EVENTS - 1) for each in asked]
        return ASKED * 1e9 / sum(after[name] - before[name] for name in pids)

    rng = Random(0)
    loops, calls = effort.turns(
        devices_per_cpu_s,
        [
            lambda asked: {each: [*db.scan(prefix=each, limit=1, reverse=True)] for each in asked},
            lambda asked: db.scan_many(asked, limit=1, reverse=True),
        ],
    )
    return [rounded(median(loops)), rounded(median(calls)), ratio(calls, loops)]


def latest_events(effort: Effort) -> Iterator[str]:
    rows, count = [], effort.scaled(DEVICES, ASKED)
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster_world(Path(directory), "--nodes", "4") as world,
        Admin(world.address, timeout=60) as admin,
    ):
        pids = {name: world.pid(name) for name in world.records() if name.startswith(("node", "router"))}
        for title, (partition, pattern) in KEYSPACES.items():
            name = f"events-{len(rows)}"
            admin.create_keyspace(name, partition=partition, shards=SHARDS, replicas=3)
            devices = [pattern % (FIRST_BYTES[number % len(FIRST_BYTES)], number) for number in range(count)]
            with world.client(keyspace=name, timeout=60) as db:
                for event in range(EVENTS):
                    db.put_many({b"%b%d" % (device, event): os.urandom(50).hex() for device in devices})
                admin.compact()
                rows.append([title, *measure(db, devices, pids | {"caller": os.getpid()}, effort)])
    yield f"""One caller reads the latest of {EVENTS} events of {ASKED:,} devices, out of {count:,}. The rows are in
        files, in {SHARDS} shards with three replicas on four nodes. The time is that of all processes."""
    yield table(["devices per second of CPU time", "a loop of scans", "`scan_many`", "ratio"], rows)
