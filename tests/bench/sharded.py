"""The CPU time of calls beside a sharded MongoDB, which has the shape of a cluster: shards, a router and metadata."""

import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from statistics import median
from typing import NamedTuple

from pymongo import MongoClient

from tests.bench.figures import Effort, ratio, repeat, rounded, table
from tests.bench.mongo import CACHE_MB, mongo_store
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.sharded_callers import (
    ACCOUNTS,
    BALANCE,
    BATCH_KEYS,
    CALLERS,
    PAGE_ROWS,
    MongoCaller,
    SampleData,
    ShardkvCaller,
)
from tests.bench.stores import BenchStore, launched

KINDS = "range", "hash"
KEYS, RECORDS, ROWS_MIN = 210_000, 51_000, 1000
TURN_S, IDLE_S = 1.5, 3
APPLIED_AFTER_S = 0.3
"""By then, followers have applied the writes of a turn."""
READS = {
    f"`get_many` of {BATCH_KEYS}": "get_many",
    f"`scan` of {PAGE_ROWS}": "scan",
    f"page of {PAGE_ROWS} by an index": "page",
}
WRITES = {
    "put": "put",
    f"atomic batch of {BATCH_KEYS}": "batch",
    "transfer": "transfer",
    "put of a record": "put_record",
}
"""Each row's method of a caller. Reads run first, so that no flush falls into their turns."""

_barrier = []
"""In a caller's process: the barrier that gives each process one part of a turn."""


class CallCost(NamedTuple):
    """Microseconds of CPU time for one call, or for one row of a load."""

    servers: float
    all_processes: float


@cache
def _caller(kind: type, address: str, data: SampleData, number: int):
    return kind(address, data, number)


def _join(barrier) -> None:
    _barrier.extend([barrier, barrier.wait(TIMEOUT_S)])


def _call_for(kind: type, address: str, data: SampleData, method: str, seconds: float) -> tuple[int, float]:
    """Repeat a call in a caller's process. Returns the number of calls, and their CPU time."""
    barrier, number = _barrier
    call = getattr(_caller(kind, address, data, number), method)
    barrier.wait(TIMEOUT_S)
    before_s = time.process_time()
    return repeat(call, seconds)[0], time.process_time() - before_s


