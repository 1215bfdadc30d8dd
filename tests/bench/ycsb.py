"""YCSB's workloads A to F beside PostgreSQL and Redis, in operations per second of the servers' CPU time."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from tests.bench import ycsb_callers
from tests.bench.figures import Effort, comparison, lease_comparison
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

    def __init__(self, stack: ExitStack, kind: str, store: BenchStore, records: int, callers: int = CALLERS) -> None:
        note(f"loading {kind}")
        self._kind, self.store, self._callers_max = kind, store, callers
        self.idle_share = 0.0
        command = [sys.executable, "-m", ycsb_callers.__name__, *map(str, (kind, store.address, records, callers))]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._callers = stack.enter_context(process)
        self._wait_for_callers()

    def warm_up(self, reads: int) -> None:
        """Measure the idle store, and fill its caches."""
        self.store.settle()
        self.idle_share = self.store.core_share(IDLE_S)
        load_into_page_cache(self.store.directory)
        self.run("C", reads, self._callers_max)

    def run(self, workload: str, operations: int, callers: int, *, writes_out: bool = True) -> int:
        """Run about this many operations, and return how many. `writes_out`: PostgreSQL ends with a checkpoint."""
        note(f"workload {workload}: {self._kind}")
        each = max(1, operations // callers)
        turn = {"workload": workload, "operations": each, "callers": callers, "writes_out": writes_out}
        print(json.dumps(turn), file=self._callers.stdin, flush=True)
        self._wait_for_callers()
        return each * callers

    def _wait_for_callers(self) -> None:
        if not self._callers.stdout.readline():
            raise RuntimeError(f"A caller of {self._kind} has failed.")


def turn(workload: str, operations: int, side: tuple[YcsbContender, bool]) -> float:
    """Return the operations per second of the servers' CPU time, with the background work that they cause.

    `side`: a store, and whether it uses leases.
    """
    contender, has_leases = side
    store = contender.store
    store.set_read_leases(on=has_leases)
    load_into_page_cache(store.directory)
    before_s = store.cpu_s()
    operations = contender.run(workload, operations, CALLERS)
    ended = time.monotonic()
    if WORKLOADS[workload].keys() != {"read"}:
        store.settle()
    waiting_s = contender.idle_share * (time.monotonic() - ended)
    return operations / (store.cpu_s() - before_s - waiting_s)


def create_ranged(cluster: BenchStore) -> None:
    cluster.admin.create_keyspace("ranged", partition="range", split_at=split_keys(SHARDS))
    for user in cluster.admin.users():
        cluster.admin.grant(user.name, "write", keyspace="ranged")


def compare(
    effort: Effort, cluster: BenchStore, peers: dict[str, BenchStore], *, with_leases: bool = False
) -> Iterator[str]:
    """`with_leases`: the cluster runs each turn a second time, with read leases."""

    def load(kind: str, store: BenchStore) -> YcsbContender:
        contender = YcsbContender(stack, kind, store, effort.scaled(RECORDS))
        contender.warm_up(effort.scaled(TURNS["C"][1] // 2))
        return contender

    def sides_of(kind: str, store: BenchStore) -> list[tuple[YcsbContender, bool]]:
        contender = load(kind, store)
        return [(contender, False), (contender, True)] if with_leases and store is cluster else [(contender, False)]

    create_ranged(cluster)
    with ExitStack() as stack:
        sides = [side for kind, store in {"default": cluster, **peers}.items() for side in sides_of(kind, store)]
        rows, jobs_before, ranged = {}, cluster.background_jobs(), []
        for workload, (title, operations) in TURNS.items():
            if workload == "E":  # the only one for which the partition matters
                jobs = cluster.background_jobs() - jobs_before
                ranged = sides_of("ranged", cluster)
            figures = effort.turns(partial(turn, workload, effort.scaled(operations)), sides + ranged)
            rows[f"{workload}: {title}"] = row = figures[: len(sides)]
            if ranged:
                rows["E: the same in a range keyspace"] = figures[len(sides) :] + row[-len(peers) :]
    unit, rows = "operations per second of server CPU time", dict(sorted(rows.items()))
    yield lease_comparison(unit, *peers, rows) if with_leases else comparison(unit, [*peers], rows)
    yield f"In all turns but E, shardkv ran {jobs['flushes']:,} flushes and {jobs['compactions']:,} compactions."


def one_copy(effort: Effort) -> Iterator[str]:
    yield f"""{CALLERS} blocking callers use {effort.scaled(RECORDS):,} records of 1 KB, which fit into the page cache.
        A turn that writes lasts until the store is idle, so it includes shardkv's flushes and compactions, and a
        checkpoint of PostgreSQL."""
    yield """Each store has one copy on one server, and uses Unix sockets. shardkv has a hash keyspace, and Redis keeps
        a sorted set of the keys for E."""
    with launched("--nodes=1") as ours, postgres_store(0, sockets=True) as postgres, redis_store(sockets=True) as redis:
        yield from compare(effort, ours, {"PostgreSQL": postgres, "Redis": redis})


def replicated(effort: Effort) -> Iterator[str]:
    yield """The same workloads run on four nodes with three replicas, and on PostgreSQL with two synchronous standbys.
        All connections use TLS and a login, also those between servers. Without read leases, shardkv confirms each read
        with its followers. PostgreSQL confirms no read, since it has no failover of its own."""
    with networked() as ours, postgres_store(secure=True) as postgres:
        yield from compare(effort, ours, {"PostgreSQL": postgres}, with_leases=True)
