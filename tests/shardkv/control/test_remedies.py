"""Advice is data as well as text, and its steps work."""

from pathlib import Path

import msgspec
import pytest

from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.status.describe import describe_status
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.topology.documents import DesiredNodeDocument
from shardkv.topology.remedies import ACTIONS, Step, advice, advice_of
from tests.shardkv.control.replica_world import ReplicaWorld


@pytest.mark.parametrize("action", sorted(ACTIONS))
def test_a_step_that_destroys_an_only_copy_says_so(action):
    assert "only copy" not in str(Step(action, ["n1"]))
    assert "only copy" in advice(Step("wait", then=Step(action, ["n1"], destroys_only_copy=True))).text


def test_an_action_of_a_later_version_can_be_read():
    assert str(msgspec.convert({"action": "dance", "with": "n1"}, Step)) == "dance"


def test_the_status_a_job_and_a_refusal_carry_the_steps_of_their_text():
    world = ReplicaWorld("abc", replicas=1)
    world.fail("n1")
    forced = Step("remove_node", ["n1"], destroys_only_copy=True)
    with pytest.raises(InvalidArgument, match="remove-node n1 --force --accept-data-loss n1") as raised:
        world.ask("remove_node", name="n1", force=True)
    assert advice_of(raised.value).steps[-1] == forced
    world.ask("remove_node", name="n1")
    world.tick()
    status = describe_status(world.state())
    assert status.jobs[0].steps == status.remedies[-1].steps == [Step("start", ["n1"]), forced]
    assert status.advice == [each.text for each in status.remedies]
    world.down.clear()
    world.finish()
    assert not world.jobs[0].steps


def steps_of(world):
    return [step for each in describe_status(world.state()).remedies for step in each.steps]


def checked(world, **results):
    """Let each node report this result for shard 1; None: it is still reading."""
    for name, intact in results.items():
        world.reported[name] = {"replication": ReplicationReport(checked={} if intact is None else {1: intact})}
    world.tick(4)


def test_replicas_are_removed_only_once_the_copy_that_stays_is_checked():
    world = ReplicaWorld("abc", shards=1)
    world.ask("set_replicas", keyspace="default", replicas=1)
    checked(world, n1=None, n2=True, n3=True)
    assert len(world.shards[0].isr) == 3
    checked(world, n1=False, n2=False, n3=False)
    assert len(world.shards[0].isr) == 3 and "is damaged" in world.jobs[0].problem
    checked(world, n3=True)
    assert world.shards[0].holders == ["n3"] and world.jobs[0].state == "done"


@pytest.mark.parametrize("survivor", ["n1", "n2"])
def test_the_last_survivor_continues_alone_as_the_refused_removal_advises(survivor):
    world = ReplicaWorld("abc", shards=1)
    world.fail(*{"n1", "n2", "n3"} - {survivor})
    with pytest.raises(InvalidArgument) as raised:
        world.ask("remove_node", name="n3")
    step = advice_of(raised.value).steps[-1]
    world.ask(step.action, keyspace=step.keyspace, replicas=step.replicas)
    checked(world, **{survivor: True})
    assert world.shards[0].holders == [survivor] and world.shards[0].min_isr == 1


def test_a_new_keyspace_avoids_stopped_nodes_as_far_as_it_can():
    world = ReplicaWorld("abc")
    world.fail("n3")
    for replicas, nodes in ((1, {"n1", "n2"}), (3, {"n1", "n2", "n3"})):
        world.ask("create_keyspace", name=f"k{replicas}", replicas=replicas)
        assert {node for each in world.shards if each.keyspace == f"k{replicas}" for node in each.holders} == nodes
    world.fail("n2")
    with pytest.raises(ShardUnavailable, match="Start n2, n3"):
        world.ask("create_keyspace", name="none", replicas=3)


def test_a_node_whose_removal_failed_is_named_and_repaired():
    world = ReplicaWorld("abcd")
    world.ask("remove_node", name="n1")
    world.book.put(**{"jobs/1": msgspec.structs.replace(world.jobs[0], state="failed")})
    assert steps_of(world) == [Step("remove_node", ["n1"])]
    world.fail("n1")
    world.tick(2, step_ms=600_000)
    world.tick(30)
    assert not world.held()["n1"]


def test_a_node_with_a_wrong_clock_is_emptied_only_after_its_only_copies_have_moved():
    world = ReplicaWorld("abc")
    world.ask("create_keyspace", name="single", shards=3, replicas=1)
    world.reported["n2"] = {"replication": ReplicationReport(clocks={"n1": 3_600_000})}
    move = steps_of(world)[0].then
    assert move.action == "move_shard"
    world.ask("move_shard", shard=move.shard, node=move.names[0])
    world.finish()
    assert steps_of(world)[0].then == Step("wipe_directory", ["n1"])


@pytest.mark.parametrize(
    ("address", "is_added", "has_launcher"),
    [
        ("unix:/data/run/n1.sock", False, True),
        ("unix:/data/run/n1.sock", True, True),
        ("", True, True),  # after `meta rebuild`
        ("127.0.0.1:7402", False, False),
        ("127.0.0.1:7402", True, False),  # `add-node` expected a launcher, and the operator started the node
        ("10.0.0.1:7402", False, False),
    ],
)
def test_only_a_node_of_the_launcher_is_advised_its_commands(address, is_added, has_launcher):
    world = ReplicaWorld("abc")
    world.book.put(**{"nodes/n1": msgspec.structs.replace(world.book.topology.nodes["n1"], address=address)})
    if is_added:
        world.book.put(**{"wanted/n1": DesiredNodeDocument("n1", started_by="launcher")})
    world.fail("n1")
    status = describe_status(world.state())
    (remedy,) = (each for each in status.remedies if each.text.startswith("Node n1 does not answer"))
    assert ("`shardkv cluster restart n1`" in remedy.text) == has_launcher
    assert ("`shardkv cluster logs n1`" in remedy.text) == has_launcher
    assert remedy.steps[0] == Step("restart" if has_launcher else "start", ["n1"])
    assert status.nodes[0].started_by == ("launcher" if has_launcher or is_added else "operator")


def test_the_manual_lists_every_action():
    page = (Path(__file__).parents[3] / "docs" / "admin-results.md").read_text()
    manual = page.partition("# Step\n")[2].partition("\n#")[0]
    assert [action for action in sorted(ACTIONS) if f"`{action}`" not in manual] == []
