"""A tablet goes once its range has confirmed copies or was dropped, and only then."""

import random

from msgspec.structs import replace

from shardkv.control.shards import deletion
from shardkv.control.shards.node_report import ShardReport
from shardkv.control.shards.node_steps import Drop, ReportOrphan, required_steps
from shardkv.topology.id_ranges import contains, united
from tests.shardkv.control.replica_world import ReplicaWorld


def fate(world, node, label, *others):
    steps = required_steps(node, 1, world.book.topology, [label, *others], ())
    (step,) = [each for each in steps if isinstance(each, Drop | ReportOrphan) and each.label == label]
    return step.awaits if isinstance(step, Drop) else "kept"


def split_without_n3():
    world = ReplicaWorld("abc", shards=1)
    world.fail("n3")
    world.ask("split_shard", shard=1)
    world.finish()
    return world


def test_a_parent_stays_until_the_primaries_of_its_children_confirm():
    world = split_without_n3()
    assert fate(world, "n3", b"1") == (2, 3)
    assert fate(world, "n3", b"1", b"2@2", b"3@2") == (2, 3), "its own copies are not in sync"
    assert fate(world, "n2", b"1", b"2@2") == (3,)
    assert fate(world, "n2", b"1", b"2@2", b"3@2") == ()
    world.book.put(**{"nodes/n2": replace(world.book.topology.nodes["n2"], repairs=1)})
    assert fate(world, "n2", b"1", b"2@2", b"3@2") == (2, 3)


def test_only_the_primary_confirms_and_only_by_a_current_view():
    book = split_without_n3().book
    report = book.report(book.shard(2).node, shards=[ShardReport(2, 0), ShardReport(9, 0)])
    assert deletion.confirmed_by(report, book.topology) == {2}
    assert not deletion.confirmed_by(replace(report, name="n3"), book.topology)
    assert not deletion.confirmed_by(replace(report, revision=1), book.topology)


def test_the_parent_of_dropped_shards_goes_also_after_their_documents():
    world = split_without_n3()
    world.ask("drop_keyspace", name="default")
    assert fate(world, "n3", b"1") == ()
    world.down.clear()
    world.reported["n3"] = {"kept": [1]}
    world.tick(3)
    assert len(world.shards) == 2, "the drop waits for the parent"
    world.reported.clear()
    world.tick(3)
    assert not world.shards and world.book.topology.shard_ids.retired == [(1, 4)]
    assert [fate(world, "n3", label) for label in (b"1", b"3@2", b"4")] == [(), (), "kept"]


def test_a_parent_is_retired_when_its_children_forget_it():
    world = split_without_n3()
    world.down.clear()
    world.tick(4)
    assert not world.book.shard(2).parents and fate(world, "n9", b"1") == ()


def test_ranges_of_ids_behave_like_sets():
    generator, ranges, ids = random.Random(1), [], set()
    for _ in range(60):
        start = generator.randrange(200)
        stop = start + generator.randrange(5)
        ranges, ids = united(ranges, [(start, stop)]), ids | {*range(start, stop)}
        assert {number for number in range(-1, 210) if contains(ranges, number)} == ids
        assert len(ranges) == sum(number - 1 not in ids for number in ids)


def test_a_directory_that_went_back_to_before_a_split_keeps_the_parent():
    world = ReplicaWorld("a", shards=1, replicas=1)
    world.ask("split_shard", shard=1)
    world.finish()
    world.tick(4)
    assert deletion.is_retired(world.book.topology, 1)
    assert fate(world, "n1", b"1") == fate(world, "n1", b"1", b"2@2") == "kept"
    assert fate(world, "n1", b"1", b"2@2", b"3@2") == ()
