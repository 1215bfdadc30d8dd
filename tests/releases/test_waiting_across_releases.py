"""The waiting rules (T30 to T34) and lanes (S8, S9), while some processes still run 0.3.0."""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psutil
import pytest

from shardkv import Admin, Client, ShardKVError
from shardkv_node.runtime.failpoints import VARIABLE
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.changes import Meta
from tests.worlds.releases import FOURTH, release
from tests.worlds.replicated import finish
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

TASKS = """
import asyncio, select, sys
from shardkv import AsyncClient

address, name = sys.argv[1:]

async def count(db, key):
    number = 0
    while not number or not select.select([sys.stdin], [], [], 0)[0]:
        number += 1
        assert await db.incr(key) == number
        assert int(await db.get(key)) == number

async def use(direct):
    async with AsyncClient(address, direct=direct, timeout=60) as db:
        await asyncio.gather(*(count(db, f"{name}:{direct}:{task}") for task in range(12)))

async def main():
    await asyncio.gather(use(False), use(True))

asyncio.run(main())
"""


def start_tasks(world):
    """Let old and new clients count in shared frames. They end at their first input."""
    pythons = {"old": release(FOURTH).python, "new": sys.executable}
    return [
        subprocess.Popen([python, "-I", "-c", TASKS, world.addresses[0], name], stdin=subprocess.PIPE)
        for name, python in pythons.items()
    ]


def end_tasks(callers):
    for caller in callers:
        caller.communicate(b"stop", timeout=120)
    assert [caller.returncode for caller in callers] == [0, 0]


def book(tx):
    tx.put("seats", str(int(tx.get("seats") or 0) + 1))
    tx.add("new:False:0", 0)


@pytest.mark.parametrize("upgraded", [[], ["router-1", "node-1"], ["node-1", "node-2"]], ids=str)
def test_threads_on_a_hot_key_beside_shared_frames_and_a_silent_router(tmp_path, upgraded):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=2, config="")) as world:
        world.commit, world.upgraded = FOURTH, frozenset(upgraded)
        world.start()
        callers = start_tasks(world)
        try:
            with Client(world.addresses[0], connections_max=3, timeout=60) as db, ThreadPoolExecutor(12) as threads:
                until(lambda: db.count() == 48, timeout_s=60)
                bookings = [threads.submit(db.transact, book) for _ in range(36)]
                for booking in bookings:
                    booking.result()
        finally:
            end_tasks(callers)
        world.signal("router-2", signal.SIGSTOP)
        for _ in range(3):
            with world.client(connections_max=2, direct=False, timeout=20) as db, ThreadPoolExecutor(6) as threads:
                assert {*threads.map(db.get, ["seats"] * 12)} == {b"36"}


@pytest.mark.parametrize("upgraded", [["node-1", "node-2"], ["node-1", "node-2", "router-1"]], ids=str)
def test_shared_frames_beside_a_lagging_follower(tmp_path, upgraded):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=4, routers=1, config="")) as world:
        world.commit, world.upgraded = FOURTH, frozenset(upgraded)
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:
            finish(admin, admin.set_replicas("default", 3))
            callers = start_tasks(world)
            try:
                until(lambda: db.count() == 48, timeout_s=60)
                for name in ("node-3", "node-4"):
                    world.signal(name, signal.SIGSTOP)
                    until(lambda name=name: all(name not in shard.isr for shard in in_store(world)), timeout_s=60)
                    world.signal(name, signal.SIGCONT)
                    until(lambda: all(len(shard.isr) == 3 for shard in in_store(world)), timeout_s=60)
            finally:
                end_tasks(callers)


def in_store(world):
    meta = Meta(world.proxies["meta"].address)
    return [meta.shard(number) for number in range(1, 9)]


@pytest.mark.parametrize("upgraded", [["router-1"], ["router-1", "node-1", "node-2"]], ids=str)
def test_partial_results_name_the_keys_of_a_commit_in_doubt(tmp_path, upgraded):
    rows = {b"row:%d" % number: b"old" for number in range(40)}
    locked = [*rows][:20]
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit, world.upgraded = FOURTH, frozenset(upgraded)
        world.start()
        for name in world.nodes:
            world.kill(name)
            world.restart(name, **{VARIABLE: "home.prepared:STOP"})
        world.wait_serving()
        with world.client(timeout=10, direct=False) as db:
            db.put_many(rows)
            with suppress(ShardKVError):
                db.transact(lambda tx: [tx.put(key, b"new") for key in locked], timeout=2)
            is_stopped = lambda name: psutil.Process(world.pid(name)).status() == psutil.STATUS_STOPPED  # noqa: E731
            until(lambda: any(map(is_stopped, world.nodes)))
            world.kill(next(filter(is_stopped, world.nodes)))
            scan = db.scan(prefix="row:", on_shard_error="partial")
            found = dict(scan)
            assert found.items() <= rows.items() and found.keys().isdisjoint(locked)
            assert any(each.error.detail.get("transaction") for each in scan.missing)
            assert found or "node-1" not in upgraded, "only a node of 0.3.0 cannot skip locked keys"
