"""Locks and `keep_ttl` beside clients and servers of versions 0.3.0 and 0.10.0."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from shardkv import Admin, LockHeld
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import ELEVENTH, FOURTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

TURNS = 30
OLD_WORKER = f"""
import sys, time
from shardkv import Client

with Client(sys.argv[1], timeout=60) as db:
    for _ in range({TURNS}):
        with db.lock("lock", ttl=200) as lock:
            count = int(db.get("count", 0))
            time.sleep(0.005)
            with db.batch(atomic=True, if_versions={{"lock": lock.fence}}) as batch:
                batch.put("count", str(count + 1))
"""


def test_old_and_new_clients_exclude_each_other_at_every_step_of_an_upgrade(tmp_path):
    def work():
        turns = 0
        while turns < TURNS or not old.done():
            with db.lock("lock", ttl=200):
                db.put("count", str(int(db.get("count", 0)) + 1), keep_ttl=True)
            turns += 1
        return turns

    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.commit = FOURTH
        world.start()
        for upgraded in [(), ("meta", "router-1"), ("node-1",)]:
            world.upgrade(*upgraded)
            with world.client(timeout=60) as db, ThreadPoolExecutor(3) as pool:
                db.put("count", "0")
                old = pool.submit(release(FOURTH).run, OLD_WORKER, db._transport.addresses)
                turns = sum(each.result() for each in [pool.submit(work), pool.submit(work)])
                old.result()
                assert int(db.get("count")) == turns + TURNS
                db.put("session", "old", ttl=10**6)
                db.put("session", "new", keep_ttl=True)
                assert db.get("session") == b"new" and 10**5 < db.ttl("session") <= 10**6


OLD_HOLDER = """
import sys
from shardkv import Client, LockHeld

with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as db:
    db.lock("old", ttl=200).acquire()
    try:
        db.lock("new", ttl=200, wait=2).acquire()
    except LockHeld:
        pass
    else:
        sys.exit("The lock has two holders.")
"""


def test_a_cache_keeps_the_locks_of_0_10_0_which_exclude_new_ones(shared_cluster):
    name = shared_cluster.new_keyspace(shards=1)
    with Admin(shared_cluster.address) as admin, shared_cluster.client(keyspace=name, timeout=60) as db:
        admin.set_size(name, 20_000, cache=True)
        with db.lock("new", ttl=1.5):
            release(ELEVENTH).run(OLD_HOLDER, shared_cluster.address, name)
            for turn in range(20):
                db.put_many({f"page:{turn}:{number}": bytes(500) for number in range(10)})
            until(lambda: not db.count(prefix="page:0:"))
        with pytest.raises(LockHeld):
            db.lock("old", ttl=1, wait=0).acquire()
        admin.drop_keyspace(name)
