"""Watches against those of etcd through `aetcd`, with one copy and with three.

    python -m tests.bench.watch [--scale 1] [PART...]

Both sync every write. Values have 100 bytes; contenders take turns. One process writes and watches.
"""

import asyncio
import itertools
import statistics
import time
from contextlib import asynccontextmanager
from unittest import mock

import psutil

from shardkv import AsyncClient
from shardkv.loadgen.cpu import cpu_s
from shardkv.wire.watch import WAIT_MS_MAX
from tests.bench.replica_worlds import TIMEOUT_S, VALUE, cluster, scratch, show
from tests.bench.report import LESS, RATE, WITHIN
from tests.bench.runner import run_parts
from tests.worlds.etcd import HOST, etcd_world

ROUNDS, ROUND_S = 5, 0.4
BATCH, WRITERS, PUTS = 100, 4, 60
BACKLOG = 10_000
IDLE_WATCHERS = 10_000
PREFIXES = (b"%04d:" % number for number in itertools.count())


class Ours:
    def __init__(self, db):
        self.put, self.put_many, self._db = db.put, db.put_many, db

    async def watch(self, prefix):
        return await self._db.watch(prefix=prefix)

    async def position(self, prefix):
        async with await self.watch(prefix) as watch:
            return watch.cursor

    async def resume(self, prefix, position):
        return await self._db.watch(cursor=position)

    async def close(self, watch):
        await watch.close()


class Etcd:
    def __init__(self, client):
        self.put, self._client = client.put, client

    async def put_many(self, rows):
        await self._client.transaction([], [self._client.transactions.put(*row) for row in rows.items()], [])

    async def watch(self, prefix):
        return await self._client.watch_prefix(prefix)

    async def position(self, prefix):
        return (await self.put(b"position", b"")).header.revision

    async def resume(self, prefix, position):
        return await self._client.watch_prefix(prefix, start_revision=position + 1)

    async def close(self, watch):
        await watch.cancel()


@asynccontextmanager
async def _events(contender, opening):
    watch = await opening
    yield aiter(watch)
    await contender.close(watch)


def _rows(prefix, number):
    return {b"%s%05d" % (prefix, (number * BATCH + at) % BACKLOG): VALUE for at in range(BATCH)}


async def _latency_ms(contender, seconds):
    prefix, times = next(PREFIXES), []
    async with _events(contender, contender.watch(prefix)) as events:
        for number in range(PUTS):
            arrival = asyncio.ensure_future(_arrival(events))
            await asyncio.sleep(0.002)
            started = time.perf_counter()
            await contender.put(prefix + b"%d" % number, VALUE)
            times.append(await arrival - started)
    return 1000 * statistics.median(times)


async def _arrival(events):
    await anext(events)
    return time.perf_counter()


async def _write(contender, prefix, seconds):
    """Write batches for this long. Returns the number of rows."""

    async def write():
        while time.monotonic() < end:
            await contender.put_many(_rows(prefix, next(numbers)))

    numbers, end = itertools.count(), time.monotonic() + seconds
    await asyncio.gather(*(write() for _ in range(WRITERS)))
    return next(numbers) * BATCH


async def _live_per_s(contender, seconds):
    prefix, last = next(PREFIXES), []
    async with _events(contender, contender.watch(prefix)) as events:

        async def read():
            for count in itertools.count(1):
                await anext(events)
                if last and count >= last[0]:
                    return

        started, reading = time.monotonic(), asyncio.ensure_future(read())
        last.append(await _write(contender, prefix, seconds) + 1)
        await contender.put(prefix, VALUE)
        await reading
        return last[0] / (time.monotonic() - started)


