"""`StaleReaders`: the check that a deposed primary reveals nothing (P7).

As soon as a shard has a new primary, they write a new key to it. They then look for that key in every way at once,
through clients that may still have the old routes. A call may fail, but none may miss the key.
"""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv import AsyncClient, errors
from tests.simulation.workloads.clients import TRANSACTION_FAILURES
from tests.simulation.world import network, scheduler
from tests.simulation.world.scheduler import rng

LETTERS = b"19dhjprw"
"""With which the keys start. They lie in all parts of a range keyspace."""
TIMEOUT_S = 1
ROUTER = "router-3"
"""No other program uses it."""
WATCH_FAILURES = (*TRANSACTION_FAILURES, errors.RoutingError)
"""A watch that cannot start in time raises the last error of its shard."""


class StaleReaders:
    def __init__(self, story):
        self._story = story
        self._numbers = count()
        story.cluster.add_machine(ROUTER)
        self._loop = scheduler.Loop("stale")
        self._loop.create_task(self._connect())

    def keep_routes(self, seconds):
        self._story.faults.strike("cut_from_meta", ROUTER, seconds)

    def isolate(self, name, seconds):
        """Cut a node from all but the readers. So no write gets stuck there, behind which their calls would wait."""
        others = {*self._story.cluster.machines, *network.peers_of(name)} - {name, ROUTER, self._loop.name}
        self._story.cluster.progress.on_trouble(seconds)
        self._story.faults.cut_links([(name, other)[::way] for other in sorted(others) for way in (1, -1)], seconds)

    async def _connect(self):
        self._writer = AsyncClient("router-2:1", timeout=TIMEOUT_S, direct=False)
        self._readers = [AsyncClient(f"{ROUTER}:1", timeout=TIMEOUT_S, direct=each) for each in (False, True)]
        self._story.cluster.observers.append(self._on_topology)

    def _on_topology(self, before, topology):
        view = topology.keyspaces.get("default")
        for shard in view.shards if view and not self._story.faults.is_healed else ():
            was = before.shards.get(shard.id)
            if was is not None and was.node != shard.node:
                keys = [b"%c-fresh-%d" % (letter, next(self._numbers)) for letter in LETTERS * 3]
                if own := [key for key in keys if view.shard_for(key).id == shard.id]:
                    self._loop.create_task(self._story.clients.attempt(self._probe(rng.choice(own))))

    async def _probe(self, key):
        since, version = scheduler.peek(), await self._writer.put(key, b"fresh")
        reads = [_get, _get_many, _scan, _scan_many, _count, _transact, _snapshot, _watch]
        await asyncio.gather(
            *(self._look(way, key, version, since) for way in reads),
            self._look(rng.choice([_expire, _check]), key, version, since, after_s=0.05),  # it gets stuck
        )

    async def _look(self, way, key, version, since, after_s=0):
        async def look():
            await asyncio.sleep(after_s)
            self._story.cluster.history.checked_calls += 1
            if not await way(rng.choice(self._readers), key, version):
                finding = f"After a failover, {way.__name__} misses the acknowledged {key}."
                self._story.cluster.history.suspect(finding, since=since, keys=[key])

        await self._story.clients.attempt(look(), expected=WATCH_FAILURES if way is _watch else TRANSACTION_FAILURES)


# Each of these returns whether it finds the key.


async def _get(db, key, version):
    return await db.get(key) is not None


async def _get_many(db, key, version):
    return (await db.get_many([key, key + b"-absent"]))[key] is not None


async def _scan(db, key, version):
    return [row async for row in db.scan(start=key, stop=key + b"\0\0")]


async def _scan_many(db, key, version):
    return any((await db.scan_many([(key, key + b"\0"), key + b"-absent"])).values())


async def _count(db, key, version):
    return await db.count(start=key, stop=key + b"\0\0")


async def _expire(db, key, version):
    return await db.expire(key, 3600)


async def _check(db, key, version):
    """A refusal writes nothing, but reveals as much as a read."""
    try:
        await db.delete(key, if_version=version - 1)
    except errors.ConditionFailed as error:
        return error.detail["found"] >= version
    return False


async def _transact(db, key, version):
    return await db.transact(lambda tx: tx.exists(key))


async def _snapshot(db, key, version):
    async with db.snapshot(prefix=key, keep=20) as snapshot:  # if the close is lost, it ends within CLEAN_UP_S
        return await snapshot.exists(key)


async def _watch(db, key, version):
    watch = await db.watch(start=key, stop=key + b"\0", initial=True)
    try:
        with suppress(errors.CursorExpired):
            for event in await watch.poll(TIMEOUT_S, limit=1):
                return event.kind != "ready"
        return True
    finally:
        await watch.close()
