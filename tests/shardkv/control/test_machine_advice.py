"""The advice for a lost machine of `host up`, and for an unfinished upgrade."""

import pytest
from msgspec.structs import replace

from shardkv.control.status.describe import describe_status
from shardkv.control.status.status import Process
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import MetaDocument
from shardkv.topology.remedies import Step, advice_of
from tests.shardkv.control.replica_world import ReplicaWorld


def machines(*, by_host_up=True, replicas=3):
    """Three peers and a further machine."""
    world = ReplicaWorld("abcd", replicas=replicas)
    for number, node in enumerate(world.book.topology.nodes.values(), 1):
        world.book.put(**{f"nodes/{node.name}": replace(node, address=f"[fd00::{number}]:7402")})
        if number <= 3:
            world.book.put(**{f"metas/meta-{number}": MetaDocument(f"[fd00::{number}]:7401", by_host_up=by_host_up)})
    return world


def actions(world, processes=()):
    return [[step.action for step in each.steps] for each in describe_status(world.state(), processes).remedies]


def test_a_lost_peer_is_replaced_and_neither_removed_nor_forgotten():
    world = machines()
    world.fail("n2")
    lost = [
        Process("meta-2", "meta", "[fd00::2]:7401", "not answering", "Refused."),
        Process("router-2", "router", "[fd00::2]:7400", "not answering", "Refused."),
        Process("etcd-2", "etcd", "https://[fd00::2]:7379", "not answering", "Refused."),
    ]
    remedies = describe_status(world.state(), lost).remedies
    assert [each.steps[-1] for each in remedies] == [Step("replace_machine", ["fd00::2"])] * 4
    assert "--join cluster.join --replace fd00::2`" in remedies[0].text
    assert not {"forget", "remove_node", "wipe_directory"} & {step.action for each in remedies for step in each.steps}


def test_another_machine_can_also_be_removed():
    world = machines()
    world.fail("n4")
    assert actions(world)[0][-2:] == ["replace_machine", "remove_node"]


def test_the_loss_of_only_copies_is_accepted_before_the_replacement():
    world = machines(replicas=1)
    world.fail("n2")
    [recover] = [step for step in describe_status(world.state()).remedies[0].steps if step.action == "recover"]
    assert recover.then == Step("replace_machine", ["fd00::2"])


def test_other_clusters_are_not_sent_to_host_up():
    world = machines(by_host_up=False)
    world.fail("n2")
    assert "replace_machine" not in actions(world)[0]


@pytest.mark.parametrize(("version", "older"), [("0.9.0", ["router-1", "n2"]), ("0.10.0", [])])
def test_an_unfinished_upgrade_names_the_older_processes(version, older):
    world = ReplicaWorld("abc")
    world.reported = {"n1": {"version": "0.10.0"}, "n2": {"version": version}, "n3": {"version": "0.10.0"}}
    processes = [
        Process("router-1", "router", "a:1", "serving", version=version),
        Process("etcd-1", "etcd", "a:2", "serving", version="3.5.0"),
    ]
    steps = [step for each in describe_status(world.state(), processes).remedies for step in each.steps]
    assert steps == [Step("upgrade", older)] * bool(older)


@pytest.mark.parametrize("by_host_up", [True, False])
def test_the_advice_to_add_a_node_fits_the_kind_of_cluster(by_host_up):
    world = machines(by_host_up=by_host_up)
    assert describe_status(world.state()).by_host_up == by_host_up
    with pytest.raises(InvalidArgument) as refused:
        world.ask("set_replicas", keyspace="default", replicas=5)
    found = advice_of(refused.value)
    assert found.steps == [Step("add_node", by_host_up=by_host_up)]
    assert ("shardkv host up" in found.text, "add-node" in found.text) == (by_host_up, not by_host_up)


def test_without_a_majority_members_are_started_or_rebuilt_but_not_replaced():
    states = enumerate(["no majority", "not answering", "not answering"], 1)
    members = [
        Process(f"etcd-{number}", "etcd", f"[fd00::{number}]:7379", state, "Silent.") for number, state in states
    ]
    status = describe_status(machines().state(), members, store_problem="Silent.")
    assert status.remedies[0].steps == [Step("start", ["etcd-2", "etcd-3"]), Step("rebuild_hosts")]
    assert "--replace" not in " ".join(status.advice)