class ShardedSide:
    """One store with its data of one kind."""

    def __init__(self, store: BenchStore, data: SampleData, pool: ProcessPoolExecutor, effort: Effort) -> None:
        self._store, self._data, self._pool, self._effort = store, data, pool, effort
        self._kind = ShardkvCaller if store.admin else MongoCaller
        self._kind.create(store, data)
        self._loader = self._kind(store.address, data, 0)
        self._loader.open_accounts()
        self._loaded = {"keys": 0, "records": 0}
        self._idle_share = 0.0

    def measure_idle(self) -> None:
        self._settle()
        self._idle_share = self._store.core_share(max(0.5, IDLE_S * self._effort.scale))

    def load(self, what: str) -> CallCost:
        """Load one round's share of the keys or records, and include the background work that follows."""

        def work():
            before_s = time.process_time()
            getattr(self._loader, f"load_{what}")(numbers)
            own_s = time.process_time() - before_s
            self._settle()
            return len(numbers), own_s

        total, part = getattr(self._data, what), self._loaded[what]
        numbers = range(total * part // self._effort.rounds, total * (part + 1) // self._effort.rounds)
        self._loaded[what] += 1
        return self._cost_of(work)

    def call(self, method: str, share: float = 1) -> CallCost:
        """Let all callers repeat a call for this share of a turn."""

        def work():
            arguments = self._kind, self._store.address, self._data, method, share * TURN_S * self._effort.scale
            parts = [self._pool.submit(_call_for, *arguments) for _ in range(CALLERS)]
            calls, callers_s = zip(*(part.result() for part in parts), strict=True)
            if method in WRITES.values():
                time.sleep(APPLIED_AFTER_S)
            return sum(calls), sum(callers_s)

        return self._cost_of(work)

    def check(self) -> None:
        found, expected = self._loader.totals(), (self._data.keys, self._data.records, ACCOUNTS * BALANCE)
        assert found == expected, f"{self._store.address} has these keys, records and money: {found}, not {expected}."

    def _settle(self) -> None:
        if self._kind is ShardkvCaller:
            self._store.settle()
            return
        with MongoClient(self._store.address) as client:  # its idle servers may never be quiet enough for `settle`
            client.admin.command("fsync")  # a checkpoint of the primaries
        time.sleep(APPLIED_AFTER_S)

    def _cost_of(self, work: Callable[[], tuple[int, float]]) -> CallCost:
        before_s, started = self._store.cpu_s(), time.monotonic()
        count, callers_s = work()
        servers_s = self._store.cpu_s() - before_s - self._idle_share * (time.monotonic() - started)
        return CallCost(1e6 * servers_s / count, 1e6 * (servers_s + callers_s) / count)


def _row(title: str, turns: list[list[CallCost]]) -> list[str]:
    (ours, all_ours), (theirs, all_theirs) = (zip(*side, strict=True) for side in turns)
    print(f"  {title}", flush=True)
    return [title, rounded(median(ours)), rounded(median(theirs)), ratio(theirs, ours), ratio(all_theirs, all_ours)]


def _rows(sides: list[ShardedSide], calls: dict[str, str], effort: Effort) -> Iterator[list[str]]:
    for side in sides:
        side.measure_idle()
    for title, what in ("loading a key", "keys"), ("loading a record", "records"):
        yield _row(title, effort.turns(partial(ShardedSide.load, what=what), sides))
    for title, method in calls.items():
        for side in sides:
            side.call(method, share=0.25)  # connects the callers, and fills the caches
        yield _row(title, effort.turns(partial(ShardedSide.call, method=method), sides))
    for side in sides:
        side.check()


def _sizes(effort: Effort) -> tuple[int, int]:
    return effort.scaled(KEYS, ROWS_MIN), effort.scaled(RECORDS, ROWS_MIN)


def _compare(copies: int, calls: dict[str, str], effort: Effort) -> Iterator[str]:
    context = multiprocessing.get_context("spawn")
    with (
        mongo_store(copies) as mongo,
        launched(f"--replicas={copies}") as ours,
        ProcessPoolExecutor(CALLERS, context, _join, (context.Barrier(CALLERS),)) as pool,
    ):
        with MongoClient(mongo.address) as client:
            peer = f"MongoDB {client.server_info()['version']}"
        for kind in KINDS:
            sides = [ShardedSide(store, SampleData(kind, *_sizes(effort)), pool, effort) for store in (ours, mongo)]
            columns = f"by {kind}: server CPU time, µs", "shardkv", peer, "MongoDB / shardkv", "with the callers"
            yield table(columns, _rows(sides, calls, effort))


def one_copy(effort: Effort) -> Iterator[str]:
    keys, records = _sizes(effort)
    yield f"""Both stores have three shard servers, a router and a server for the metadata. {CALLERS} blocking callers
        use Unix sockets, {keys:,} keys, {ACCOUNTS:,} accounts and {records:,} records with two indexes. By range, the
        keys and accounts are split into thirds, and the records start in one shard. Each `mongod` has a cache of
        {CACHE_MB} MB, and MongoDB's servers reach each other over TCP."""
    yield """What idle servers use is subtracted. A load has one caller, and includes the flushes or the checkpoint that
        follow. The other turns are too short for most of those."""
    yield from _compare(1, {"get": "get"} | READS | WRITES, effort)


def replicated(effort: Effort) -> Iterator[str]:
    yield "Three nodes with three replicas run beside three replica sets of three members, without TLS."
    gets = {"get; `linearizable`": "linearizable_get", "get; `majority`": "get"}
    yield from _compare(3, gets | READS | WRITES, effort)
