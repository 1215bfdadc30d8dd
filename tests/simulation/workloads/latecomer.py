"""`Latecomer`: a caller whose requests are overtaken by their own retries.

In each round, the connection of one request breaks while that is still on its way, to the router or to a node. The call
is retried and returns, and the caller writes its keys again. The first copy then arrives, and must change nothing.
"""

import asyncio
from itertools import count, cycle, product

from shardkv import AsyncClient, WriteBatch
from tests.simulation.world import network, scheduler
from tests.simulation.world.scheduler import rng

ROUTER = "router-4"
"""No other program uses it, so no other request is late."""
LATE_S = 0.3
KEYS = 6
"""Enough for most shards of a hash keyspace to have one."""


class Latecomer:
    """Requires a story that expects calls to fail."""

    def __init__(self, story):
        self._story = story
        self._numbers = count()
        story.cluster.add_machine(ROUTER)

    async def run(self, is_over):
        # Range deletes have rules of their own. All other writes have write ids.
        writes = [*rng.sample([_put, _delete, _pop, _incr, _delete_many, _batch, _transact], 3), _delete_range]
        writes.append(_delete_range_at_a_rate)
        rounds = [*product(writes, ["router", "node"])]
        clients = [AsyncClient(f"{ROUTER}:1", timeout=2, direct=each) for each in (False, True)]
        for write, target in cycle(rng.sample(rounds, len(rounds))):
            if is_over() or self._story.faults.is_healed:
                return
            db = clients[target == "node" and rng.random() < 0.5]
            await self._story.clients.attempt(self._overtake(db, write, target), what="a call with a late request")
            await asyncio.sleep(0.02)

    async def read_everything(self):
        """Each round has read its keys."""

    async def _overtake(self, db, write, target):
        prefix = b"%c-late-%d" % (rng.choice(b"19dhjprw"), next(self._numbers))
        keys, started_at = [prefix + b"/%d" % each for each in range(KEYS)], scheduler.peek()
        await db.put_many(dict.fromkeys(keys, b"1"))
        with network.late_request(prefix, {ROUTER, scheduler.current().name}, target, LATE_S) as arrivals:
            await write(db, prefix + b"/", keys)
        await db.put_many(rows := dict.fromkeys(keys, b"100"))
        for arrives_at in arrivals:
            await asyncio.sleep(arrives_at + 0.05 - scheduler.peek())
        self._story.cluster.history.checked_calls += 1
        if (found := await db.get_many(keys)) != rows:
            finding = f"A late copy of {write.__name__} has changed keys after the call returned: {found}."
            changed = [key for key in keys if found[key] != rows[key]]
            self._story.cluster.history.suspect(finding, since=started_at, keys=changed)
        await db.delete_many(keys)


async def _put(db, prefix, keys):
    await db.put(keys[0], b"2")


async def _delete(db, prefix, keys):
    await db.delete(keys[0])


async def _pop(db, prefix, keys):
    await db.pop(keys[0])


async def _incr(db, prefix, keys):
    await db.incr(keys[0])


async def _delete_many(db, prefix, keys):
    await db.delete_many(keys)


async def _batch(db, prefix, keys):
    batch = WriteBatch()
    for key in keys:
        batch.put(key, b"2")
    await db.write(batch, atomic=rng.random() < 0.5)


async def _transact(db, prefix, keys):
    async def add(tx):
        for key in keys:
            tx.add(key)

    await db.transact(add)


async def _delete_range(db, prefix, keys):
    await db.delete_range(prefix=prefix)


async def _delete_range_at_a_rate(db, prefix, keys):
    """The steps of `shardkv delete-range --rate`."""
    async for _ in db._delete_range_in_steps(b"", None, prefix=prefix, limit=None, all=False, step_keys=KEYS // 2):
        pass
