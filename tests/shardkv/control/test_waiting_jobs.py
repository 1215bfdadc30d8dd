"""A job that cannot continue ends, or says what it is waiting for."""

from tests.shardkv.control.replica_world import ReplicaWorld


def test_adding_a_node_fails_if_it_is_removed_before_it_joins():
    world = ReplicaWorld("abc")
    world.ask("add_node", name="n4")
    world.ask("remove_node", name="n4")
    world.tick(3)
    assert [job.state for job in world.jobs] == ["failed", "done"]
