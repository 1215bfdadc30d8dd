"""A copy counts with the room that it takes on disk, and a repair that cannot continue says why."""

import pytest
from msgspec.structs import replace

from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.planner import ShardLoad, plan_rebalance
from shardkv.control.status.describe import describe_status
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld

STORED_BYTES = SHARD_BYTES // 10


def lose_a_node(world, *, room_for):
    """Let n4 replace n1, with free space for this many compressed shards."""
    world.stored_bytes = STORED_BYTES
    world.book.join("n4", "d")
    world.fail("n1")
    for _ in range(30):
        free_bytes = (room_for - world.held()["n4"]) * STORED_BYTES
        world.reported["n4"] = {"free_bytes": free_bytes, "disk_bytes": room_for * STORED_BYTES}
        world.tick(step_ms=600_000)


def about_repairs(world):
    return [each for each in describe_status(world.state()).remedies if "repair" in each.text]


def test_a_repair_counts_compressed_bytes():
    world = ReplicaWorld("abc")
    lose_a_node(world, room_for=24)
    assert world.held()["n4"] == 12
    assert not about_repairs(world)


def test_a_repair_without_room_says_so_and_the_remedy_works():
    world = ReplicaWorld("abc")
    lose_a_node(world, room_for=10)
    assert world.held()["n4"] == 5
    [found] = about_repairs(world)
    assert "and 2 more on node n1 cannot be replaced: no node has room for 7" in found.text
    assert found.steps == [Step("free_disk", ["n4"]), Step("add_node")]
    world.book.join("n5", "e")
    world.tick(30, step_ms=10_000)
    assert not world.held()["n1"]
    assert not about_repairs(world)


def test_a_repair_without_a_spare_node_says_so():
    world = ReplicaWorld("abc")
    world.fail("n1")
    assert any("n1 cannot be replaced: every running node" in note for note in describe_status(world.state()).notes)


@pytest.mark.parametrize(("state", "outcome"), [("failed", "has failed: No luck."), ("cancelled", "was cancelled.")])
def test_a_repair_that_has_ended_early_says_when_it_continues(state, outcome):
    world = ReplicaWorld("abcd")
    world.fail("n1")
    world.tick(step_ms=600_000)
    [job] = world.jobs
    world.book.put(**{f"jobs/{job.id}": replace(job, state=state, problem="No luck.", ended_ms=world.now_ms)})
    [found] = about_repairs(world)
    assert found.text == f"The repair of node n1 starts again 10 minutes after job {job.id}, which {outcome}"


def test_a_new_node_gets_its_share_of_compressed_shards():
    shards = [ShardLoad(number, "old", SHARD_BYTES, stored_bytes=STORED_BYTES) for number in range(12)]
    disk_bytes = 20 * STORED_BYTES
    profiles = {
        "old": NodeProfile(disk_bytes=disk_bytes, available_bytes=8 * STORED_BYTES, stored_bytes=12 * STORED_BYTES),
        "new": NodeProfile(disk_bytes=disk_bytes, available_bytes=disk_bytes, stored_bytes=0),
    }
    assert len(plan_rebalance(shards, [*profiles], profiles=profiles)) == 6
