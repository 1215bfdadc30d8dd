"""Callers in an open loop: they start calls at a fixed rate, however many are still unanswered."""

import asyncio
import random
import time
from collections import Counter

from shardkv import ShardKVError

ROWS = 20_000
VALUE = bytes(range(100))


def key():
    return b"user:%06d" % random.randrange(ROWS)


async def scan(db):
    return [row async for row in db.scan(key(), limit=50)]


async def transaction(db):
    keys = [key(), key()]

    async def rewrite(tx):
        await tx.get_many(keys)
        for each in keys:
            tx.put(each, VALUE)

    await db.transact(rewrite)


KINDS = {
    "get": lambda db: db.get(key()),
    "put": lambda db: db.put(key(), VALUE),
    "get_many": lambda db: db.get_many([key() for _ in range(100)]),
    "put_many": lambda db: db.put_many({key(): VALUE for _ in range(100)}),
    "scan": scan,
    "count": lambda db: db.count(prefix=key()[:-3]),
    "transaction": transaction,
}


def mix(db):
    return random.choice([*KINDS.values()])(db)


class Flood:
    """Makes one kind of call on random clients. Outcomes are "done", or the name of an error."""

    def __init__(self, clients, call):
        self._clients = clients
        self._call = call
        self._tasks = set()
        self.started = 0
        self.outcomes = Counter()

    async def _call_once(self):
        try:
            await self._call(random.choice(self._clients))
        except ShardKVError as error:
            self.outcomes[type(error).__name__] += 1
        else:
            self.outcomes["done"] += 1

    async def peak(self, callers, seconds):
        """Return the calls per second of this many callers, each of which waits for its answer."""
        started_at, before = time.monotonic(), self.outcomes["done"]

        async def caller():
            while time.monotonic() < started_at + seconds:
                await self._call_once()

        await asyncio.gather(*(caller() for _ in range(callers)))
        return (self.outcomes["done"] - before) / (time.monotonic() - started_at)

    async def offer(self, rate, seconds):
        """Start this many calls per second, and return the outcomes of all that have ended in that time."""
        started_at, before, sent = time.monotonic(), +self.outcomes, 0
        while (passed_s := time.monotonic() - started_at) < seconds:
            while sent < passed_s * rate:
                sent += 1
                self.started += 1
                self._tasks.add(task := asyncio.ensure_future(self._call_once()))
                task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(0.02)
        return self.outcomes - before

    async def finish(self):
        await asyncio.gather(*self._tasks)


async def connect_to_nodes(clients):
    """Make enough calls for each client to fetch its routes."""
    for _ in range(30):
        await asyncio.gather(*(db.get_many([key() for _ in range(10)], timeout=60) for db in clients))
