"""A range keyspace beside a hash keyspace, with the default settings. `busy_nodes` and `costs` need root."""

import multiprocessing
import os
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import batched, islice
from operator import methodcaller
from statistics import median

import psutil

from shardkv import Client, Table
from tests.bench import spread, tpcc
from tests.bench.figures import Effort, ratio, repeat, rounded, table
from tests.bench.report import note
from tests.bench.stores import SETTLE_TIMEOUT_S, BenchStore, launched
from tests.worlds.control_groups import ControlGroup
from tests.worlds.tpcc.data import Size
from tests.worlds.tpcc.layouts import Tables, TaggedKeys, UntaggedKeys
from tests.worlds.waiting import until

KINDS = "range", "hash"
TIMEOUT_S = 120
VALUE_BYTES, USER_KEYS, GROUP_RECORDS = 500, 100, 50
USERS_PER_MB = 1_000_000 // (VALUE_BYTES * USER_KEYS)
TURN_CALLS = 150
SIZES = (20, 10_000), (150, 300_000)
"""Megabytes of plain keys, and records of the table."""
NODE_CORES, CALLERS = 0.2, 12
"""With this quota, two cores have room for three busy nodes and their callers."""
BUSY_MB, BUSY_AFTER_S, TURN_S = 10, 60, 4
LOAD_MB = 600


def _key(user: int, number: int) -> str:
    return f"event:{user:06}:{number:04}"


