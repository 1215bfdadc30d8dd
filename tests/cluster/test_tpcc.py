"""The workload derived from TPC-C stays consistent while nodes are killed or frozen, and shards move and split."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.tpcc.conditions import violations
from tests.worlds.tpcc.data import Size, Terminal
from tests.worlds.tpcc.layouts import ShardKVStore, Tables, TaggedKeys, UntaggedKeys
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SIZE = Size(warehouses=3, items=500, customers=30)
TIMEOUT_S = 180


def disturbances(world, admin, replicas):
    """Yield after each one. They hit the largest shard, which has a warehouse, or the smallest, which has items."""

    def shard(choose):
        return choose(admin.shards("default"), key=lambda each: each.bytes or 0)

    def finish(job):
        assert admin.wait_job(job.id, timeout=TIMEOUT_S).state == "done"

    for choose in max, min:
        world.kill(shard(choose).node)
        yield
        admin.wait_ready(timeout=TIMEOUT_S)
        moved = shard(choose)
        others = {node.name for node in admin.nodes()} - {moved.node, *(each.node for each in moved.replicas)}
        finish(admin.move_shard(moved.id, min(others)))
        yield
        finish(admin.split_shard(shard(choose).id))
        yield
    if replicas > 1:
        with frozen(world, shard(max).node):
            yield


@pytest.mark.parametrize(
    ("layout", "partition", "replicas"), [(TaggedKeys, "hash", 3), (Tables, "hash", 1), (UntaggedKeys, "range", 3)]
)
def test_the_consistency_conditions_hold_through_kills_moves_and_splits(tmp_path, layout, partition, replicas):
    shards = ["--shards=8"] if partition == "hash" else ["--split-at=w001", "--split-at=w002", "--split-at=w003"]
    with (
        cluster_world(tmp_path, "--nodes=4", f"--replicas={replicas}", f"--partition={partition}", *shards) as world,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
        world.client(codec="json", decode_responses=True, timeout=TIMEOUT_S) as db,
        ThreadPoolExecutor(6) as pool,
    ):
        store, has_ended = ShardKVStore(db, layout), threading.Event()
        store.load(SIZE)
        admin.compact()
        terminals = [Terminal(store, SIZE, number) for number in range(6)]

        def work(terminal):
            while not has_ended.is_set():
                terminal.run_one()

        def wait_for_orders():
            def have_advanced():
                for call in calls:
                    assert not call.done(), call.result()
                return all(each.done["new_order"] >= goal for each, goal in zip(terminals, goals, strict=True))

            goals = [each.done["new_order"] + 8 for each in terminals]
            until(have_advanced, timeout_s=TIMEOUT_S)

        calls = [pool.submit(work, each) for each in terminals]
        try:
            wait_for_orders()
            for _ in disturbances(world, admin, replicas):
                wait_for_orders()
        finally:
            has_ended.set()
        for call in calls:
            call.result()
        done = sum((each.done for each in terminals), Counter())
        assert done["delivery"] and violations(store, SIZE, done) == []
        db.incr(layout(db).key("district_income", 1, 1))
        assert violations(store, SIZE, done) == [1, 9]