async def _resumed_per_s(contender, seconds):
    position = await contender.position(prefix := next(PREFIXES))
    for number in range(BACKLOG // BATCH):
        await contender.put_many(_rows(prefix, number))
    started = time.monotonic()
    async with _events(contender, contender.resume(prefix, position)) as events:
        for _ in range(BACKLOG):
            await anext(events)
        return BACKLOG / (time.monotonic() - started)


async def _unwatched_per_s(contender, seconds):
    started = time.monotonic()
    return await _write(contender, next(PREFIXES), seconds) / (time.monotonic() - started)


async def _lock_and_put_ms(db):
    """Return the time from the start of a release until the waiter has the lock, and that of a put."""

    async def wait():
        async with db.lock("lock", ttl=60):
            return time.perf_counter()

    handovers, puts = [], []
    for _ in range(PUTS // 6):
        async with db.lock("lock", ttl=60):
            waiter = asyncio.ensure_future(wait())
            await asyncio.sleep(0.05)
            started = time.perf_counter()
            await db.put("other", VALUE)
            puts.append(time.perf_counter() - started)
            await asyncio.sleep(0.02)
            started = time.perf_counter()
        handovers.append(await waiter - started)
    return 1000 * statistics.median(handovers), 1000 * statistics.median(puts)


def _against_etcd(copies, scale):
    with cluster(replicas=copies) as (world, admin), scratch() as directory, etcd_world(directory, copies) as members:
        admin.create_keyspace("unwatched", replicas=copies)
        admin.wait_ready(timeout=TIMEOUT_S)
        asyncio.run(_compare(f"{copies} x", world.address, members.clients[members.leader()], scale * ROUND_S))


async def _compare(title, address, etcd_port, seconds):
    import aetcd

    async def rounds(*turns):
        results = [[await work(contender, seconds) for work, contender in turns] for _ in range(ROUNDS + 1)]
        return zip(*results[1:], strict=True)

    async with (
        AsyncClient(address, timeout=TIMEOUT_S) as db,
        AsyncClient(address, timeout=TIMEOUT_S, keyspace="unwatched") as other,
        aetcd.Client(HOST, etcd_port, options={"grpc.max_receive_message_length": -1}) as peer,
    ):
        ours, etcd = Ours(db), Etcd(peer)
        plain, live, theirs = await rounds((_unwatched_per_s, Ours(other)), (_live_per_s, ours), (_live_per_s, etcd))
        show(f"{title} live events/s against etcd", RATE, 1.5, live, theirs)
        show(f"{title} watched rows/s against our unwatched ones", RATE, 0.6, live, plain)
        show(
            f"{title} ms from put to event against etcd",
            LESS,
            1.25,
            *await rounds((_latency_ms, ours), (_latency_ms, etcd)),
        )
        resumed = await rounds((_resumed_per_s, ours), (_resumed_per_s, etcd))
        show(f"{title} events/s from an old cursor against etcd", RATE, 3, *resumed)
        locks = [await _lock_and_put_ms(db) for _ in range(ROUNDS)]
        show(f"{title} ms to hand on a lock against a put", LESS, 3, *zip(*locks, strict=True))


def one(scale):
    """One copy against one member."""
    _against_etcd(1, scale)


def three(scale):
    """Three replicas against three members."""
    _against_etcd(3, scale)


def idle(scale):
    """Router and nodes with idle watchers of single keys, against a cluster without any. Takes 150 seconds."""
    with (
        cluster(replicas=1) as (watched, _),
        cluster(replicas=1) as (plain, _),
        mock.patch("shardkv.client.core.watch.WAIT_MS_MIN", WAIT_MS_MAX),  # the wait of a watch that is no longer new
    ):
        asyncio.run(_idle(watched, plain, scale * ROUND_S))


def _server_pids(world):
    return [record["pid"] for record in world.records().values() if record["role"] in ("node", "router")]


async def _idle(watched, plain, seconds):
    def memory_mb():
        return sum(psutil.Process(pid).memory_info().rss for pid in _server_pids(watched)) / 1e6

    def extra_cpu_s():
        return sum(map(cpu_s, _server_pids(watched))) - sum(map(cpu_s, _server_pids(plain)))

    async with (
        AsyncClient(watched.address, timeout=TIMEOUT_S) as db,
        AsyncClient(plain.address, timeout=TIMEOUT_S) as other,
    ):
        await _puts_per_s(db, seconds), await _puts_per_s(other, seconds)
        title, before_mb, readers = f"{IDLE_WATCHERS:,} idle watchers", memory_mb(), []
        for first in range(0, IDLE_WATCHERS, 100):
            watches = await asyncio.gather(*(db.watch(b"idle:%d" % number) for number in range(first, first + 100)))
            readers += [asyncio.ensure_future(anext(watch)) for watch in watches]
        await asyncio.sleep(1)
        before_s, period_s = extra_cpu_s(), WAIT_MS_MAX / 1000
        await asyncio.sleep(period_s)  # each call is renewed once
        show(f"{title}: % of a core", WITHIN, 3, [100 * (extra_cpu_s() - before_s) / period_s])
        show(f"{title}: MB", WITHIN, 60, [memory_mb() - before_mb])
        rates = [[await _puts_per_s(each, seconds) for each in (db, other)] for _ in range(2 * ROUNDS)]
        show(f"{title}: puts/s against a cluster without", RATE, 0.9, *zip(*rates, strict=True))
        await db.put_many({b"idle:%d" % number: VALUE for number in range(IDLE_WATCHERS)})
        await asyncio.gather(*readers)


async def _puts_per_s(db, seconds):
    async def write():
        while time.monotonic() < started + seconds:
            await db.put(b"written:%d" % next(numbers), VALUE)

    numbers, started = itertools.count(), time.monotonic()
    await asyncio.gather(*(write() for _ in range(WRITERS)))
    return next(numbers) / (time.monotonic() - started)


PARTS = {part.__name__: part for part in (one, three, idle)}


if __name__ == "__main__":
    run_parts(__doc__, PARTS)
