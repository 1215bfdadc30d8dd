"""YCSB's workloads A to F beside PostgreSQL and Redis, in operations per second of the servers' CPU time."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from operator import methodcaller
from pathlib import Path

from tests.bench import ycsb_callers
from tests.bench.figures import Effort, comparison
from tests.bench.postgres import postgres_store
from tests.bench.report import note
from tests.bench.stores import BenchStore, launched, networked, redis_store
from tests.bench.ycsb_workloads import WORKLOADS, split_keys

RECORDS, CALLERS, SHARDS = 300_000, 8, 16
TURNS = {
    "C": ("only reads", 40_000),
    "A": ("half reads, half updates", 200_000),
    "B": ("5% updates", 60_000),
    "F": ("read, change, write", 30_000),
    "D": ("reads of recent records", 40_000),
    "E": ("scans of 1 to 100 records", 4_000),
}
"""The title of each workload and its operations in a turn. A turn of A writes 100 MB, which is more than memtables
hold. D and E run last, because they add records."""
SMALL_FILE_BYTES = 16 * 1024
IDLE_S = 3


def load_into_page_cache(directory: Path) -> None:
    """Read all large files. Some systems evict the pages of an idle store although they have memory to spare."""
    with open(os.devnull, "wb") as nowhere:
        for path in directory.rglob("*"):
            with suppress(FileNotFoundError):
                if path.is_file() and path.stat().st_size > SMALL_FILE_BYTES and "pg_wal" not in path.parts:
                    with path.open("rb") as file:
                        os.sendfile(nowhere.fileno(), file.fileno(), 0, path.stat().st_size)


class YcsbContender:
    """A loaded store and its callers, which run until `stack` is closed. `kind`: a peer, or one of our keyspaces."""

    def __init__(self, stack: ExitStack, kind: str, store: BenchStore, effort: Effort) -> None:
        note(f"loading {kind}")
        self._kind, self._store = kind, store
        arguments = map(str, (kind, store.address, effort.scaled(RECORDS), CALLERS))
        command = [sys.executable, "-m", ycsb_callers.__name__, *arguments]
        callers = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._callers = stack.enter_context(callers)
        self._wait_for_callers()
        store.settle()
        self._idle_share = store.core_share(IDLE_S)
        self.turn("C", effort.scaled(TURNS["C"][1] // 2))  # fills the caches

    def turn(self, workload: str, operations: int) -> float:
        """Return the operations per second of the servers' CPU time, with the background work that they cause."""
        note(f"workload {workload}: {self._kind}")
        load_into_page_cache(self._store.directory)
        each = max(1, operations // CALLERS)
        before_s = self._store.cpu_s()
        print(json.dumps({"workload": workload, "operations": each}), file=self._callers.stdin, flush=True)
        self._wait_for_callers()
        ended = time.monotonic()
        if WORKLOADS[workload].keys() != {"read"}:
            self._store.settle()
        waiting_s = self._idle_share * (time.monotonic() - ended)
        return each * CALLERS / (self._store.cpu_s() - before_s - waiting_s)

    def _wait_for_callers(self) -> None:
        if not self._callers.stdout.readline():
            raise RuntimeError(f"A caller of {self._kind} has failed.")


def compare(effort: Effort, cluster: BenchStore, peers: dict[str, BenchStore]) -> Iterator[str]:
    cluster.admin.create_keyspace("ranged", partition="range", split_at=split_keys(SHARDS))
    for user in cluster.admin.users():
        cluster.admin.grant(user.name, "write", keyspace="ranged")
    with ExitStack() as stack:
        sides = [YcsbContender(stack, kind, store, effort) for kind, store in {"default": cluster, **peers}.items()]
        rows, jobs_before = {}, cluster.background_jobs()
        for workload, (title, operations) in TURNS.items():
            if workload == "E":  # the only one for which the partition matters
                jobs = cluster.background_jobs() - jobs_before
                sides.append(YcsbContender(stack, "ranged", cluster, effort))
            figures = effort.turns(methodcaller("turn", workload, effort.scaled(operations)), sides)
            if workload == "E":
                rows["E: the same in a range keyspace"] = [figures.pop(), *figures[1:]]
            rows[f"{workload}: {title}"] = figures
    yield comparison("operations per second of server CPU time", [*peers], dict(sorted(rows.items())))
    yield f"During A to D and F, shardkv ran {jobs['flushes']:,} flushes and {jobs['compactions']:,} compactions."


def one_copy(effort: Effort) -> Iterator[str]:
    lengths = ", ".join(f"{effort.scaled(TURNS[name][1]):,} of {name}" for name in sorted(TURNS))
    yield f"""{CALLERS} blocking callers use {effort.scaled(RECORDS):,} records of 1 KB, which fit into the page cache.
        The operations in a turn are {lengths}. A turn that writes lasts until the store is idle, so it includes
        shardkv's flushes and compactions, and a checkpoint of PostgreSQL."""
    yield """Each store has one copy on one server, and uses Unix sockets. shardkv has a hash keyspace, and Redis keeps
        a sorted set of the keys for E."""
    with launched("--nodes=1") as ours, postgres_store(0, sockets=True) as postgres, redis_store(sockets=True) as redis:
        yield from compare(effort, ours, {"PostgreSQL": postgres, "Redis": redis})


def replicated(effort: Effort) -> Iterator[str]:
    yield """The same workloads run on four nodes with three replicas, and on PostgreSQL with two synchronous standbys.
        All connections use TLS and a login, also those between servers. shardkv confirms each read with its followers,
        which PostgreSQL does not."""
    with networked() as ours, postgres_store(secure=True) as postgres:
        yield from compare(effort, ours, {"PostgreSQL": postgres})