def _value() -> str:
    return os.urandom(VALUE_BYTES // 2).hex()


def _fill(db: Client, users: int) -> None:
    for some in batched(range(users), USERS_PER_MB, strict=False):
        db.put_many({_key(user, number): _value() for user in some for number in range(USER_KEYS)})


def _settle(store: BenchStore) -> None:
    """Wait for the splits, moves and compactions that writes have caused."""

    def is_done() -> bool:
        store.settle()
        return all(job.ended for job in store.admin.jobs())

    until(is_done, timeout_s=SETTLE_TIMEOUT_S, what="the end of all jobs")


def _compared(unit: str, rows: dict[str, list[list[float]]]) -> str:
    """A row has the figures of each of `KINDS`."""
    lines = [[title, *(rounded(median(each)) for each in sides), ratio(*sides)] for title, sides in rows.items()]
    return table([unit, *KINDS, "range / hash"], lines)


# The CPU time of calls


@dataclass
class Invoice:
    customer: int
    number: int
    state: int
    code: str | None
    note: str = "n" * 150


INVOICES = Table("invoices", Invoice, key=("customer", "number"), indexes={"state": "state"}, unique={"code": "code"})


class Shop:
    """A loaded keyspace with plain keys and a table. No key has a tag."""

    def __init__(self, db: Client, users: int, records: int) -> None:
        self.db, self.table = db, db.table(INVOICES)
        self._users, self._records, self._groups = users, records, records // GROUP_RECORDS
        _fill(db, users)
        self.table.load(Invoice(n % self._groups, n, n // GROUP_RECORDS, None) for n in range(records))

    def prefix(self) -> str:
        return _key(random.randrange(self._users), 0).removesuffix("0000")

    def adjacent(self, count: int) -> list[str]:
        user = random.randrange(self._users)
        return [_key(user, number) for number in range(count)]

    def scattered(self, count: int) -> list[str]:
        return [_key(random.randrange(self._users), number) for number in range(count)]

    def group(self) -> int:
        return random.randrange(self._groups)

    def put_record(self, code: str | None) -> None:
        number = random.randrange(self._records)
        self.table.put(Invoice(number % self._groups, number, self.group(), code))

    def put_many(self, keys: list[str]) -> None:
        self.db.put_many(dict.fromkeys(keys, _value()))

    def batch(self, keys: list[str]) -> None:
        with self.db.batch() as writes:
            for key in keys:
                writes.put(key, _value())

    def swap(self, keys: list[str]) -> None:
        self.db.transact(lambda tx: tx.put_many(dict(zip(reversed(keys), tx.get_many(keys).values(), strict=True))))


CALLS: dict[str, Callable[[Shop], object]] = {
    "`get`": lambda shop: shop.db.get(*shop.scattered(1)),
    "`put`": lambda shop: shop.db.put(*shop.scattered(1), _value()),
    "`get_many` of 100 random keys": lambda shop: shop.db.get_many(shop.scattered(100)),
    "`put_many` of 100 random keys": lambda shop: shop.put_many(shop.scattered(100)),
    "transaction of 2 random keys": lambda shop: shop.swap(shop.scattered(2)),
    "`scan` of 20": lambda shop: list(shop.db.scan(prefix=shop.prefix(), limit=20, reverse=True)),
    "`count` of 100": lambda shop: shop.db.count(prefix=shop.prefix()),
    "`get_many` of 100 adjacent keys": lambda shop: shop.db.get_many(shop.adjacent(100)),
    "`put_many` of 100 adjacent keys": lambda shop: shop.put_many(shop.adjacent(100)),
    "`batch` of 5 adjacent keys": lambda shop: shop.batch(shop.adjacent(5)),
    "transaction of 2 adjacent keys": lambda shop: shop.swap(shop.adjacent(2)),
    "table: page of an index": lambda shop: shop.table.index("state").page(shop.group(), limit=20),
    "table: page of a customer": lambda shop: shop.table.page(shop.group(), limit=20),
    "table: `put` with an index entry": lambda shop: shop.put_record(None),
    "table: `put` with a unique value": lambda shop: shop.put_record(os.urandom(8).hex()),
}


def _cost_us(store: BenchStore, idle_share: float, call: Callable[[Shop], object], count: int, shop: Shop) -> float:
    servers_s = store.cpu_s()
    own_s, started = time.process_time(), time.monotonic()
    for _ in range(count):
        call(shop)
    used_s = time.process_time() - own_s - idle_share * (time.monotonic() - started)
    return 1e6 * (used_s + store.cpu_s() - servers_s) / count


def calls(effort: Effort) -> Iterator[str]:
    count = effort.scaled(TURN_CALLS, 10)
    yield f"""One blocking caller uses a keyspace of each kind, on three nodes with one copy. Values have {VALUE_BYTES}
        bytes, the rows start in files, and no key has a tag. A turn has {count} calls. The time is that of the caller
        and all servers, less what idle servers use. **In this section's tables of CPU time, lower is better.**"""
    for megabytes, records in SIZES:
        users, records = effort.scaled(megabytes * USERS_PER_MB), effort.scaled(records, GROUP_RECORDS)
        with launched() as store, ExitStack() as stack:
            shops = []
            for kind in KINDS:
                note(f"loading the {kind} keyspace")
                store.admin.create_keyspace(kind, partition=kind)
                db = stack.enter_context(Client(store.address, keyspace=kind, timeout=TIMEOUT_S))
                shops.append(Shop(db, users, records))
            _settle(store)
            store.admin.compact()
            idle_share, rows = store.core_share(2), {}
            for title, call in CALLS.items():
                for shop in shops:
                    _cost_us(store, idle_share, call, count // 3, shop)  # routes and caches
                rows[title] = effort.turns(partial(_cost_us, store, idle_share, call, count), shops)
            shards = len(store.admin.shards("range"))
        yield _compared(f"µs of CPU time; {users / USERS_PER_MB:g} MB, {records:,} records, {shards} ranges", rows)


# Rates of busy nodes

_clients: list[Client] = []
"""In the process of a caller: its only one."""


def _start_caller(address: str) -> None:
    _clients.append(Client(address, timeout=TIMEOUT_S))


def _caller_rate(call: Callable[[Client], object], seconds: float) -> float:
    done, elapsed_s = repeat(partial(call, *_clients), seconds)
    return done / elapsed_s


class LimitedCluster:
    """A cluster whose nodes each get a CPU quota, and a process for each caller, until `stack` is closed."""

    def __init__(self, stack: ExitStack, *options: str, users: int = 0) -> None:
        groups = [stack.enter_context(ControlGroup(cores=NODE_CORES)) for _ in range(3)]
        self.store = stack.enter_context(launched(*options))
        [launcher] = self.store.pids
        nodes = [each for each in psutil.Process(launcher).children() if "shardkv_node" in each.cmdline()]
        with Client(self.store.address, timeout=TIMEOUT_S) as db:
            _fill(db, users)
        for group, node in zip(groups, nodes, strict=True):
            group.add_with_children(node.pid)
        forks = multiprocessing.get_context("forkserver")
        forks.set_forkserver_preload([__name__])
        self._callers = [
            stack.enter_context(ProcessPoolExecutor(1, forks, _start_caller, (self.store.address,)))
            for _ in range(CALLERS)
        ]

    def rate(self, call: Callable[[Client], object], seconds: float) -> float:
        return sum(turn.result() for turn in [each.submit(_caller_rate, call, seconds) for each in self._callers])


def _get_or_put(users: int, db: Client) -> None:
    key = _key(random.randrange(users), random.randrange(USER_KEYS))
    if random.random() < 0.5:
        db.get(key)
    else:
        db.put(key, _value())


def _put_ascending(db: Client) -> None:
    db.put(f"time:{time.time_ns()}", _value())


def _sell(db: Client) -> None:
    def sell(tx) -> None:
        tx.put(f"order:{{shop}}:{os.urandom(8).hex()}", "paid")
        tx.add("sold:{shop}", 1)

    db.transact(sell)


def busy_nodes(effort: Effort) -> Iterator[str]:
    users, after_s = effort.scaled(BUSY_MB * USERS_PER_MB), BUSY_AFTER_S * effort.scale
    call, turn_s = partial(_get_or_put, users), TURN_S * effort.scale
    with ExitStack() as stack:
        hashed = LimitedCluster(stack, "--partition=hash", users=users)
        hashed.rate(call, turn_s)
        ranged = LimitedCluster(stack, "--partition=range", users=users)
        ranged.rate(call, after_s)
        shards = len(ranged.store.admin.shards())
        rates = effort.turns(methodcaller("rate", call, turn_s), [ranged, hashed])
    yield f"""Each of three nodes has a quota of {NODE_CORES} cores, so that {CALLERS} blocking callers keep them busy.
        The keyspace has {users / USERS_PER_MB:g} MB. The turns start {after_s:g} s after the calls began, when the
        range keyspace had {shards} shards."""
    yield _compared("calls per second", {"gets and puts of random keys": rates})


def costs(effort: Effort) -> Iterator[str]:
    yield """With the same quotas, these calls favor a hash keyspace. The counter and the orders share a tag. The range
        keyspace is split between their prefixes, as a large one would be."""
    workloads = {"puts of ascending keys": _put_ascending, "transactions with an order and a busy counter": _sell}
    with ExitStack() as stack:
        sides = [
            LimitedCluster(stack, "--partition=range", "--split-at=p", "--split-at=t"),
            LimitedCluster(stack, "--partition=hash"),
        ]
        rows = {}
        for title, call in workloads.items():
            turn = methodcaller("rate", call, TURN_S * effort.scale)
            for side in sides:
                turn(side)
            rows[title] = effort.turns(turn, sides)
    yield _compared("calls per second", rows)


# A load, and the workload derived from TPC-C


def _load_cpu_s(rows: int, kind: str) -> float:
    note(f"loading the {kind} keyspace")
    with launched(f"--partition={kind}") as store, Client(store.address, timeout=TIMEOUT_S) as db:
        idle_share = min(store.core_share(1) for _ in range(2))
        before_s, started = store.cpu_s(), time.monotonic()
        for keys in batched(islice(spread.tenants(random.Random(0)), rows), spread.BATCH_ROWS, strict=False):
            db.put_many({key: os.urandom(spread.ROW_BYTES - len(key)) for key in keys})
        _settle(store)
        return store.cpu_s() - before_s - idle_share * (time.monotonic() - started)


def load(effort: Effort) -> Iterator[str]:
    megabytes = effort.scaled(LOAD_MB)
    yield f"""One caller writes the events of {spread.TENANTS} tenants of unequal sizes into a new cluster, in batches
        of {spread.BATCH_ROWS}. The time includes the splits, moves and compactions that follow."""
    times = effort.turns(partial(_load_cpu_s, megabytes * 1_000_000 // spread.ROW_BYTES), KINDS)
    yield _compared("seconds of server CPU time", {f"loading {megabytes} MB": times})


def orders(effort: Effort) -> Iterator[str]:
    size, count = Size(items=effort.scaled(Size.items, 100)), effort.scaled(tpcc.TURN)
    yield f"""This is [the workload derived from TPC-C](#transactions), with {size.items:,} items, on three nodes with
        one copy."""
    rows = {}
    for title, layout in {"keys without tags": UntaggedKeys, "keys with tags": TaggedKeys, "tables": Tables}.items():
        note(title)
        with ExitStack() as stack:
            stores = [stack.enter_context(launched(f"--partition={kind}")) for kind in KINDS]
            sides = [tpcc.OrdersContender(stack, store, layout, size) for store in stores]
            _settle(stores[0])
            results = effort.turns(methodcaller("turn", count), sides)
            for side in sides:
                side.check()
        rows[title] = [[cpu_rate for cpu_rate, _ in turns] for turns in results]
    yield _compared("transactions per second of server CPU time", rows)
