"""The workload of tests/worlds/tpcc beside PostgreSQL. Each store must meet the consistency conditions afterward."""

import multiprocessing
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from operator import methodcaller

from shardkv import Client
from tests.bench.figures import Effort, comparison
from tests.bench.postgres import postgres_store
from tests.bench.report import note
from tests.bench.stores import BenchStore, launched, networked
from tests.worlds.tpcc.conditions import violations
from tests.worlds.tpcc.data import Size, Terminal
from tests.worlds.tpcc.layouts import ShardKVStore, Tables, TaggedKeys
lazy from tests.worlds.tpcc.sql import SETTINGS, PostgresStore

CALLERS, TURN = 8, 200
"""A turn has this many transactions of each caller."""
IDLE_S = 2
SETUPS = {  # the layout, our cluster, and the options of the peer
    "keys with tags, one copy": (TaggedKeys, launched, {"standbys": 0, "sockets": True}),
    "tables, one copy": (Tables, launched, {"standbys": 0, "sockets": True}),
    "keys with tags, three copies": (TaggedKeys, lambda: launched("--replicas=3"), {"sockets": True}),
    "the same on four nodes, with TLS and a login": (TaggedKeys, networked, {"secure": True}),
}
_terminals: list[Terminal] = []
"""In the process of a caller: its only one."""


def _connect(address: str, layout: type | None) -> ShardKVStore | PostgresStore:
    if layout is None:
        return PostgresStore(address)
    return ShardKVStore(Client(address, codec="json", decode_responses=True, timeout=120), layout)


def _start_caller(address: str, layout: type | None, size: Size, number: int) -> None:
    _terminals.append(Terminal(_connect(address, layout), size, number))


def _run_caller(count: int) -> Counter[str]:
    [terminal] = _terminals
    for _ in range(count):
        terminal.run_one()
    return terminal.done


class OrdersContender:
    """A loaded store, and a process for each caller, until `stack` is closed. PostgreSQL has no `layout`."""

    def __init__(self, stack: ExitStack, store: BenchStore, layout: type | None, size: Size) -> None:
        self._store, self._size, self._done = store, size, Counter()
        self._db = stack.enter_context(closing(_connect(store.address, layout)))
        self._db.load(size)
        if store.admin is not None:
            store.admin.compact()  # as in any database that is larger than its memtables
        forks = multiprocessing.get_context("forkserver")
        forks.set_forkserver_preload([__name__])
        self._callers = [
            stack.enter_context(ProcessPoolExecutor(1, forks, _start_caller, (store.address, layout, size, number)))
            for number in range(CALLERS)
        ]
        self._idle_share = min(store.core_share(IDLE_S) for _ in range(2))
        self.turn(20)  # connections, routes and prepared statements

    def turn(self, count: int) -> tuple[float, float]:
        """Return the transactions per second of the servers' CPU time, and per second."""
        before_s, started = self._store.cpu_s(), time.monotonic()
        calls = [caller.submit(_run_caller, count) for caller in self._callers]
        self._done = sum((call.result() for call in calls), Counter())
        elapsed_s = time.monotonic() - started
        used_s = self._store.cpu_s() - before_s - self._idle_share * elapsed_s
        return count * CALLERS / used_s, count * CALLERS / elapsed_s

    def check(self) -> None:
        if found := violations(self._db, self._size, self._done):
            raise RuntimeError(f"These consistency conditions do not hold: {found}")


def orders(effort: Effort) -> Iterator[str]:
    size, count = Size(items=effort.scaled(Size.items, 100)), effort.scaled(TURN)
    yield f"""The workload is derived from TPC-C, and its figures are not TPC-C results. {CALLERS} blocking callers run
        the standard mix without pauses, {CALLERS * count:,} transactions in a turn, on {size.warehouses} warehouses
        with {size.items:,} items. The rows start in files, and fit into the page cache. The warehouse is the tag, so
        most transactions write one shard, and orders read their items from many. PostgreSQL uses `SERIALIZABLE`,
        prepared statements and, for three copies, two synchronous standbys. What idle servers use is subtracted."""
    cpu_rates, rates = {}, {}
    for title, (layout, cluster, options) in SETUPS.items():
        note(title)
        with cluster() as ours, postgres_store(**options, settings=SETTINGS) as peer, ExitStack() as stack:
            sides = [OrdersContender(stack, ours, layout, size), OrdersContender(stack, peer, None, size)]
            results = effort.turns(methodcaller("turn", count), sides)
            for side in sides:
                side.check()
        cpu_rates[title] = [[rate for rate, _ in turns] for turns in results]
        rates[title] = [[rate for _, rate in turns] for turns in results]
    yield comparison("transactions per second of server CPU time", ["PostgreSQL"], cpu_rates)
    yield comparison("transactions per second", ["PostgreSQL"], rates)
