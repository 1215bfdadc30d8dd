"""Light callers with short timeouts, and the heavy ones that run beside them. The last release also runs them:

    PYTHON -I hurried_callers.py URL light             each light call for a few seconds, directly and through a router
    PYTHON -I hurried_callers.py URL after BURST       gets, puts and scans of clients that have just sent a burst
    PYTHON -I hurried_callers.py URL heavy LOAD        many calls at once

Each prints a line once it is ready. When stdin closes, the light callers start, and a heavy load ends. The result is
JSON: an `Outcomes` for each light caller, or the successful calls per second of a heavy load.
"""

import asyncio
import json
import logging
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import count

from shardkv import AsyncClient, ShardKVError

ROWS = 50_000
USERS = 20
ROUTES = {"direct": True, "routed": False}
SHORT_TIMEOUT_S = 0.25
PAUSE_S = 0.1
LIGHT_S = 4
WARM_UP_S = 2
"""For a heavy load. By then its first calls have timed out, if it is an overload."""
BURSTS, BURST_CALLS = 2, 1000
AFTER_BURST_S = 1.0


def rows():
    """Return what the callers expect in the keyspace."""
    orders = {f"order:{number:06}": "x" * 50 for number in range(ROWS)}
    return orders | {f"{{user{number % USERS}}}{number}": "x" * 100 for number in range(200 * USERS)}


async def get(db, number):
    await db.get(f"order:{number % ROWS:06}")


async def put(db, number):
    await db.put(f"light:{number}", "x")


async def scan(db, number, limit=10):
    return [row async for row in db.scan(prefix=f"{{user{number % USERS}}}", limit=limit)]


async def commit(db, number, size=1):
    async def copy(tx):
        await tx.get(f"order:{number % ROWS:06}")
        tx.put(f"copy:{id(db)}:{number}", bytes(size))

    await db.transact(copy)


async def put_batch(db, number):
    await db.put_many({f"batch:{number % 120}:{place}": bytes(1000) for place in range(100)})


LIGHT = {
    "get": (get, SHORT_TIMEOUT_S),
    "put": (put, SHORT_TIMEOUT_S),
    "scan": (scan, SHORT_TIMEOUT_S),
    "transaction": (commit, SHORT_TIMEOUT_S),
    "transaction of 10 KB": (lambda db, number: commit(db, number, 10_000), 2),
}
"""Each call with its timeout."""
HEAVY = {
    "counts": (lambda db, _: db.count(prefix="order:"), 2, 300),
    "batches": (put_batch, 30, 120),
}
"""The same, and how many are open at once."""
BURST = {"scans": lambda db, number: scan(db, number, 200), "puts": put}


@dataclass
class Outcomes:
    """What the calls of one caller have ended with."""

    seconds: list[float] = field(default_factory=list)
    """How long each successful one took."""
    errors: Counter[str] = field(default_factory=Counter)

    async def note(self, call):
        started = time.monotonic()
        try:
            await call
        except ShardKVError as error:
            self.errors[type(error).__name__] += 1
        else:
            self.seconds.append(time.monotonic() - started)

    async def repeat(self, call, db, seconds):
        end = time.monotonic() + seconds
        for number in count():
            await self.note(call(db, number))
            if time.monotonic() > end:
                return
            await asyncio.sleep(PAUSE_S)


async def connect(stack, url, **options):
    """A client connects to the nodes in the background, which must not count against a short timeout."""
    db = await stack.enter_async_context(AsyncClient(url, **options))
    for _ in range(5):
        await db.get_many([f"order:{number:06}" for number in range(20)], timeout=60)
    return db


async def light(stack, url):
    """Each caller has a client of its own. All connect before the test starts a heavy load."""
    callers = {
        f"{name}, {route}": (call, await connect(stack, url, timeout=timeout_s, direct=is_direct))
        for name, (call, timeout_s) in LIGHT.items()
        for route, is_direct in ROUTES.items()
    }
    print("running", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    found = {name: Outcomes() for name in callers}
    await asyncio.gather(*(found[name].repeat(call, db, LIGHT_S) for name, (call, db) in callers.items()))
    return found


async def after(stack, url, burst):
    """A burst is too large for its timeout. The calls after it wait for three timeouts; the guarantees say one."""
    found = {}
    print("running", flush=True)
    for route, is_direct in ROUTES.items():
        db = await connect(stack, url, timeout=SHORT_TIMEOUT_S, direct=is_direct)
        callers = [(found.setdefault(f"{call.__name__}, {route}", Outcomes()), call) for call in (get, put, scan)]
        for _ in range(BURSTS):
            await asyncio.gather(*(Outcomes().note(BURST[burst](db, number)) for number in range(BURST_CALLS)))
            await asyncio.sleep(3 * SHORT_TIMEOUT_S)
            await asyncio.gather(*(outcomes.repeat(call, db, AFTER_BURST_S) for outcomes, call in callers))
    return found


async def heavy(stack, url, load):
    async def repeat(number):
        nonlocal done
        while not stopping:
            with suppress(ShardKVError):
                await call(db, number)
                done += 1
            await asyncio.sleep(0)

    call, timeout_s, callers = HEAVY[load]
    db, done, stopping = await connect(stack, url, timeout=timeout_s), 0, False
    running = asyncio.gather(*map(repeat, range(callers)))
    await asyncio.sleep(WARM_UP_S)
    print("running", flush=True)
    done, started = 0, time.monotonic()
    await asyncio.to_thread(sys.stdin.read)
    rate, stopping = done / (time.monotonic() - started), True
    await running
    return rate


async def main(url, program, *arguments):
    async with AsyncExitStack() as stack:
        result = await {"light": light, "after": after, "heavy": heavy}[program](stack, url, *arguments)
    print(json.dumps(result, default=vars))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(*sys.argv[1:]))
