"""Hot keys on real processes. The simulation has the same stories, with the default timeout and time limits."""

import asyncio
import os
import random
import subprocess
import sys

import pytest

from shardkv import Admin, AsyncClient
from tests.worlds.cluster import cluster_world

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

HOT = ["a-hot", "z-hot"]
CALLERS = 64
TIMEOUT_S = 30
"""Enough for a busy machine, and too little to wait for 64 leases of 2 s."""

FREEZES = """
import asyncio, os, signal, sys
from shardkv import AsyncClient

async def main():
    db, first, second = AsyncClient(sys.argv[1], timeout=60), *sys.argv[2:]
    together, conflicts = asyncio.Barrier(64), []

    async def function(tx, attempts):
        attempts.append(await tx.incr(first))
        if len(attempts) > 1:  # it has the reservation, and the others queue behind it
            while len(conflicts) < 64:
                await asyncio.sleep(0.01)
            await db.count()
            os.kill(os.getpid(), signal.SIGSTOP)
        if await together.wait() == 0:
            await db.incr(first)
            await asyncio.sleep(0.5)  # earns the longest lease
        await together.wait()
        try:
            await tx.get(second)
        finally:
            conflicts.append(True)

    await db.put_many({first: "0", second: "0"})
    await asyncio.gather(*(db.transact(function, []) for _ in range(64)))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    options = ("--nodes", "3", "--replicas", "3", "--shards", "1", "--partition", "range")
    with cluster_world(tmp_path_factory.mktemp("hot"), *options) as world, Admin(world.address, timeout=60) as admin:
        admin.wait_ready(timeout=60)
        admin.wait_job(admin.split_shard(1, at=b"m").id)
        yield world


def split(address):
    with Admin(address, timeout=60) as admin:
        return admin.wait_job(admin.split_shard(admin.shards("default")[0].id, at=b"f").id).state


async def test_no_call_fails_beside_a_slow_function_a_plain_writer_and_a_split(world):
    async def increment(tx, seconds):
        for key in random.sample(HOT, 2):
            await tx.incr(key)
        await asyncio.sleep(seconds)

    async def repeat(call, *arguments):
        count = 0
        while not is_over:
            await call(*arguments)
            count += 1
        return count

    async with AsyncClient(world.address, timeout=TIMEOUT_S) as db, asyncio.TaskGroup() as tasks:
        await db.delete(*HOT)
        is_over, plain = False, tasks.create_task(repeat(db.incr, HOT[0]))
        fast = [tasks.create_task(repeat(db.transact, increment, 0)) for _ in range(CALLERS)]
        await db.transact(increment, 0.1)
        splitting = tasks.create_task(asyncio.to_thread(split, world.address))
        for _ in range(2):
            await db.transact(increment, 0.1)
        assert await splitting == "done"
        is_over = True
        commits = 3 + sum(await asyncio.gather(*fast))
        assert [await plain + commits, commits] == [int(value) for value in (await db.get_many(HOT)).values()]


def test_writes_resume_after_a_client_has_frozen_with_64_reservations(world):
    with subprocess.Popen([sys.executable, "-c", FREEZES, world.address, *HOT]) as frozen:
        try:
            assert os.WIFSTOPPED(os.waitpid(frozen.pid, os.WUNTRACED)[1])
            with world.client(timeout=TIMEOUT_S) as db:
                assert db.transact(lambda tx: tx.incr(HOT[0])) == 2
                assert db.incr(HOT[0]) == 3
        finally:
            frozen.kill()
