"""Transactions of old and new clients on the same keys, while the last release is upgraded one process at a time."""

import subprocess
import sys
from contextlib import closing

import pytest

from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import LAST, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

ACCOUNTS = [f"account:{number}" for number in range(4)]
CALLERS = """
import random, select, sys
from concurrent.futures import ThreadPoolExecutor
from shardkv import Client

address, name = sys.argv[1:]
accounts = [f"account:{number}" for number in range(4)]

def transfer(tx):
    assert sum(tx.get_many(accounts).values()) == sum(value for _, value in tx.scan(prefix="account:")) == 400
    tx.get("absent"), tx.get("lease")
    for key, amount in zip(random.sample(accounts, 2), (-1, 1)):
        tx.add(key, amount)
    tx.add(name)

def draw(tx):  # writes one shard after reading others, so write skew would repeat a number
    drawn = [f"drawn:{number}" for number in range(6)]
    tx.put(random.choice(drawn), 1 + max(tx.get_many(drawn).values()))

def ship(tx):
    tx.put(f"parcel:{random.random()}", 1)
    tx.add("shipped", home=name == "new")

def audit(tx):
    assert sum(tx.get(f"row:{number}") for number in range(150)) == 150

def call(direct):
    count = 0
    with Client(address, direct=direct, timeout=90, codec="json") as db:
        while not select.select([sys.stdin], [], [], 0.01)[0]:
            db.put("lease", 1, ttl=0.05)
            for function in transfer, draw, ship:
                db.transact(function)
            count += 1
            if direct and count % 20 == 1:
                db.transact(audit)
    return count

with ThreadPoolExecutor(2) as pool:
    print(sum(pool.map(call, [False, True])))
"""


NODE_FIRST = ["node-1", "router-1", "meta", "node-2"]
ROUTER_FIRST = ["router-1", "node-2", "meta", "node-1"]


@pytest.mark.parametrize("order", [NODE_FIRST, ROUTER_FIRST])
def test_old_and_new_clients_transfer_during_an_upgrade(tmp_path, order):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.start()
        with world.client(timeout=90, codec="json") as db:
            db.put_many(dict.fromkeys(ACCOUNTS, 100) | {f"row:{number}": 1 for number in range(150)})
            db.put_many({f"drawn:{number}": 0 for number in range(6)})
            callers = {
                name: subprocess.Popen(
                    [python, "-I", "-c", CALLERS, world.addresses[0], name],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
                for name, python in {"old": release(LAST).python, "new": sys.executable}.items()
            }

            def have_advanced(before):
                assert all(caller.poll() is None for caller in callers.values())
                return all(db.get(name, 0) > count + 25 for name, count in before.items())

            try:
                for names in [[], *([name] for name in order)]:
                    world.upgrade(*names)
                    before = {name: db.get(name, 0) for name in callers}
                    until(lambda before=before: have_advanced(before), timeout_s=120)
            finally:
                counts = {name: caller.communicate("stop", timeout=120)[0] for name, caller in callers.items()}
            assert {name: int(count) for name, count in counts.items()} == db.get_many(callers)
            assert sum(db.get_many(ACCOUNTS).values()) == 400
            drawn = max(number for _, number in db.scan(prefix="drawn:"))
            assert drawn == db.get("shipped") == db.count(prefix="parcel:") == sum(map(int, counts.values()))
