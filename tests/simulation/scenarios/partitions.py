"""Partitions meet changes of their shards, and snapshots with spares meet the loss of a node."""

from shardkv import Client, SnapshotLost
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import peek, run

ROWS = {b"%04d" % number: b"%0100d" % number for number in range(300)}


def _story(**shape):
    story = Story(Shape(**shape))
    story.clients.stop()
    db = Client(ROUTERS, timeout=10)
    db.put_many(ROWS, ttl=5000)
    return story, db


def _expect_all(db, partitions, when):
    found = sorted(row for each in partitions for row in db.scan_partition(each))
    expect(found == [*ROWS.items()], f"Partitions have {len(found)} of {len(ROWS)} rows {when}.")


def _through_changes(partition):
    story, db = _story(nodes=2, replicas=1, shards=2, partition=partition)
    admin = story.admin
    with db, db.snapshot(prefix="0", keep=600) as snapshot:
        divisions = [snapshot.partitions(size=4000)]

        def change(start_job, what):
            divisions.append(db.partitions(prefix="0", size=4000))
            admin.wait_job(start_job(*admin.shards("default")[:2]).id)
            for partitions in divisions:
                _expect_all(db, partitions, f"after a {what}")

        change(lambda first, _: admin.split_shard(first.id), "split")
        change(lambda first, _: admin.move_shard(first.id, min({*story.cluster.nodes} - {first.node})), "move")
        for _ in range(2):
            change(lambda first, second: admin.merge_shards(first.id, second.id), "merge")
    return story


def hash_partitions_outlast_splits_moves_and_merges():
    return _through_changes("hash")


def range_partitions_outlast_splits_moves_and_merges():
    return _through_changes("range")


def spares_have_the_rows_and_the_clock_of_their_primaries():
    story, db = _story(nodes=5, replicas=3, shards=10)
    with db:
        for strike, node in zip((story.faults.kill, story.faults.pause), story.cluster.nodes, strict=False):
            db.put_many(ROWS, ttl=5000)
            with db.snapshot(prefix="0", keep=600, spare=True) as snapshot:
                expect(snapshot.has_spare, "A healthy cluster has no spare.")
                partitions, before = snapshot.partitions(), [*snapshot.scan(with_ttl=True)]
                _expect_all(db, partitions, "at first")
                db.delete_range(prefix="0")
                strike(node, FOREVER_S)
                for when in ("without a node", "after its return"):
                    started_at = peek()
                    expect([*snapshot.scan(with_ttl=True)] == before, f"A spare differs {when}.")
                    expect((snapshot.count(), snapshot.get_many(ROWS)) == (len(ROWS), ROWS), f"A read is wrong {when}.")
                    expect([*snapshot.scan_many(["0"], limit=1)["0"]] == [before[0][:2]], f"scan_many is wrong {when}.")
                    _expect_all(db, partitions, when)
                    _expect_all(db, snapshot.partitions(), when)
                    expect(peek() - started_at < 20, f"The spares are slow {when}.")
                    story.faults.heal()
                    story.admin.wait_ready(timeout=120)
                    run(5)
    run(5)
    expect(not story.admin.status().snapshots, "Spares outlast their snapshot.")
    return story


def snapshot_does_without_followers_that_have_no_room():
    story, db = _story(nodes=3, replicas=3, shards=1)
    primary = story.admin.shards("default")[0].node
    with db:
        for has_spare, node in zip((True, False), sorted({*story.cluster.nodes} - {primary}), strict=True):
            story.cluster.machines[node].process._snapshots._memory_bytes = lambda: 1 << 50
            with db.snapshot(prefix="0", spare=True) as snapshot:
                expect(snapshot.has_spare == has_spare, f"has_spare is {snapshot.has_spare}.")
                _expect_all(db, snapshot.partitions(), "beside a full follower")
    for node in story.cluster.nodes:
        vars(story.cluster.machines[node].process._snapshots).pop("_memory_bytes", None)
    return story


def reader_of_one_partition_keeps_the_whole_snapshot():
    story, db = _story(nodes=3, replicas=1, shards=3, partition="hash")
    with db, db.snapshot(prefix="0", keep=4) as snapshot:
        partitions = snapshot.partitions()
        for _ in range(6):
            run(2)
            assert [*db.scan_partition(partitions[0])]
        _expect_all(db, partitions, "after three times `keep`")
    return story


def partitions_wait_for_a_node_without_replicas():
    story, db = _story(nodes=2, replicas=1, shards=2, partition="hash")
    with db, db.snapshot(prefix="0", keep=600) as snapshot:
        pinned, live = snapshot.partitions(), db.partitions(prefix="0")
        story.faults.pause(pinned[0].node, 40)
        _expect_all(db, pinned, "after a pause")
        story.faults.kill(pinned[0].node, 40)
        _expect_all(db, live, "after a restart")
        try:
            _expect_all(db, pinned, "after their snapshot has ended")
        except SnapshotLost:
            return story
    return expect(False, "A snapshot outlasts its only node.")
