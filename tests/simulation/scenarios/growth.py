"""Shards, memtables and caches grow with the data, through restarts and while the memory of a node changes."""

from shardkv import Client
from tests.simulation.story import Story, expect
from tests.simulation.workloads.operator import Operator
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng, run

MEMTABLE_BYTES, CACHE_BYTES = 16 << 10, 20_000


def _load(story, size_bytes):
    """Write to a keyspace of its own, whose rows the clients do not check."""
    rows = {rng.randbytes(8): rng.randbytes(1000) for _ in range(size_bytes // 1000)}
    with Client(ROUTERS, keyspace="bulk", timeout=30) as db:
        db.put_many(rows)
    return rows


def _expect_rows(rows):
    with Client(ROUTERS, keyspace="bulk", timeout=30) as db:
        expect(dict(db.scan()) == rows, "The loaded rows have changed.")


def shards_grow_with_their_node():
    story = Story(Shape(nodes=3, replicas=3, shards=1), split_bytes=20_000, split_node_parts=3)
    story.slow_down()
    story.admin.create_keyspace("bulk", shards=1)
    rows = {}
    for size_bytes in (40_000, 100_000, 200_000):
        rows |= _load(story, size_bytes)
        story.faults.kill(rng.choice(["meta", *story.cluster.nodes]), 1)
        run(8)
    count = len(story.cluster.topology.keyspaces["bulk"].shards)
    expect(3 <= count <= 8, f"There are {count} shards. A fixed size would give 17 or more, and growth about 4.")
    _expect_rows(rows)
    return story


def an_older_cluster_lets_its_shards_grow_on_advice():
    story = Story(Shape(nodes=1, replicas=1, shards=1), split_bytes=2000, split_node_parts=None, auto_split=False)
    story.slow_down()
    story.admin.create_keyspace("bulk", shards=1)
    _load(story, 200_000)
    run(3)
    story.admin.change_settings(auto_split=True)
    steps = [step for each in story.admin.status().remedies for step in each.steps]
    expect(Operator(story.cluster, story.operations)._follow(steps), "The status does not suggest growing shards.")
    expect(story.admin.settings().split_node_parts == 64, "The advice has changed nothing.")
    expect(not any("split_node_parts" in each.text for each in story.admin.status().remedies), "The advice stays.")
    story.admin.change_settings(auto_split=False)
    return story


def budgets_follow_the_data_and_the_memory():
    engine = {"block_cache_bytes": CACHE_BYTES, "grows": True}
    story = Story(Shape(nodes=3, replicas=3, memtable_bytes=MEMTABLE_BYTES, engine=engine))
    story.slow_down()
    machine = story.cluster.machines["node-1"]

    def has_grown():
        stats = machine.process._store.stats()
        return {stats["memtable_bytes_max"] > MEMTABLE_BYTES, stats["cache_bytes_max"] > CACHE_BYTES}

    story.admin.create_keyspace("bulk", shards=2)
    machine.memory_bytes = 1 << 36
    rows = _load(story, 100_000)
    expect(run(20, lambda: has_grown() == {True}), "The budgets do not grow.")
    rows |= _load(story, 50_000)
    story.faults.kill("node-1", 1)
    run(5)
    expect(has_grown() == {True}, "The budgets are small again after a restart.")
    _expect_rows(rows)
    machine.memory_bytes = 0
    expect(run(20, lambda: has_grown() == {False}), "The budgets do not shrink with the memory.")
    _expect_rows(rows | _load(story, 50_000))
    return story
