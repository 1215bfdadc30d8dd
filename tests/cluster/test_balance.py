"""Automatic balance with real processes."""

import itertools
import json
import os
import random
import threading
from contextlib import contextmanager

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


def test_a_new_cluster_spreads_a_keyspace_but_keeps_what_was_placed_by_hand(tmp_path):
    with cluster_world(tmp_path, "--nodes", "3", "--shards", "1") as world, Admin(world.address) as admin:
        assert admin.settings().auto_balance is True
        assert admin.settings().split_node_parts == 64
        admin.change_settings(balance_after_ms=0, balance_min_bytes=1 << 20)
        admin.create_keyspace("events", partition="range", shards=1)
        rows = {b"%03d" % number: os.urandom(10_000) for number in range(300)}
        with world.client(keyspace="events") as db:
            db.put_many(rows)
            for at in (b"100", b"200"):
                admin.wait_job(admin.split_shard(admin.shards("events")[-1].id, at=at).id)
            until(lambda: len({shard.node for shard in admin.shards("events")}) == 3, timeout_s=90)
            assert db.get_many([*rows]) == rows
        reason = "Keyspace events is uneven"
        assert reason in world.run("job", "list") and reason in world.logs()
        assert any(reason in job.get("reason", "") for job in json.loads(world.run("job", "list", "--json"))["jobs"])

        [shard] = admin.shards("default")
        admin.wait_job(admin.move_shard(shard.id, "node-2" if shard.node == "node-1" else "node-1").id)
        world.run("cluster", "restart", "meta", "--data-dir", str(world.data_dir))
        assert admin.status().pinned_shards == [shard.id]
        world.run("cluster", "rebalance")
        assert admin.status().pinned_shards == []


@contextmanager
def writing(world, key_at):
    stop = threading.Event()

    def write():
        with world.client(keyspace="events", timeout=30) as db:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                db.put(key_at(number), b"x")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_a_busy_shard_is_only_split_if_that_divides_its_requests(tmp_path):
    options = ("--nodes", "2", "--shards", "1", "--durability", "os")
    with cluster_world(tmp_path, *options) as world, Admin(world.address) as admin:
        admin.change_settings(split_busy_share=0.02)  # a busy machine has little to spare
        admin.change_settings(split_node_parts=0)  # a first split would replace the shard
        admin.create_keyspace("events", partition="range", shards=1)
        [shard] = admin.shards("events")

        def is_advised(words):
            return any(
                f"Shard {shard.id} of keyspace events" in each and words in each for each in admin.status().advice
            )

        with writing(world, lambda number: b"a:%09d" % number):
            until(lambda: is_advised("ascending"), timeout_s=60)
        with writing(world, lambda number: b"hot"):
            until(lambda: is_advised("one key"), timeout_s=60)
        assert not admin.jobs()
        with writing(world, lambda number: b"user:%03d" % random.randrange(1000)):
            until(lambda: len(admin.shards("events")) > 1, timeout_s=60)
            until(lambda: len({shard.node for shard in admin.shards("events")}) == 2, timeout_s=60)
        assert admin.jobs()[0].asked["by"] == "load" and b"user:3" <= admin.jobs()[0].asked["at"] <= b"user:7"
