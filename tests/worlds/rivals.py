"""Four clients compete for counters, tickets and locks: blocking and asyncio, direct and routed. No call may fail.

They run as a program that needs only the client, so an earlier release can run it too. It prints a line whenever all
have finished another round, and ends when its input is closed.
"""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections import Counter, defaultdict

from shardkv import AsyncClient, Client
from shardkv.errors import ConditionFailed

TIMEOUT_S = 90
LOCK_TTL_S = 600
PAUSE_S = 0.1
NAMES = 12
"""Counters and locks, so that every node leads some."""


class Threaded:
    """A blocking client with the interface of `AsyncClient`."""

    def __init__(self, *arguments, **options):
        self._db = Client(*arguments, **options)

    def __getattr__(self, name):
        return lambda *arguments, **options: asyncio.to_thread(getattr(self._db, name), *arguments, **options)

    async def scan(self, **options):
        for row in await asyncio.to_thread(lambda: list(self._db.scan(**options))):
            yield row

    @contextlib.asynccontextmanager
    async def lock(self, name, **options):
        lock = self._db.lock(name, **options)
        await asyncio.to_thread(lock.acquire)
        yield lock
        await asyncio.to_thread(lock.release)


class Contest:
    """What the clients know together. Each step checks its result against what was known before its call."""

    def __init__(self):
        self.seen, self.fences, self.held = Counter(), Counter(), set()
        self.results = defaultdict(list)

    def _saw(self, key, value, at_least):
        assert value >= at_least, f"{key} went back from {at_least} to {value}"
        self.seen[key] = max(self.seen[key], value)

    async def increment(self, db, key):
        before, value = self.seen[key], await db.incr(key)
        self._saw(key, value, before + 1)
        self.results[key].append(value)

    async def compare_and_set(self, db, key):
        before, (value, version) = self.seen[key], await db.get(key, with_version=True) or (0, 0)
        self._saw(key, int(value), before)
        with contextlib.suppress(ConditionFailed):
            condition = {"if_version": version} if version else {"if_absent": True}
            assert await db.put(key, b"%d" % (int(value) + 1), **condition) > version
            self._saw(key, int(value) + 1, before)
            self.results[key].append(int(value) + 1)

    async def scan(self, db):
        before, rows = +self.seen, {key: int(value) async for key, value in db.scan(prefix="counter:")}
        for key in before.keys() | rows.keys():
            self._saw(key, rows.get(key, 0), before[key])

    async def hold_lock(self, db, name):
        async with db.lock(name, ttl=LOCK_TTL_S, wait=TIMEOUT_S) as lock:
            assert name not in self.held and lock.fence > self.fences[name]
            self.held.add(name)
            self.fences[name] = lock.fence
            await asyncio.sleep(0.005)
            self.held.remove(name)

    async def play(self, db, number):
        """Return the ticket of this round, if this client got it."""
        ticket = await db.pop(f"ticket:{number}")
        await self.increment(db, b"counter:%d" % (number % NAMES))
        await self.compare_and_set(db, b"counter:%d" % (number % NAMES))
        await self.hold_lock(db, f"lock:{number % NAMES}")
        await self.scan(db)
        return ticket

    async def check(self, db):
        for key, results in self.results.items():
            assert sorted(results) == list(range(1, int(await db.get(key)) + 1)), f"{key}: lost or applied twice"
        assert not await db.count(prefix="ticket:")


async def main(addresses):
    kinds = [(kind, direct) for kind in (AsyncClient, Threaded) for direct in (True, False)]
    clients = [kind(addresses, timeout=TIMEOUT_S, direct=direct) for kind, direct in kinds]
    contest, number, ended = Contest(), 0, asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, lambda: (ended.set(), loop.remove_reader(sys.stdin)))
    while not ended.is_set():
        number += 1
        await clients[number % len(clients)].put(f"ticket:{number}", b"won")
        tickets = await asyncio.gather(*(contest.play(db, number) for db in clients))
        assert list(filter(None, tickets)) == [b"won"]
        print(time.monotonic(), flush=True)
        await asyncio.sleep(PAUSE_S)
    await contest.check(clients[0])
    for db in clients:
        await db.close()


@contextlib.contextmanager
def rivals(addresses, python=sys.executable):
    """Run the clients during the block. Yields a function that waits until they have played a whole new round."""

    def wait_for_round():
        since = time.monotonic()
        new_rounds = (line for line in process.stdout if float(line) > since)
        assert next(new_rounds, None) and next(new_rounds, None), "a client failed"
        print(f"A new round has ended after {time.monotonic() - since:.1f} s.")

    command = [python, "-I", __file__, *addresses]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            wait_for_round()
            yield wait_for_round
            process.communicate(timeout=TIMEOUT_S)
            assert process.returncode == 0, "a client failed"
        finally:
            process.kill()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
