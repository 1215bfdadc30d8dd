"""Transactions with three replicas, against three etcd members and PostgreSQL with two synchronous standbys.

    python -m tests.bench.transactions [--scale 1] [PART...]

All sync every write. Values have 100 bytes; contenders take turns. `--scale` multiplies the duration of a round.
"""

import asyncio
import itertools
import time
from bisect import bisect_right
from contextlib import AsyncExitStack, ExitStack, chdir
from unittest.mock import patch

from shardkv import AsyncClient
from shardkv.topology.tokens import hash_token
from tests.bench import postgres
from tests.bench.replica_speed import CALLS, calls_per_s
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, cluster, scratch, show
from tests.bench.report import LESS, RATE, WITHIN
from tests.bench.runner import run_parts
from tests.bench.transaction_contenders import Etcd, Ours, Postgres
from tests.worlds.etcd import etcd_world
from tests.worlds.releases import release

ROUNDS, ROUND_S = 3, 0.4
CALLERS = (1, 64)
BEFORE_TRANSACTIONS = "a31cc32d"
TAGGED = [[b"user:{%07d}:%d" % (number, side) for side in (0, 1)] for number in range(1000)]
HOT = [[b"hot"]]
OTHER_KEYS = [b"other:%d" % number for number in range(400)]
TRANSFERS_PER_S = 50


def _pairs_across_shards(admin, keys=KEYS):
    starts = [shard.start for shard in admin.shards("default")]
    pairs = [keys[first : first + 2] for first in range(0, len(keys), 2)]
    return [pair for pair in pairs if len({bisect_right(starts, hash_token(key)) for key in pair}) == 2]


async def _measure(contender, call, pairs, callers, seconds):
    """Return calls per second, and the duration of the slowest one."""
    next_pair, slowest_s = itertools.cycle(pairs).__next__, 0.0

    async def timed(*_):
        nonlocal slowest_s
        started = time.monotonic()
        await call(contender, next_pair())
        slowest_s = max(slowest_s, time.monotonic() - started)

    return await calls_per_s(None, timed, callers, seconds), slowest_s


def peers(scale):
    """Transfers, transactions in one shard, atomic batches, reads and a hot key."""
    with ExitStack() as servers:
        world, admin = servers.enter_context(cluster())
        members = servers.enter_context(etcd_world(servers.enter_context(scratch()), 3))
        sql = servers.enter_context(postgres.postgres()) if postgres.programs() else None
        if sql is None:
            print("PostgreSQL is skipped: install the Debian package postgresql.")
        port = members.clients[members.leader()]
        asyncio.run(_against_peers(world.address, port, sql, _pairs_across_shards(admin), scale * ROUND_S))


async def _against_peers(address, etcd_port, sql, across, seconds):
    works = [
        ("transfer across two shards", across, lambda each, keys: each.update(keys, keys), {1: 0.5, 64: 0.55}),
        ("within one shard", TAGGED, lambda each, keys: each.update(keys[:1], keys), {1: 1.0, 64: 1.6}),
        ("atomic batch across two shards", across, lambda each, keys: each.write(keys), {1: 0.45, 64: 0.7}),
        ("read of two keys", across, lambda each, keys: each.read(keys), {1: 0.8, 64: 1.2}),
        ("one hot key", HOT, lambda each, keys: each.update(keys, keys), {64: 5}),
    ]
    keys = list(itertools.chain(*across, *TAGGED, *HOT))
    async with AsyncExitStack() as stack:
        opened = [Ours.connect(address, keys), Etcd.connect(etcd_port, keys)]
        opened += [Postgres.connect(sql, keys, max(CALLERS))] if sql else []
        contenders = [await stack.enter_async_context(each) for each in opened]
        for contender in contenders:  # connections, routes, prepared statements
            await _measure(contender, works[0][2], across, max(CALLERS), seconds)
        for title, pairs, call, targets in works:
            for callers, target in targets.items():
                duration_s = seconds * (4 if pairs is HOT else 1)
                rounds = [
                    [await _measure(each, call, pairs, callers, duration_s) for each in contenders]
                    for _ in range(ROUNDS)
                ]
                ours, etcd, *others = [[rate for rate, _ in column] for column in zip(*rounds, strict=True)]
                show(f"{title}, {callers}: calls/s against etcd", RATE, target, ours, etcd)
                for other in others:
                    show("  against PostgreSQL", RATE, None, ours, other)
                if pairs is HOT:
                    show("  our slowest call, s", WITHIN, 1, [max(each[0][1] for each in rounds)])


