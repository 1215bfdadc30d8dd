"""A range keyspace spreads over real nodes, with the default settings."""

import os
import subprocess
from collections import Counter
from dataclasses import dataclass
from itertools import islice

import pytest

from shardkv import Admin, ConditionFailed, Table
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
VALUE = os.urandom(10_000)


@dataclass
class Order:
    number: int


def shares(admin):
    sizes = {node.name: node.bytes or 0 for node in admin.nodes()}
    return {name: size * len(sizes) / (sum(sizes.values()) or 1) for name, size in sizes.items()}


def load(admin, db, keys):
    for first in range(0, len(keys), 500):
        db.put_many(dict.fromkeys(keys[first : first + 500], VALUE))
    until(lambda: sum(node.bytes or 0 for node in admin.nodes()) >= len(keys) * len(VALUE), timeout_s=30)


def test_a_new_node_gets_its_share_and_calls_span_the_new_bounds(tmp_path):
    options = "--nodes", "1", "--partition", "range"
    with cluster_world(tmp_path, *options) as world, Admin(world.address) as admin, world.client(timeout=30) as db:
        assert len(admin.shards()) == 1 and "range, 1 shard." in world.output
        keys = [b"event:%05d" % (number * 7919 % 10_000) for number in range(10_000)]
        load(admin, db, keys)
        world.run("cluster", "add-node", "--count", "2")
        until(lambda: min(shares(admin).values()) >= 0.8, what="even shares")

        first, last = min(keys), max(keys)
        versions = {key: db.put(key, "old") for key in (first, last)}
        with pytest.raises(ConditionFailed), db.batch(if_versions=versions | {last: versions[last] - 1}) as batch:
            batch.put_many([first, last], ["torn", "torn"])
        assert db.get_many([first, last]) == {first: b"old", last: b"old"}
        with db.batch(if_versions=versions) as batch:
            batch.put_many([first, last], ["new", "new"])
        assert db.get_many([first, last]) == {first: b"new", last: b"new"}
        db.put_many(dict.fromkeys(keys, "again"))
        assert dict(db.scan()) == dict.fromkeys(keys, b"again")


def test_each_node_gets_a_part_of_a_thousand_keys_and_a_table_stays_whole(tmp_path):
    options = "--nodes", "3", "--partition", "range"
    with cluster_world(tmp_path, *options) as world, Admin(world.address) as admin, world.client(timeout=30) as db:
        rows = {b"city:%04d" % number: b"name" for number in range(1000)}

        def keys_by_node():
            counts = Counter()
            for shard in admin.shards("default"):
                counts[shard.node] += sum(shard.start <= key < (shard.stop or b"~") for key in rows)
            return counts

        admin.create_keyspace("shop", partition="range")
        with world.client(keyspace="shop", timeout=30) as shop:
            shop.table(Table("orders", Order, key="number")).put_many([*map(Order, range(2000))])
        db.put_many(rows)
        until(lambda: len(keys_by_node()) == 3, timeout_s=60)
        assert min(keys_by_node().values()) >= 250
        world.run("cluster", "add-node")
        assert keys_by_node()["node-4"] >= 150 and not admin.rebalance(dry_run=True).splits
        assert dict(db.scan()) == rows and len(admin.shards("shop")) == 1


def test_the_commands_and_the_status_name_a_tag_that_cannot_be_shared(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1") as world, Admin(world.address) as admin:
        assert "range, 1 shard." in world.run("keyspace", "create", "events", "--partition", "range")
        with world.client(keyspace="events", timeout=30) as db:
            load(admin, db, [b"job:{mail}:%05d" % number for number in range(4000)])
        for command in "add-node", "rebalance", "status":
            words = shardkv("cluster", command, "--router", world.address)
            done = subprocess.run(words, capture_output=True, text=True, cwd=tmp_path, timeout=60, check=True)
            assert "'job:{mail}' stay together" in " ".join((done.stdout + done.stderr).split()), command
        assert not any(shard.start.startswith(b"job:{mail}:") for shard in admin.shards("events"))


def test_descending_keys_continue_in_an_empty_shard_on_another_node(tmp_path):
    options = "--nodes", "2", "--partition", "range"
    with cluster_world(tmp_path, *options) as world, Admin(world.address) as admin, world.client(timeout=30) as db:
        keys = (b"event:%05d" % number for number in range(99_999, 0, -1))
        admin.change_settings(auto_split=False)  # a first split would leave no shard large enough
        load(admin, db, [*islice(keys, 3500)])
        admin.change_settings(auto_split=True)

        def has_moved_tail():
            db.put(next(keys), "small")  # an idle shard has no newest keys
            return any(job.asked.get("by") == "growth" and job.done for job in admin.jobs())

        until(has_moved_tail)
        tail, rest, *_ = admin.shards()
        assert tail.node != rest.node and rest.start <= b"event:96501"
