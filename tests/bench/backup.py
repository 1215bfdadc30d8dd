"""A backup and its restore, beside `cp`."""

import json
import os
import random
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence

import psutil

from shardkv import Client
from tests.bench.figures import Effort, rounded, spread, table
from tests.bench.replica_changes import calling, copy_s
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import BenchStore, launched, networked
from tests.worlds.cluster import shardkv
from tests.worlds.waiting import until

MEGABYTES = 1000
SHARD_MEGABYTES = 600
"""Shards are split at 1 GiB, so those of a large cluster have at least half of that."""
LOSS_MEGABYTES = 1500
NIGHTS = 6


def put(db: Client, numbers: Sequence[int]) -> None:
    for first in range(0, len(numbers), 2000):
        db.put_many({f"key-{number:09}": os.urandom(1000) for number in numbers[first : first + 2000]})


def run(cluster: BenchStore, verb: str, *options: str) -> tuple[float, dict]:
    """Return the seconds that a backup command takes, and its result."""
    command = shardkv("backup", verb, f"{cluster.directory}/backups", "--json", *options)
    started = time.monotonic()
    output = subprocess.check_output(command, env=os.environ | {"SHARDKV_ROUTER": cluster.address})
    return time.monotonic() - started, json.loads(output)


def and_restore(effort: Effort) -> Iterator[str]:
    megabytes = effort.scaled(MEGABYTES)
    yield f"""Four nodes with three replicas, TLS and a login have {megabytes:,} MB in values of 1,000 bytes. They share
        one disk with the backup. Times include the start of the command. The restores are single runs, and the
        default `refill_bytes_s` limits the first."""
    with networked() as cluster, Client(cluster.address, timeout=TIMEOUT_S) as db:
        cluster.admin.grant("bench", "admin")
        location, numbers = cluster.directory / "backups", range(megabytes * 1000)
        put(db, numbers)
        cluster.settle()
        rounds = []
        for _ in range(effort.rounds):
            shutil.rmtree(location, ignore_errors=True)
            with calling(cluster.address, pause_s=0.002) as calls_s:
                seconds, backup = run(cluster, "create")
            rounds.append(
                {
                    "full backup beside a caller, MB/s": megabytes / seconds,
                    "`cp` of that backup with fsync, MB/s": megabytes / copy_s(location, cluster.directory / "copy"),
                    "pause of writes for the backup's snapshot, ms": backup["pause_ms"],
                    "slowest call during the backup, ms": 1000 * max(calls_s),
                }
            )
        rows = [[title, spread([figures[title] for figures in rounds])] for title in rounds[0]]
        seconds, _ = run(cluster, "restore", "--as", "copy")
        rows.append(["restore with three replicas, MB/s", rounded(megabytes / seconds)])
        for name in ("copy", "default"):
            cluster.admin.drop_keyspace(name)
        seconds, _ = run(cluster, "restore")
        rows.append(["the same into an empty cluster, MB/s", rounded(megabytes / seconds)])
    yield table(["measurement", "result"], rows)


def lost_node(effort: Effort) -> Iterator[str]:
    megabytes = effort.scaled(LOSS_MEGABYTES)
    yield f"""Three nodes with one copy have {megabytes:,} MB in values of 1,000 bytes, and one loses its disk. The CPU
        time is that of the command and all servers. These are single runs."""
    with launched("--nodes=3") as cluster, Client(cluster.address, timeout=TIMEOUT_S) as db:
        put(db, range(megabytes * 1000))
        cluster.settle()
        run(cluster, "create")
        node = next(each for each in psutil.Process(cluster.pids[0]).children() if "node-2" in each.cmdline())
        node.suspend()
        shutil.rmtree(next(cluster.directory.rglob("node-2/store")).parent)
        node.kill()
        until(lambda: cluster.admin.recover(["node-2"]), timeout_s=TIMEOUT_S)
        cluster.admin.wait_ready(timeout=TIMEOUT_S)
        db.put_many({f"later-{number}": os.urandom(1000) for number in range(1000)})
        rows = []
        for title, options in (("the lost shards", ("--lost", "--yes")), ("everything", ("--as", "copy"))):
            before_s = cluster.cpu_s() + sum(os.times()[2:4])
            seconds, restored = run(cluster, "restore", *options)
            cpu_s, size = cluster.cpu_s() + sum(os.times()[2:4]) - before_s, restored["keyspaces"][0]["bytes"]
            rows.append([title, rounded(size / 1e6), rounded(size / 1e6 / seconds), rounded(cpu_s / size * 1e9)])
    yield table(["restore of", "MB", "MB/s", "CPU time, s/GB"], rows)


def incremental(effort: Effort) -> Iterator[str]:
    megabytes = effort.scaled(SHARD_MEGABYTES)
    yield f"""One shard has {megabytes:,} MB in values of 1,000 bytes. Before each backup, a random 1% of its keys
        are overwritten."""
    with launched("--nodes=1", "--shards=1") as cluster, Client(cluster.address, timeout=TIMEOUT_S) as db:
        numbers, shares = range(megabytes * 1000), []
        put(db, numbers)
        cluster.settle()
        cluster.admin.create_backup(cluster.directory / "backups")
        for _ in range(NIGHTS):
            put(db, random.sample(numbers, len(numbers) // 100))
            cluster.settle()
            backup = cluster.admin.create_backup(cluster.directory / "backups")
            shares.append(rounded(100 * backup.copied_bytes / backup.bytes))
    yield table(["backup after the full one", *map(str, range(1, NIGHTS + 1))], [["% copied", *shares]])
