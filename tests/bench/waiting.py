"""What it costs when many programs wait, and nothing happens."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack

import psutil

from shardkv import AsyncClient
from tests.bench.figures import Effort, rounded, table
from tests.bench.stores import BenchStore, launched

WAITERS = 10_000
CLIENTS = 50
SETTLE_S, MEASURED_S = 20, 20
PAUSE_S = 0.05
TIMEOUT_S = 60


async def read_log(db: AsyncClient, name: str) -> None:
    await db.log(name).read(wait=None)


async def watch_key(db: AsyncClient, name: str) -> None:
    async with await db.watch(name) as watch:
        await anext(aiter(watch))


async def subscribe(db: AsyncClient, name: str) -> None:
    async with await db.subscribe(name) as subscription:
        await anext(aiter(subscription))


async def take_job(db: AsyncClient, name: str) -> None:
    await db.queue(name).take(wait=None)


KINDS = {
    "readers of logs": read_log,
    "watches of keys": watch_key,
    "subscribers of topics": subscribe,
    "workers of queues": take_job,
}


def stored_bytes(cluster: BenchStore) -> int:
    """Return how much the node has written to its disk."""
    nodes = (each for each in psutil.Process(cluster.pids[0]).children() if "node-1" in each.cmdline())
    return sum(each.io_counters().write_bytes for each in nodes)


async def measure(cluster: BenchStore, wait: Callable[[AsyncClient, str], Awaitable[None]], count: int) -> list[str]:
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(cluster.address, timeout=TIMEOUT_S)) for _ in range(CLIENTS)
        ]
        tasks = []
        for number in range(count):
            tasks.append(asyncio.ensure_future(wait(clients[number % CLIENTS], f"room-{number}")))
            if number % CLIENTS == 0:  # they arrive as fast as the cluster starts their watches
                await asyncio.sleep(PAUSE_S)
                async with await clients[0].watch(f"pace-{number}"):
                    await clients[0].count(prefix="pace-")
        await asyncio.sleep(SETTLE_S)
        before = stored_bytes(cluster), cluster.cpu_s(), time.process_time()
        await asyncio.sleep(MEASURED_S)
        after = stored_bytes(cluster), cluster.cpu_s(), time.process_time()
        ended = [task for task in tasks if task.done()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    if ended:
        raise RuntimeError(f"{len(ended)} of {count} have stopped waiting.") from ended[0].exception()
    written, servers_s, clients_s = ((late - early) / MEASURED_S for early, late in zip(before, after, strict=True))
    return [rounded(written / 1000), rounded(100 * servers_s), rounded(100 * clients_s)]


def costs(effort: Effort) -> Iterator[str]:
    most = effort.scaled(WAITERS, least=10)
    yield f"""One node has the default 16 shards. The waiters have a log, key, topic or queue each, and share {CLIENTS}
        `AsyncClient`s. Each row is a single run: the {MEASURED_S} seconds that start {SETTLE_S} seconds after the last
        one has arrived. Older watches call less often."""
    rows = []
    for title, wait in KINDS.items():
        for count in (most // 10, most):
            with launched("--nodes=1") as cluster:
                rows.append([f"{count:,} {title}", *asyncio.run(measure(cluster, wait, count))])
    columns = ["waiting", "written to the node's disk, kB/s", "servers, % of a core", "clients, % of a core"]
    yield table(columns, rows)
