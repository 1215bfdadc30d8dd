"""Plain calls with three replicas, beside three members of etcd."""

import asyncio
import itertools
import time
from collections.abc import Iterator
from functools import partial

from shardkv import AsyncClient
from tests.bench.figures import Effort, comparison
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, scratch
from tests.bench.stores import networked
from tests.worlds.etcd import HOST, etcd_world

TURN_S = 1.5
CALLS = {"put": lambda db, key: db.put(key, VALUE), "get": lambda db, key: db.get(key)}


async def calls_per_s(db, call, tasks, seconds):
    async def work():
        while True:
            await call(db, KEYS[next(numbers) % len(KEYS)])
            if time.monotonic() > started + seconds:
                return

    numbers, started = itertools.count(), time.monotonic()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return next(numbers) / (time.monotonic() - started)


async def fill(connect):
    async with connect() as db:
        for start in range(0, len(KEYS), 100):
            await asyncio.gather(*(db.put(key, VALUE) for key in KEYS[start : start + 100]))


def turn(name, tasks, seconds, connect):
    async def run():
        async with connect() as db:
            await calls_per_s(db, CALLS[name], tasks, seconds / 4)  # opens the connections
            return await calls_per_s(db, CALLS[name], tasks, seconds)

    return asyncio.run(run())


def etcd(effort: Effort) -> Iterator[str]:
    import aetcd

    yield """Three replicas on three nodes and `AsyncClient` run against three etcd members and `aetcd`, which talks to
        the leader. Both use TCP without TLS, and their gets are linearizable."""
    rows = {}
    with scratch() as directory, etcd_world(directory, 3) as members:
        theirs = partial(aetcd.Client, HOST, members.clients[members.leader()])
        asyncio.run(fill(theirs))
        with networked(3, secure=False) as cluster:
            ours = partial(AsyncClient, cluster.address, timeout=TIMEOUT_S)
            asyncio.run(fill(ours))
            for leases, names in (("", ["put", "get"]), (" with [read leases](replication.md#read-leases)", ["get"])):
                cluster.set_read_leases(on=bool(leases))
                for name, (tasks, callers) in itertools.product(names, {1: "one caller", 64: "64 callers"}.items()):
                    figures = effort.turns(partial(turn, name, tasks, TURN_S * effort.scale), [ours, theirs])
                    rows[f"{name}{leases}, {callers}"] = figures
    yield comparison("calls per second", ["etcd"], rows)