def beside(scale):
    """Plain calls beside transfers on other keys, against the same calls beside as many plain reads and writes."""
    with cluster() as (world, admin):
        asyncio.run(_beside_transfers(world.address, _pairs_across_shards(admin, OTHER_KEYS), scale * ROUND_S))


async def _beside_transfers(address, pairs, seconds):
    async def plainly(each, keys):
        """The requests and syncs of a transfer, without its locks."""
        for _ in range(2):
            await each.db.get_many(keys)
        for key in (keys[1], *keys):
            await each.db.put(key, VALUE)

    async def rate_beside(load, call, callers):
        async with asyncio.TaskGroup() as tasks:
            measured = tasks.create_task(calls_per_s(db, call, callers, seconds / 2))
            while load and not measured.done():
                tasks.create_task(load(neighbor, next_pair()))
                await asyncio.wait([measured], timeout=1 / TRANSFERS_PER_S)
        return measured.result()

    next_pair, loads = itertools.cycle(pairs).__next__, (lambda each, keys: each.update(keys, keys), plainly, None)
    async with Ours.connect(address, OTHER_KEYS) as neighbor, AsyncClient(address, timeout=TIMEOUT_S) as db:
        await db.put_many(dict.fromkeys(KEYS, VALUE))
        await _measure(neighbor, loads[0], pairs, max(CALLERS), seconds / 2)
        await calls_per_s(db, CALLS["get"], 1, seconds / 2)
        for (name, call), callers in itertools.product(CALLS.items(), CALLERS):
            rounds = [[await rate_beside(load, call, callers) for load in loads] for _ in range(2 * ROUNDS + 1)]
            ours, equal_load, idle = zip(*rounds, strict=True)
            show(f"{name}, {callers}: beside transfers against beside plain calls", RATE, 0.9, ours, equal_load)
            show("  against an idle cluster", RATE, None, ours, idle)


def plain(scale):
    """Plain calls in a cluster without transactions, against release 0.2.0, with the same client."""
    program = release(BEFORE_TRANSACTIONS).shardkv
    with ExitStack() as servers:
        now, _ = servers.enter_context(cluster())
        with chdir("/"), patch("tests.worlds.cluster.shardkv", lambda *words: [program, *words]):
            before, _ = servers.enter_context(cluster())
        asyncio.run(_against_before(now.address, before.address, scale * ROUND_S))


async def _against_before(now, before, seconds):
    async with AsyncClient(now, timeout=TIMEOUT_S) as new, AsyncClient(before, timeout=TIMEOUT_S) as old:
        for db in (new, old):
            await db.put_many(dict.fromkeys(KEYS, VALUE))
            await calls_per_s(db, CALLS["get"], 1, seconds / 2)
        for (name, call), callers in itertools.product(CALLS.items(), CALLERS):
            rounds = [[await calls_per_s(db, call, callers, seconds / 2) for db in (new, old)] for _ in range(5)]
            show(f"{name}, {callers}: calls/s against 0.2.0", RATE, 0.98, *zip(*rounds, strict=True))


def pause(scale):
    """The time to open a snapshot, which includes its pause of writes, against the pause of a backup."""
    with cluster() as (world, admin), world.client(timeout=TIMEOUT_S) as db, scratch() as directory:
        db.put_many(dict.fromkeys(KEYS, VALUE))
        snapshots, backups = [], []
        for _ in range(3 * ROUNDS):
            backups.append(admin.create_backup(directory).pause_ms)
            started = time.monotonic()
            with db.snapshot():
                snapshots.append(1000 * (time.monotonic() - started))
        show("pause of writes: ms of a snapshot against a backup", LESS, 1.5, snapshots, backups)


PARTS = {part.__name__: part for part in (peers, beside, plain, pause)}


if __name__ == "__main__":
    run_parts(__doc__, PARTS)
