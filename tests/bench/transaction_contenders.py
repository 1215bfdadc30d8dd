"""The same transactions for shardkv, etcd and PostgreSQL. Each retries its conflicts."""

import asyncio
from contextlib import asynccontextmanager

from shardkv import AsyncClient, WriteBatch
from tests.bench.replica_worlds import TIMEOUT_S, VALUE
from tests.worlds.etcd import HOST


class Ours:
    def __init__(self, db):
        self.db = db

    @classmethod
    @asynccontextmanager
    async def connect(cls, address, keys):
        async with AsyncClient(address, timeout=TIMEOUT_S) as db:
            await db.put_many(dict.fromkeys(keys, VALUE))
            yield cls(db)

    async def update(self, read, written):
        async def function(tx):
            await tx.get_many(read)
            tx.put_many(dict.fromkeys(written, VALUE))

        await self.db.transact(function)

    async def write(self, keys):
        batch = WriteBatch()
        batch.put_many(keys, [VALUE] * len(keys))
        await self.db.write(batch, atomic=True)

    async def read(self, keys):
        await self.db.transact(lambda tx: tx.get_many(keys))


class Etcd:
    """One request reads all keys, and one compares and writes them. Like etcd's STM, it retries without a pause."""

    def __init__(self, client):
        self._client, self._steps = client, client.transactions

    @classmethod
    @asynccontextmanager
    async def connect(cls, port, keys):
        import aetcd

        async with aetcd.Client(HOST, port) as client:
            contender = cls(client)
            for first in range(0, len(keys), 100):
                await contender.write(keys[first : first + 100])
            yield contender

    async def update(self, read, written):
        while True:
            revisions = await self.read(read)
            same = [self._steps.mod(key) == revision for key, revision in zip(read, revisions, strict=True)]
            if (await self._client.transaction(same, [self._steps.put(key, VALUE) for key in written], []))[0]:
                return

    async def write(self, keys):
        await self._client.transaction([], [self._steps.put(key, VALUE) for key in keys], [])

    async def read(self, keys):
        if len(keys) == 1:
            return [(await self._client.get(keys[0])).mod_revision]
        _, ranges = await self._client.transaction([], [self._steps.get(key) for key in keys], [])
        return [rows[0][1].mod_revision for rows in ranges]


class Postgres:
    """Each caller has a connection."""

    def __init__(self, connections):
        self._idle = connections

    @classmethod
    @asynccontextmanager
    async def connect(cls, address, keys, callers):
        from psycopg import AsyncConnection

        connections = [await AsyncConnection.connect(address, autocommit=True) for _ in range(callers)]
        try:
            first = connections[0]
            await first.execute("CREATE TABLE rows (key bytea PRIMARY KEY, value bytea) WITH (fillfactor = 50)")
            await first.execute("INSERT INTO rows SELECT unnest(%s::bytea[]), %s", (keys, VALUE))
            await first.execute("ANALYZE rows")
            yield cls(connections[:])
        finally:
            await asyncio.gather(*(connection.close() for connection in connections))

    async def _run(self, read, written):
        from psycopg.errors import DeadlockDetected, SerializationFailure

        async def statements():
            if read:
                await (await connection.execute("SELECT value FROM rows WHERE key = ANY(%s)", (read,))).fetchall()
            if written:
                await connection.execute("UPDATE rows SET value = %s WHERE key = ANY(%s)", (VALUE, written))

        connection = self._idle.pop()
        try:
            while True:
                try:
                    if not (read and written):
                        return await statements()
                    async with connection.transaction():
                        return await statements()
                except (SerializationFailure, DeadlockDetected):
                    continue
        finally:
            self._idle.append(connection)

    async def update(self, read, written):
        await self._run(read, written)

    async def write(self, keys):
        await self._run([], keys)

    async def read(self, keys):
        await self._run(keys, [])
