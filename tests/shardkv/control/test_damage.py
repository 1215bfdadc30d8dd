"""Damaged copies: what the status advises, and that no job makes one the primary."""

import pytest

from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.state.job_documents import submit_job
from shardkv.control.status.describe import describe_status
from shardkv.topology.documents import PlannedMove
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import ReplicaWorld


def damage(world, node, *shards):
    world.reported[node] = {"replication": ReplicationReport(damaged=[shard.id for shard in shards])}


def advice_on_damage(world):
    return [each for each in describe_status(world.state()).remedies if "damaged data" in each.text]


def primary_of(world, shard):
    return world.book.topology.shards[shard.id].node


def followers_of(shard):
    return [node for node in shard.holders if node != shard.node]


def test_the_only_copy_needs_a_backup_or_a_repair():
    world = ReplicaWorld("abc", replicas=1)
    shard = world.shards[0]
    world.reported[shard.node] = {"damaged": [shard.id]}
    (found,) = advice_on_damage(world)
    assert f"Node {shard.node} has damaged data in shard {shard.id} of keyspace default" in found.text
    assert found.steps == [Step("repair_store", [shard.node], destroys_only_copy=True)]
    nodes = describe_status(world.state()).nodes
    assert {node.name: node.damaged for node in nodes if node.damaged} == {shard.node: [shard.id]}


def test_a_replica_needs_the_others_and_no_repair():
    world = ReplicaWorld("abc")
    damage(world, "n1", *world.shards)
    assert [each.steps for each in advice_on_damage(world)] == [[Step("wait", ["n1"])]]
    world.fail("n2")
    assert [each.steps for each in advice_on_damage(world)] == [[Step("start", ["n2"])]]


def test_a_move_waits_for_the_new_copy():
    world = ReplicaWorld("abc")
    shard = world.shards[0]
    target = followers_of(shard)[0]
    damage(world, target, shard)
    world.ask("move_shard", shard=shard.id, node=target)
    world.tick(3)
    assert primary_of(world, shard) == shard.node and "is damaged" in world.jobs[0].problem
    world.reported.clear()
    world.finish()
    assert primary_of(world, shard) == target


def test_a_rebalance_skips_a_handover_that_it_has_planned():
    world = ReplicaWorld("abc")
    shard = world.shards[0]
    target = followers_of(shard)[0]
    moves = [PlannedMove(shard.id, shard.node, target, 0)]
    world.apply(submit_job(world.book.topology, "rebalance", {}, world.now_ms, moves=moves))
    damage(world, target, shard)
    world.finish()
    assert world.jobs[0].skipped == [shard.id]


@pytest.mark.parametrize("side", [0, 1])
def test_a_merge_hands_over_the_other_shard(side):
    world = ReplicaWorld("abc")
    pair = world.book.topology.keyspaces["default"].shards[:2]
    shard, other = pair[side], pair[1 - side]
    assert shard.node != other.node
    damage(world, other.node, shard)
    world.ask("merge_shards", left=pair[0].id, right=pair[1].id)
    world.tick()
    assert primary_of(world, shard) == primary_of(world, other) == shard.node


def test_the_removal_of_a_lost_primary_appoints_the_sound_survivor():
    world = ReplicaWorld("abcdef", replicas=5, shards=1)
    (shard,) = world.shards
    damaged, sound, *others = followers_of(shard)
    damage(world, damaged, shard)
    world.fail(shard.node, *others)
    world.ask("remove_node", name=shard.node)
    world.tick()
    assert primary_of(world, shard) == sound
