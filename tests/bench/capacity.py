"""The calls per second of one fully used node: `python -m tests.bench.capacity`, for docs/capacity.md. Needs root.

Three nodes have three replicas, TLS and a login. Each gets a fifth of a core, so that one program can keep them busy.
Every caller has a client of its own, so no calls share a request. The cluster's rate is divided by the cores of all
nodes together. The last column shows whether the nodes were the limit. The turns are too short for flushes.
"""

import argparse
import asyncio
import random
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace

import uvloop

from shardkv import AsyncClient, Client
from tests.bench.figures import spread, table
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import BenchStore, networked
from tests.worlds import flood
from tests.worlds.control_groups import ControlGroup

NODES, SHARDS = 3, 24
CORES = 0.2
"""The quota of a node. With less, it pauses for so long that clients reconnect and log in again."""
TAGS, PAGE_ROWS = 500, 20
ACCOUNTS = 20_000
"""So many that transfers seldom conflict."""
LEASED = "get, with read leases"


async def page(db: AsyncClient, **bounds: bytes) -> None:
    assert len([row async for row in db.scan(**bounds, limit=PAGE_ROWS)]) == PAGE_ROWS


async def transfer(db: AsyncClient) -> None:
    keys = [b"account:%d" % number for number in random.sample(range(ACCOUNTS), 2)]

    async def move(tx):
        balances = await tx.get_many(keys)
        for key, amount in zip(keys, (-1, 1), strict=True):
            tx.put(key, b"%d" % (int(balances[key]) + amount))

    await db.transact(move)


KINDS = {
    "get": flood.KINDS["get"],
    LEASED: flood.KINDS["get"],
    "page within a `{tag}`": lambda db: page(db, prefix=b"{%d}" % random.randrange(TAGS)),
    "page from all shards": lambda db: page(db, start=flood.key()),
    "put": flood.KINDS["put"],
    "transfer between two keys": transfer,
}


def load(store: BenchStore) -> None:
    with Client(store.address, timeout=TIMEOUT_S) as db:
        db.put_many({b"user:%06d" % number: flood.VALUE for number in range(flood.ROWS)})
        db.put_many({b"{%d}%d" % (tag, row): flood.VALUE for tag in range(TAGS) for row in range(PAGE_ROWS)})
        db.put_many({b"account:%d" % number: b"1000" for number in range(ACCOUNTS)})
    store.admin.compact()


async def turn(nodes: BenchStore, clients: list[AsyncClient], kind: str, seconds: float) -> tuple[float, float]:
    """Return the calls per second for each core of the quota, and the percentage of the quota that the nodes used."""

    async def caller(db: AsyncClient) -> int:
        calls = 0
        while time.monotonic() < started + seconds:
            await KINDS[kind](db)
            calls += 1
        return calls

    before_s, started = nodes.cpu_s(), time.monotonic()
    calls = sum(await asyncio.gather(*map(caller, clients)))
    quota_s = NODES * CORES * (time.monotonic() - started)
    return calls / quota_s, 100 * (nodes.cpu_s() - before_s) / quota_s


async def measure(store: BenchStore, options: argparse.Namespace) -> list[list[str]]:
    nodes = replace(store, pids=store.pids[1:-1])
    rows = []
    async with AsyncExitStack() as stack:
        groups = [stack.enter_context(ControlGroup(cores=1)) for _ in nodes.pids]
        for group, pid in zip(groups, nodes.pids, strict=True):
            group.add_with_children(pid)
        clients = [AsyncClient(store.address, timeout=TIMEOUT_S) for _ in range(options.callers)]
        await flood.connect_to_nodes([await stack.enter_async_context(db) for db in clients])
        for kind in KINDS:
            store.set_read_leases(on=kind == LEASED)
            await turn(nodes, clients, kind, options.seconds / 8)  # fills the caches
            with ExitStack() as limits:
                for group in groups:
                    group.limit_cpu(CORES)
                    limits.callback(group.limit_cpu, 0)
                turns = [await turn(nodes, clients, kind, options.seconds) for _ in range(options.turns)]
            rows.append([kind, *map(spread, zip(*turns, strict=True))])
    return rows


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callers", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=2, help="of a turn")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args(arguments)
    with networked(NODES, shards=SHARDS) as store:
        load(store)
        rows = uvloop.run(measure(store, options))
    print(table(["call", "per second and node", "% of the quota used"], rows))


if __name__ == "__main__":
    main()
