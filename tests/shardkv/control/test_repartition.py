"""The job that changes the kind of a keyspace. tests/simulation/scenarios/kinds.py has its rules on whole clusters."""

import random
from bisect import bisect_right
from collections import Counter

import pytest
from msgspec.structs import replace

from shardkv.control.commands.repartition import range_bounds, stage, thinned
from shardkv.errors import InvalidArgument
from shardkv.wire.appends import start_of_version
from shardkv.wire.messages import REPARTITIONS
from tests.shardkv.control.replica_world import ReplicaWorld


def test_bounds_divide_evenly():
    keys = [b"user:%06d" % number for number in range(0, 80_000, 50)]
    points = [(key, 100) for key in random.Random(0).sample(keys, len(keys))]
    bounds = range_bounds(thinned(points, 400), 8)
    sizes = Counter(bisect_right(bounds, key) for key in keys)
    assert len(sizes) == 8 and max(sizes.values()) < 1.1 * min(sizes.values())
    assert range_bounds([], 8) == range_bounds([(b"one", 0)], 8) == range_bounds([(b"one", 9)] * 9, 8) == []


@pytest.mark.parametrize("seed", range(5))
def test_no_bound_cuts_a_tag_or_the_end_of_a_log(seed):
    rng, logs = random.Random(seed), [b"a:", b"log:", b"z:"]
    keys = [start_of_version(log, rng.randrange(1000)) + b"0000" for log in logs for _ in range(50)]
    keys += [b"queue:{%d}:%d" % (tag, number) for tag in range(3) for number in range(50)]
    bounds = range_bounds([(key, rng.randrange(100)) for key in keys], 20)
    assert len(bounds) > 5
    for tag in range(3):
        assert len({bisect_right(bounds, key) for key in keys if b"{%d}" % tag in key}) == 1
    for log in logs:
        assert bisect_right(bounds, start_of_version(log, 1000)) == bisect_right(bounds, log + b"\xff")


def test_it_is_refused_beside_the_last_release_and_for_the_same_kind():
    world = ReplicaWorld("abc", shards=3)
    with pytest.raises(InvalidArgument, match="already a hash keyspace"):
        world.ask("set_partition", keyspace="default", partition="hash")
    node = world.state().topology.nodes[world.shards[0].node]
    world.book.put(**{f"nodes/{node.name}": replace(node, features=node.features & ~REPARTITIONS)})
    with pytest.raises(InvalidArgument, match=f"earlier version of shardkv: {node.name}"):
        world.ask("set_partition", keyspace="default", partition="range")


def test_other_jobs_wait_for_an_attempt_and_continue_after_its_end():
    world = ReplicaWorld("abc", shards=3)
    world.ask("set_partition", keyspace="default", partition="range")
    world.tick(2)
    world.ask("split_shard", shard=1)
    world.tick(3)
    assert "Waiting for job 1, which changes the kind of keyspace default" in world.jobs[1].problem
    world.ask("cancel_job", job=1)
    world.tick(10)
    assert [job.state for job in world.jobs] == ["cancelled", "done"] and not world.state().topology.repartitions


def test_a_refused_removal_names_the_keyspace_and_not_its_copy():
    world = ReplicaWorld("abc", shards=3)
    world.ask("drop_keyspace", name="default")
    world.ask("create_keyspace", name="shop", partition="hash", shards=3, replicas=3)
    world.tick(3)
    world.ask("set_partition", keyspace="shop", partition="range")
    world.tick(2)
    topology = world.state().topology
    world.apply(stage(topology, "shop", topology.repartitions["shop"].id, []))
    with pytest.raises(InvalidArgument, match="Keyspace 'shop' has 3 replicas"):
        world.ask("remove_node", name=world.shards[0].node)
