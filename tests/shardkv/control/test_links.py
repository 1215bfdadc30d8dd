"""Broken links: which nodes give way, and what the status says. tests/simulation/scenarios/ has real nodes."""

import pytest
from msgspec.structs import replace

from shardkv.control.jobs.link_handovers import giving_way
from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.state.cluster_state import ClusterState, LastReport
from shardkv.control.state.links import broken_links
from shardkv.control.status.describe import describe_status
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import ReplicaWorld


def break_link(world, *cut):
    """Let the nodes report that these links have been broken for a minute."""
    nodes = world.book.topology.nodes
    for node in nodes:
        unreachable = {other: 60.0 for one, other in cut if one == node}
        reached = dict.fromkeys(nodes.keys() - {node, *unreachable}, 600.0)
        world.reported[node] = {"replication": ReplicationReport(unreachable=unreachable, reached=reached)}


def steps_of(world):
    return [step for each in describe_status(world.state()).remedies for step in each.steps]


def test_both_ends_give_way_until_the_link_is_mended():
    world = ReplicaWorld("abc")
    break_link(world, ("n1", "n2"))
    for _ in range(20):
        world.tick()
        assert world.led() == {"n3": 12}
    assert steps_of(world) == [Step("connect", ["n2"])]
    assert [node.name for node in describe_status(world.state()).nodes if node.slow] == ["n1"]
    world.reported.clear()
    world.tick(15)
    assert {*world.led().values()} == {4} and not steps_of(world)


def test_no_shard_gives_way_to_a_damaged_replica():
    world = ReplicaWorld("abc")
    shard = next(each for each in world.shards if each.node == "n1")
    break_link(world, ("n1", "n2"))
    world.reported["n3"]["replication"] = replace(world.reported["n3"]["replication"], damaged=[shard.id])
    world.tick(5)
    assert world.led() == {"n1": 1, "n3": 11}


def test_only_the_badly_connected_node_gives_way():
    assert giving_way({("a", "b"), ("b", "a"), ("c", "a"), ("a", "d")}) == {"a"}


@pytest.mark.parametrize(("reached_s", "reported_ms"), [(600.0, 55_500), (1.0, 60_000)], ids=["stopped", "returned"])
def test_a_node_that_was_down_has_no_broken_link(reached_s, reported_ms):
    """n1 has not heard n2 for five seconds. The report of n3 is from before that, or n3 has reconnected first."""
    world = ReplicaWorld("abc")
    one, _, three = world.reports()
    reports = {
        "n1": LastReport(replace(one, replication=ReplicationReport(unreachable={"n2": 5.0})), 60_000),
        "n3": LastReport(replace(three, replication=ReplicationReport(reached={"n2": reached_s})), reported_ms),
    }
    assert not broken_links(ClusterState(world.book.topology, reports, 60_000))


def test_a_move_over_the_link_continues_from_another_primary():
    world = ReplicaWorld("abcd")
    shard = next(each for each in world.shards if each.node == "n1")
    [target] = world.held().keys() - shard.holders
    source = shard.holders[-1]
    next_document = world._next
    world._next = lambda each: each if each.change and each.node == "n1" else next_document(each)
    world.ask("move_shard", shard=shard.id, node=target, source=source)
    world.tick(3)
    assert world.book.shard(shard.id).change
    break_link(world, ("n1", target))
    world.finish(ticks_max=10)
    assert target in world.book.shard(shard.id).holders


def test_no_loss_is_advised_for_a_node_that_its_peers_reach():
    """The metadata process shares a machine with one end of the link."""
    world = ReplicaWorld("abc")
    shard = next(each for each in world.shards if each.node == "n2")
    behind = [replace(each, in_sync=each.node != "n1") for each in shard.replicas]
    world.book.put(**{f"shards/{shard.id}": replace(shard, replicas=behind)})
    break_link(world, ("n1", "n2"))
    world.unheard.add("n2")
    assert steps_of(world) == [Step("connect", ["n2"])] * 2


def test_without_replicas_the_status_names_the_link():
    world = ReplicaWorld("ab", replicas=1)
    world.reported["n1"] = {"replication": ReplicationReport(unreachable={"n2": 5.0})}
    assert steps_of(world) == [Step("connect", ["n2"])]
