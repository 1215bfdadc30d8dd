"""The part of `replicas.py` that measures what it costs that a node has one group of writes in flight."""

import asyncio
import signal
import time
from contextlib import closing
from functools import partial

from shardkv import Admin, AsyncClient
from tests.bench.replica_speed import CALLS, calls_per_s
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, scratch, show
from tests.bench.report import RATE, WITHIN
from tests.worlds.changes import Meta
from tests.worlds.wired_cluster import WiredCluster

DELAY_S = 0.001
TURNS, TURN_S = 5, 0.25
WRITERS = (4, 16)


def groups(scale):
    """Writers with 1 ms of delay on the links to the nodes, and the pause of a shard beside a silent follower."""
    with (
        scratch() as directory,
        closing(WiredCluster(directory, partition="hash", nodes=3, routers=1, config="")) as world,
    ):
        world.start()
        with Admin(world.addresses, timeout=TIMEOUT_S) as admin:
            admin.create_keyspace("three", replicas=3, shards=16)
            admin.wait_ready(timeout=TIMEOUT_S)
            for name in world.nodes:
                world.wires.do(partial(world.proxies[name].delay, DELAY_S))
            asyncio.run(_compare_writers(world, scale * TURN_S))
            asyncio.run(_silence_a_follower(world, Meta(world.proxies["meta"].address).topology()))


async def _compare_writers(world, seconds):
    """A single writer never waits for another group. So N times its rate is the most that overlapping could reach."""
    async with AsyncClient(world.addresses, keyspace="three", timeout=TIMEOUT_S) as db:
        await calls_per_s(db, CALLS["put"], max(WRITERS), seconds)
        turns = [[await calls_per_s(db, CALLS["put"], tasks, seconds) for tasks in (1, *WRITERS)] for _ in range(TURNS)]
    alone, *together = zip(*turns, strict=True)
    for tasks, rates in zip(WRITERS, together, strict=True):
        show(
            f"1 ms of delay, {tasks} writers: puts/s against {tasks} times one",
            RATE,
            None,
            rates,
            [tasks * one for one in alone],
        )


async def _silence_a_follower(world, topology):
    key, shard = KEYS[0], topology.keyspace("three").shard_for(KEYS[0])
    silent = next(name for name in shard.holders if name != shard.node)
    other = next(each for each in KEYS if topology.keyspace("default").shard_for(each).node == shard.node)
    async with (
        AsyncClient(world.addresses, keyspace="three", timeout=TIMEOUT_S) as replicated,
        AsyncClient(world.addresses, timeout=TIMEOUT_S) as unrelated,
    ):
        await asyncio.gather(replicated.put(key, VALUE), unrelated.put(other, VALUE))
        world.signal(silent, signal.SIGSTOP)
        stuck = asyncio.create_task(replicated.put(key, VALUE))
        await asyncio.sleep(0.02)
        started = time.monotonic()
        await unrelated.put(other, VALUE)
        show("a silent follower: put to a shard without it, s", WITHIN, None, [time.monotonic() - started])
        await stuck
