"""Single calls with three replicas beside PostgreSQL, with read leases and gathered primaries, and without."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from tests.bench.figures import Effort, lease_comparison
from tests.bench.postgres import postgres_store
from tests.bench.stores import BenchStore, networked
from tests.bench.ycsb import YcsbContender, create_ranged
from tests.bench.ycsb_workloads import ACCOUNTS, PAGE_ROWS

RECORDS = 10_000
CALLERS = (8, 32)
READS = {
    "get": ("C", "default", 4800),
    f"{PAGE_ROWS} rows of a range keyspace": ("page", "ranged", 1600),
    f"{PAGE_ROWS} rows of a hash keyspace": ("page", "default", 480),
    "a transaction of three gets": ("audit", "default", 800),
}
WRITES = {
    "YCSB B: 5% puts": ("B", "default", 3200),
    "YCSB A: half puts": ("A", "default", 1600),
    "put": ("update", "default", 1280),
    "a transfer across shards": ("transfer", "default", 384),
}
"""The workload, our keyspace, and the calls of a turn. Reads run first, so that no flush falls into their turns."""
APPLIED_AFTER_S = 0.3
"""By then, followers and standbys have applied the writes of a turn."""
GATHERED_METHOD = """The columns "also gathered" show a second cluster with leases and
    [gathered primaries](replication.md#gathered-primaries), which stay on two nodes however busy these are."""


def turn(title: str, callers: int, effort: Effort, side: tuple[YcsbContender, bool]) -> float:
    """Return the calls per second of the servers' CPU time. `side`: a store, and whether it uses leases."""
    contender, has_leases = side
    workload, _, calls = (READS | WRITES)[title]
    store = contender.store
    store.set_read_leases(on=has_leases)
    before_s, started = store.cpu_s(), time.monotonic()
    calls = contender.run(workload, effort.scaled(calls), callers, writes_out=False)
    if title in WRITES:
        time.sleep(APPLIED_AFTER_S)
    idle_s = contender.idle_share * (time.monotonic() - started)
    return calls / (store.cpu_s() - before_s - idle_s)


def postgres(effort: Effort) -> Iterator[str]:
    records = effort.scaled(RECORDS)
    yield f"""Four nodes with three replicas run beside PostgreSQL with two synchronous standbys, all with TLS and a
        login. Blocking callers use {records:,} records of 1 KB, which start in files. A transfer reads and writes two
        of {ACCOUNTS:,} accounts, and transactions are serializable. What idle servers use is subtracted, and the turns
        are too short for most flushes and checkpoints."""
    yield """Without [read leases](replication.md#read-leases), shardkv confirms each read with its followers.
        PostgreSQL confirms no read, since it has no failover of its own."""
    yield GATHERED_METHOD
    tables = {callers: {} for callers in CALLERS}
    with networked() as ours, networked() as gathered, postgres_store(secure=True) as peer, ExitStack() as stack:

        def load(store: BenchStore, *kinds: str) -> dict[str, YcsbContender]:
            contenders = {kind: YcsbContender(stack, kind, store, records, max(CALLERS)) for kind in kinds}
            contenders[kinds[0]].run("open_accounts", 1, 1)
            contenders[kinds[0]].run("transfer", 2 * max(CALLERS), max(CALLERS))  # connects the nodes to each other
            if store.admin is not None:
                store.admin.compact()
            for contender in contenders.values():
                contender.warm_up(records // 2)
            return contenders

        create_ranged(ours)
        create_ranged(gathered)
        gathered.gather_primaries()
        usual, few = load(ours, "default", "ranged"), load(gathered, "default", "ranged")
        theirs = load(peer, "PostgreSQL")["PostgreSQL"]
        for title, (_, keyspace, _) in (READS | WRITES).items():
            sides = [(usual[keyspace], False), (usual[keyspace], True), (few[keyspace], True), (theirs, False)]
            for callers, rows in tables.items():
                rows[title] = effort.turns(partial(turn, title, callers, effort), sides)
    for callers, rows in tables.items():
        yield lease_comparison(f"calls per second of server CPU time, {callers} callers", "PostgreSQL", rows)
