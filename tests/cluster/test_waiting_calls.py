"""Calls that wait beside calls that need not, with real threads and the default limits. The simulation has more."""

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import AsyncClient
from tests.worlds.cluster import cluster_world

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("waiting"), "--nodes", "2", "--shards", "2") as world:
        yield world


def test_more_threads_than_connections_all_commit_on_a_hot_key(world):
    def book(tx, booking):
        if tx.get(booking) is None:
            tx.incr("seats")
            tx.put(booking, "yes")

    with world.client(timeout=TIMEOUT_S, connections_max=4) as db, ThreadPoolExecutor(64) as threads:
        [*threads.map(lambda number: db.transact(book, f"booking:{number}"), range(64))]
        assert db.get("seats") == b"64"


async def test_thousands_of_calls_for_a_frozen_node_delay_none_for_another(world):
    keys = [f"key:{number}" for number in range(20)]
    async with AsyncClient(world.address, timeout=TIMEOUT_S, direct=False) as db:
        await db.put_many(dict.fromkeys(keys, "v"))
        pid = world.pid("node-1")
        os.kill(pid, signal.SIGSTOP)
        try:
            healthy = await db.get_many(keys, on_shard_error="partial", timeout=2)
            frozen = next(key for key in keys if key not in healthy)
            # Calls with two keys are not joined, so each takes a slot: more than client and router have.
            waiting = asyncio.gather(*(db.put_many({frozen: "w", f"{{{frozen}}}": "w"}) for _ in range(5000)))
            await asyncio.sleep(0)
            assert await db.get(next(iter(healthy)), timeout=TIMEOUT_S / 4) == b"v"
            assert not waiting.done()
        finally:
            os.kill(pid, signal.SIGCONT)
        await waiting
