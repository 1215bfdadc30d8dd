"""The programs of crowds.py. Each is a process with one client, and reports how each of its calls has ended."""

import asyncio
import random
import time
from asyncio.selector_events import _SelectorSocketTransport as SocketTransport
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

from shardkv import AsyncClient, Client, ShardKVError, Table
from shardkv.base.units import DEFAULT_TIMEOUT_S

KEYS = [f"user:{number:06}" for number in range(20_000)]
EVENTS = 400_000
"""So many that a router counts them in several steps."""
VALUE = bytes(100)
HOT = {"one": ["stock"], "two": ["account:ann", "account:bob"], "add": ["stock"], "add_home": ["stock"]}
"""By kind: the counters that each call increases."""
POOL = 20
"""PostgreSQL's connections in each program."""
MODES = ("burst", "loop", "rate", "threads")


@dataclass
class Item:
    name: str
    price: int


ITEMS = Table("items", Item, key="name", indexes={"by_price": "price"})


class Ended(NamedTuple):
    outcome: str
    """`done`, or the name of an error."""
    at_s: float
    took_s: float


class Plan(NamedTuple):
    """What one program does. `seconds`: for how long it starts calls, unless they are a burst.

    `delay_s`: what its link adds to each round trip. `cancel_s`: after this time, it cancels a call.
    """

    kind: str
    mode: str
    number: int
    seconds: float
    delay_s: float = 0
    cancel_s: float | None = None


async def increase(tx, keys):
    tx.put_many({key: str(int(value) + 1) for key, value in (await tx.get_many(keys)).items()})


async def sell(tx, is_home):
    tx.add("stock", home=is_home)
    tx.put(f"order:{random.random()}", VALUE)


async def create(tx, keys):
    await tx.get_many(keys)
    tx.put_many(dict.fromkeys(keys, VALUE))


async def scan(db):
    return [row async for row in db.scan(random.choice(KEYS), limit=50)]


def new_keys():
    return [f"own:{random.random()}" for _ in range(2)]


BATCHES = [random.sample(KEYS, 100) for _ in range(500)]
KINDS = {
    "one": lambda db: db.transact(increase, HOT["one"]),
    "two": lambda db: db.transact(increase, HOT["two"]),
    "add": lambda db: db.transact(sell, False),
    "add_home": lambda db: db.transact(sell, True),
    "table": lambda db: db.table(ITEMS).update("tea", price=random.randrange(10**6)),
    "distinct": lambda db: db.transact(create, new_keys()),
    "get": lambda db: db.get(random.choice(KEYS)),
    "put": lambda db: db.put(random.choice(KEYS), VALUE),
    "get_many": lambda db: db.get_many(random.choice(BATCHES)),
    "put_many": lambda db: db.put_many(dict.fromkeys(random.choice(BATCHES), VALUE)),
    "scan": scan,
    "count": lambda db: db.count(prefix="user:"),
    "long_count": lambda db: db.count(prefix="event:"),
}
POSTGRES_KINDS = ("one", "two", "distinct")


async def drive(call: Callable[[], Awaitable[Any]], plan: Plan, ready: Any) -> list[Ended]:
    ended, started = [], 0

    async def one():
        began, outcome = time.monotonic(), "done"
        try:
            async with asyncio.timeout(plan.cancel_s) if plan.cancel_s else nullcontext():
                await call()
        except (ShardKVError, TimeoutError) as error:
            outcome = type(error).__name__
        ended.append(Ended(outcome, time.monotonic() - start, time.monotonic() - began))

    async def repeat():
        while time.monotonic() < start + plan.seconds:
            await one()

    ready()
    start = time.monotonic()
    if plan.mode != "rate":
        await asyncio.gather(*(one() if plan.mode == "burst" else repeat() for _ in range(plan.number)))
        return ended
    async with asyncio.TaskGroup() as tasks:  # it forgets those that have ended
        while (passed_s := time.monotonic() - start) < plan.seconds:
            for _ in range(started, started := int(passed_s * plan.number)):
                tasks.create_task(one())
            await asyncio.sleep(0.002)
    return ended


def delay_all_writes(delay_s: float) -> None:
    """Make the link of this process slow. Not every kernel has a queueing discipline that could."""
    loop, write = asyncio.get_running_loop(), SocketTransport.write

    def write_later(transport, *parts):
        loop.call_later(delay_s, write, transport, b"".join(parts))

    SocketTransport.write = write_later
    SocketTransport.writelines = lambda transport, parts: write_later(transport, *parts)


async def with_shardkv(address: str, options: dict[str, Any], plan: Plan, ready: Any) -> list[Ended]:
    if plan.delay_s:
        delay_all_writes(plan.delay_s)
    async with AsyncClient(address, **options) as db:
        for _ in range(30):  # it connects to the nodes
            await db.get_many(KEYS[:20], timeout=60)
        return await drive(lambda: KINDS[plan.kind](db), plan, ready)


def with_threads(address: str, options: dict[str, Any], plan: Plan, ready: Any) -> list[Ended]:
    def increase_blocking(tx):
        tx.put_many({key: str(int(value) + 1) for key, value in tx.get_many(HOT[plan.kind]).items()})

    def repeat(_):
        while (began := time.monotonic()) < start + plan.seconds:
            outcome = "done"
            try:
                db.transact(increase_blocking)
            except ShardKVError as error:
                outcome = type(error).__name__
            ended.append(Ended(outcome, time.monotonic() - start, time.monotonic() - began))

    with Client(address, **options) as db, ThreadPoolExecutor(plan.number) as threads:
        ready()
        start, ended = time.monotonic(), []
        list(threads.map(repeat, range(plan.number)))
    return ended


async def with_postgres(address: str, plan: Plan, ready: Any) -> list[Ended]:
    """A call waits for a connection as long as one of shardkv may take. It locks its rows, so none is repeated."""
    from psycopg import AsyncConnection, IsolationLevel

    async def call():
        async with asyncio.timeout(DEFAULT_TIMEOUT_S):
            await places.acquire()
        connection, keys = free.pop(), HOT.get(plan.kind) or new_keys()
        rows = await connection.execute("SELECT k, v FROM kv WHERE k = ANY(%s) ORDER BY k FOR UPDATE", [keys])
        for key, value in await rows.fetchall():
            await connection.execute("UPDATE kv SET v = %s WHERE k = %s", [value + 1, key])
        if plan.kind not in HOT:
            await connection.execute("INSERT INTO kv SELECT unnest(%s::text[]), 0", [keys])
        await connection.commit()
        free.append(connection)
        places.release()

    async with AsyncExitStack() as stack:
        free = [await stack.enter_async_context(await AsyncConnection.connect(address)) for _ in range(POOL)]
        for connection in free:
            await connection.set_isolation_level(IsolationLevel.READ_COMMITTED)
        places = asyncio.Semaphore(POOL)
        return await drive(call, plan, ready)
