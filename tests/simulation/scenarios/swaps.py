"""A restore replaces a keyspace with so many shards that its swap takes several transactions."""

import asyncio
from unittest.mock import patch

from shardkv import AsyncClient
from shardkv.control.commands import restore
from shardkv.control.shards import meta_txn
from tests.simulation.story import Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, SPARE, Shape
from tests.simulation.world.redis_connection import RedisConnection

ROWS = {b"row-%d" % number: b"1" for number in range(8)}
KEYSPACE = "1"
"""Database 1 of Redis, which reads as empty while its keyspace does not exist."""


async def _scan(db):
    return {key: value async for key, value in db.scan()}


async def _snapshot(db):
    async with db.snapshot() as snapshot:
        return await snapshot.count()


async def _redis(*words):
    connection = RedisConnection()
    try:
        await connection.call("SELECT", "1")
        return await connection.call(*words)
    finally:
        connection.close()


async def _info(db):
    return b"db1:keys=8," in await _redis("INFO", "keyspace")


CALLS = {
    "get": (lambda db: db.get_many([*ROWS]), ROWS),
    "scan": (_scan, ROWS),
    "count": (lambda db: db.count(), 8),
    "delete_range": (lambda db: db.delete_range(prefix="none"), 0),
    "transaction": (lambda db: db.transact(lambda tx: tx.count()), 8),
    "snapshot": (_snapshot, 8),
    "MGET": (lambda db: _redis("MGET", "row-1", "none"), [b"1", None]),
    "KEYS": (lambda db: _redis("KEYS", "row-1*"), [b"row-1"]),
    "DBSIZE": (lambda db: _redis("DBSIZE"), 8),
    "INFO": (_info, True),
}


def readers_wait_for_a_long_swap():
    story = Story(Shape(nodes=2, replicas=1, shards=1))
    story.clients.stop()
    story.admin.create_keyspace(KEYSPACE, shards=12)
    loop, results = scheduler.Loop("readers"), {}

    async def fill():
        async with AsyncClient(ROUTERS, keyspace=KEYSPACE, timeout=10) as db:
            await db.put_many(ROWS)

    async def read():
        await asyncio.sleep(0.05)  # the routers hear of it
        async with AsyncClient(ROUTERS, keyspace=KEYSPACE, timeout=10) as db:
            found = await asyncio.gather(*(call(db) for call, _ in CALLS.values()), return_exceptions=True)
        results.update(zip(CALLS, found, strict=True))

    def swap_slowly(builder, *arguments):
        if builder.topology.keyspace_documents[KEYSPACE].restoring:
            if not stalled_at:
                stalled_at.append(scheduler.peek())
                loop.create_task(read())
            if scheduler.peek() < stalled_at[0] + 1:
                return
        swap(builder, *arguments)

    story.wait(loop.create_task(fill()).done)
    story.admin.create_backup(SPARE / "swapped", keyspaces=[KEYSPACE])
    swap, stalled_at = restore.swap_some, []
    with patch.object(meta_txn, "FULL_COMPARES", 8), patch.object(restore, "swap_some", swap_slowly):
        story.admin.restore_backup(SPARE / "swapped", replace=True)
    story.wait(lambda: results)
    wrong = {name: results[name] for name, (_, right) in CALLS.items() if results[name] != right}
    expect(not wrong, f"Readers do not wait for the swap: {wrong}")
    return story
