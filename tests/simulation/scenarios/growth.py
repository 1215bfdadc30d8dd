"""Shards, memtables and caches grow with the data, through restarts and while the memory of a node changes."""

from unittest.mock import patch

from shardkv import Client
from shardkv.admin import admin as admin_module
from shardkv.base.sizing import NODE_BYTES_MIN
from shardkv_node.engine.compaction.runner import JobRunner
from shardkv_node.shard_changes import shard_reporter
from tests.simulation.stage import Sender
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
    machine.memory_bytes = NODE_BYTES_MIN
    expect(run(20, lambda: has_grown() == {False}), "The budgets do not shrink with the memory.")
    _expect_rows(rows | _load(story, 50_000))
    return story


def grown_memtables_end_a_stall():
    """The writes that wait for a slow flush continue as soon as there is room for them."""
    story = Story(Shape(nodes=1, replicas=1, shards=1, memtable_bytes=MEMTABLE_BYTES, engine={"grows": True}))
    story.clients.stop()
    machine, db, held = story.cluster.machines["node-1"], Sender(), []
    machine.memory_bytes = NODE_BYTES_MIN
    story.admin.create_keyspace("bulk", shards=1)
    _load(story, 200_000)
    run(3)
    with patch.object(JobRunner, "submit", lambda *arguments: held.append(arguments)):
        for _ in range(10):
            write = db.write(b"stalled", rng.randbytes(MEMTABLE_BYTES))
            if not run(0.5, lambda: write.is_done):  # noqa: B023
                break
        assert not write.is_done
        machine.memory_bytes = 1 << 36
        machine.process._budgets._updates_until_measurement = 0
        expect(run(5, lambda: write.is_done), "A write waits for a flush, although the memtables have room.")
    for arguments in held:
        machine.loop.call_soon(JobRunner.submit, *arguments)
    return story


def chosen_bounds_wait_for_their_data():
    story = Story(Shape(nodes=1, replicas=1, shards=1), merge_quiet_ms=1000, auto_merge=False)
    story.clients.stop()
    admin = story.admin
    admin.create_keyspace("bulk", partition="range", split_at=[b"x"])

    def bounds():
        return [shard.start for shard in admin.shards("bulk")][1:]

    with Client(ROUTERS, keyspace="bulk", timeout=30) as db:
        db.put_many({b"a": b"1", b"c": b"1", b"w": b"1"})
        admin.compact()  # so that the empty shard from m to n shares a block with its neighbors
        for at in (b"n", b"m", b"b"):
            admin.wait_job(admin.split_shard(admin.shards("bulk")[0].id, at=at).id)
        admin.change_settings(auto_merge=True)
        story.faults.kill(rng.choice(["meta", "node-1"]), 1)
        story.wait(lambda: b"b" not in bounds(), seconds=30), run(8)
        expect(bounds() == [b"m", b"n", b"x"], f"Bounds that await their data were merged away: {bounds()} are left.")
        db.put(b"m", b"1")
        story.wait(lambda: bounds() == [b"x"], seconds=30)
    admin.change_settings(auto_merge=False)
    return story


def split_right_after_a_load_finds_the_middle():
    shard_reporter.MIDDLE_KEY_SHARD_BYTES_MIN = admin_module.LISTED_BYTES_MAX = 1
    story = Story(Shape(nodes=1, replicas=1, shards=1))
    story.clients.stop()
    story.admin.create_keyspace("bulk", partition="range", shards=1)
    with Client(ROUTERS, keyspace="bulk", timeout=30) as db:
        for first, stop, pause_s in (0, 50, 6), (50, 400, 1.1):
            db.put_many({b"%03d" % number: rng.randbytes(200) for number in range(first, stop)}), run(pause_s)
        story.admin.wait_job(story.admin.split_shard(story.admin.shards("bulk")[0].id).id, timeout=4)
        lower = db.count(b"", story.admin.shards("bulk")[0].stop)
    expect(150 < lower < 250, f"The lower half has {lower} of 400 rows.")
    return story
