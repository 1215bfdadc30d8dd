"""What each admin verb drafts, what it refuses and why, and what people are told: pure functions."""

from typing import Any

import msgspec
import pytest

from shardkv.control.commands.commands import ADMIN_COMMANDS, next_node_name, plan
from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.cluster_state import LastReport
from shardkv.control.status.describe import (
    describe_job,
    describe_keyspaces,
    describe_nodes,
    describe_shards,
    describe_status,
)
from shardkv.control.status.status import Process
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import (
    Change,
    DesiredNodeDocument,
    JobDocument,
    PlannedMove,
    ShardDocument,
    encode_document,
)
from shardkv.topology.view import Topology
from tests.shardkv.admin.world import SHARD_BYTES, after, made, situation

MANY_KEYS = [b"%d" % number for number in range(65_536)]


def asked(topology: Topology, verb: str, *, silent: tuple[str, ...] = (), **arguments: Any) -> tuple[Topology, Any]:
    """The topology after a verb, and its answer."""
    txn, answer = ADMIN_COMMANDS[verb](situation(topology, silent=silent), arguments, 77)
    return after(topology, txn), answer


def refused(topology: Topology, verb: str, *, silent: tuple[str, ...] = (), **arguments: Any) -> str:
    with pytest.raises(InvalidArgument) as caught:
        asked(topology, verb, silent=silent, **arguments)
    return str(caught.value)


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_each_kind_of_job_is_written_down_under_the_next_id(partition: str) -> None:
    topology = made(partition=partition)
    at = 2**62 + 5 if partition == "hash" else b"010"
    for number, (verb, arguments, kind) in enumerate(
        [
            ("add_node", {}, "add"),
            ("remove_node", {"name": "node-2"}, "remove"),
            ("rebalance", {"moves_max": 3, "rate_bytes_s": 5}, "rebalance"),
            ("split_shard", {"shard": 2, "at": at}, "split"),
            ("merge_shards", {"left": 3, "right": 4}, "merge"),
        ],
        start=1,
    ):
        topology, answer = asked(topology, verb, **arguments)
        assert answer["job"] == number
        assert topology.jobs[number].kind == kind
        assert topology.jobs[number].created_ms == 77
    assert topology.jobs[3].rate_bytes_s == 5
    assert topology.jobs[4].args["at"] == at
    assert topology.wanted["node-3"].state == "active"
    assert topology.wanted["node-2"].state == "draining"


def test_neighbors_may_be_named_in_any_order() -> None:
    topology, _ = asked(made(), "merge_shards", left=3, right=2)
    assert topology.jobs[1].args == {"left": 2, "right": 3}


def test_a_node_is_named_after_the_highest_number_that_was_ever_used() -> None:
    topology = made(nodes=3)
    assert next_node_name(topology) == "node-4"
    gone = encode_document(DesiredNodeDocument("node-9", state="removed"))
    assert next_node_name(topology.with_entries(11, [("wanted/node-9", gone)])) == "node-10"
    assert next_node_name(made(nodes=1), ["node-5"]) == "node-6"


@pytest.mark.parametrize(
    ("verb", "arguments", "said"),
    [
        ("add_node", {"name": "node-1"}, "Node node-1 already exists"),
        ("add_node", {"name": "a/b"}, "cannot name a node"),
        ("add_node", {"hosts": "x"}, "Invalid arguments"),
        ("remove_node", {"name": "node-7"}, "There is no node node-7"),
        ("remove_node", {}, "`name`"),
        ("remove_node", {"name": "node-1", "accept_data_loss": "node-2"}, "the node to remove is 'node-1'"),
        ("rebalance", {"moves_max": 0}, "at least 1"),
        ("rebalance", {"rate_bytes_s": -1}, "bytes per second"),
        ("move_shard", {"shard": 1, "node": "node-1"}, "already on node node-1"),
        ("move_shard", {"shard": 9, "node": "node-1"}, "There is no shard 9"),
        ("split_shard", {"shard": 1, "at": 0}, "outside its range"),
        ("split_shard", {"shard": 1, "at": b"key"}, "outside its range"),
        ("merge_shards", {"left": 1, "right": 3}, "not adjacent"),
        ("create_keyspace", {"name": "default"}, "exists"),
        ("create_keyspace", {"name": "a/b"}, "cannot name a keyspace"),
        ("create_keyspace", {"name": "a", "split_at": [b"m"]}, "only a range keyspace"),
        ("create_keyspace", {"name": "a", "partition": "list"}, "Invalid enum value"),
        ("create_keyspace", {"name": "a", "shards": 65_537}, "at most 65,536 shards"),
        ("create_keyspace", {"name": "a", "partition": "range", "split_at": MANY_KEYS}, "at most 65,536 shards"),
        ("rebalance", {"moves": [[1, "node-1", "node-2", 5]] * 2}, "moves a shard twice"),
        ("drop_keyspace", {"name": "none"}, "There is no keyspace"),
        ("pause_job", {"job": 1}, "There is no job 1"),
        ("change_settings", {"changed": {"speed": 1}}, "Unknown setting 'speed'"),
        ("change_settings", {"changed": {"changes_per_node": 0}}, "cannot be 0"),
        ("change_settings", {"changed": {"auto_split": 3}}, "value of the wrong type"),
    ],
)
def test_what_makes_no_sense_is_refused_with_the_reason(verb: str, arguments: dict[str, Any], said: str) -> None:
    assert said in refused(made(), verb, **arguments)


def test_a_silent_node_with_the_only_copy_is_not_removed_by_force_alone() -> None:
    topology = made()
    told = refused(topology, "remove_node", silent=("node-2",), name="node-2", force=True)
    assert "has the only copy of 2 shards" in told
    assert "--accept-data-loss node-2" in told
    asked(topology, "remove_node", name="node-2", force=True)  # it is there, so nothing is lost
    asked(topology, "remove_node", silent=("node-2",), name="node-2")  # is waited for
    accepted, _ = asked(
        topology, "remove_node", silent=("node-2",), name="node-2", force=True, accept_data_loss="node-2"
    )
    assert accepted.jobs[1].args == {"node": "node-2", "accept_data_loss": "node-2"}


def test_the_loss_of_a_node_can_be_accepted_while_a_job_waits_for_it() -> None:
    topology, _ = asked(made(), "remove_node", name="node-2")
    assert asked(topology, "remove_node", name="node-2")[1] == {"job": 1}
    assert plan(situation(topology, silent=("node-2",)), {"kind": "remove", "node": "node-2"}).moves
    topology, _ = asked(topology, "remove_node", silent=("node-2",), name="node-2", accept_data_loss="node-2")
    assert asked(asked(topology, "cancel_job", job=1)[0], "remove_node", name="node-2")[1] == {"job": 2}
    topology, _ = asked(topology, "cancel_job", job=2)
    assert topology.wanted["node-2"].state == "draining"
    topology, _ = asked(topology, "cancel_job", job=1)
    assert topology.wanted["node-2"].state == "active"


def test_settings_change_only_where_asked() -> None:
    topology, answer = asked(made(), "change_settings", changed={"auto_split": False, "rate_bytes_s": 0})
    topology, answer = asked(topology, "change_settings", changed={"changes_per_node": 4})
    assert topology.settings.auto_split is False
    assert topology.settings.changes_per_node == 4
    assert answer["settings"]["auto_split"] is False


def test_a_plan_for_more_nodes_moves_each_shard_once_and_fills_all_of_them() -> None:
    told = plan(situation(made(nodes=2, shards=16)), {"kind": "add", "count": 2, "rate_bytes_s": SHARD_BYTES})
    assert len({move.shard for move in told.moves}) == len(told.moves) == 8
    assert {move.target for move in told.moves} == {"node-3", "node-4"}
    assert set(told.after.values()) == {4 * SHARD_BYTES}
    assert told.bytes == 8 * SHARD_BYTES
    assert told.eta_s == 4.0


def test_a_plan_to_remove_empties_the_node() -> None:
    told = plan(situation(made(nodes=3, shards=6)), {"kind": "remove", "node": "node-2"})
    assert {move.source for move in told.moves} == {"node-2"}
    assert told.after["node-2"] == 0


def test_a_job_tells_how_far_its_bytes_are_and_what_is_left() -> None:
    topology = made(nodes=2, shards=4)
    change = Change("c", "move", 1, 1, "node-2", 1)
    moves = [PlannedMove(1, "node-1", "node-2", SHARD_BYTES), PlannedMove(3, "node-1", "node-2", SHARD_BYTES)]
    job = JobDocument(1, "rebalance", "running", moves=moves, done=[3])
    shard = ShardDocument(1, "default", 0, 2**62, 1, "node-1", change=change)
    topology = topology.with_entries(11, [("jobs/1", encode_document(job)), ("shards/1", encode_document(shard))])
    under_way = ChangeReport("c", 1, "ship", bytes_done=600, bytes_total=1200, bytes_s=300)  # all after compression
    told = describe_job(situation(topology, changes={"node-2": [under_way]}), job)
    assert (told.bytes_done, told.bytes_total) == (SHARD_BYTES * 3 // 2, 2 * SHARD_BYTES)
    assert told.eta_s == 2.0
    assert told.changes == [under_way]
    stuck = ChangeReport("c", 1, "ship", bytes_done=600, bytes_total=1200, bytes_s=0)
    assert describe_job(situation(topology, changes={"node-2": [stuck]}), job).eta_s is None
    (told_shard, *_) = describe_shards(situation(topology, changes={"node-2": [under_way]}))
    assert told_shard.change is not None
    assert (told_shard.change.phase, told_shard.change.target) == ("ship", "node-2")


def test_nodes_that_are_not_as_they_should_be_come_with_advice() -> None:
    topology = made(nodes=2)
    wanted = encode_document(DesiredNodeDocument("node-3", "10.0.0.3", started_by="operator"))
    topology = topology.with_entries(11, [("wanted/node-3", wanted)])
    told = describe_status(situation(topology, silent=("node-1",)))
    assert [node.state for node in told.nodes] == ["not answering", "serving", "not joined"]
    assert told.nodes[0].bytes is None
    assert told.nodes[1].bytes == 2 * SHARD_BYTES
    assert "has the only copy of 2 shards" in told.advice[0] and "backup restore" in told.advice[0]
    assert "start node-3 on host 10.0.0.3" in told.advice[1]
    assert describe_status(situation(made())).advice == []


def test_a_new_cluster_says_how_many_nodes_it_waits_for() -> None:
    topology = made(nodes=3)
    missing = [("keyspaces/default", None), ("nodes/node-3", None), *((f"shards/{n}", None) for n in topology.shards)]
    (advice,) = describe_status(situation(topology.with_entries(11, missing))).advice
    assert advice == "Shards are placed once 3 nodes have joined; 2 have so far. Start the others."


def test_processes_without_shards_and_the_store_come_with_advice() -> None:
    processes = [
        Process("meta-1", "meta", "10.0.0.1:7401", "serving"),
        Process("router-2", "router", "10.0.0.2:7400", "not answering", "Connection refused."),
        Process("etcd-3", "etcd", "10.0.0.3:2379", "not answering", "It has not started yet."),
    ]
    told = describe_status(situation(made()), processes, seen_by="meta-1", store_problem="etcd did not answer.")
    store, router, etcd = told.advice
    assert store.startswith("The metadata store cannot be reached: etcd did not answer.")
    assert "`shardkv cluster forget router-2`" in router
    assert etcd == "Member etcd-3 of etcd does not answer at 10.0.0.3:2379: start etcd-3. It has not started yet."


@pytest.mark.parametrize("ahead_ms", [-1000, -900, 900, 1000])
def test_clocks_that_differ_between_machines_come_with_advice(ahead_ms: int) -> None:
    topology = made(nodes=2)
    away = msgspec.structs.replace(topology.nodes["node-2"], host="elsewhere")
    topology = topology.with_entries(11, [("nodes/node-2", encode_document(away))])
    found = situation(topology)
    for name, wall_ms, at_ms in (("node-1", 5_000_000, 1000), ("node-2", 5_000_300 + ahead_ms, 1300)):
        report = found.last_reports[name].report
        assert report is not None
        found.last_reports[name] = LastReport(msgspec.structs.replace(report, wall_ms=wall_ms), at_ms)
    advice = " ".join(describe_status(found).advice)
    ahead, behind = ("node-2", "node-1") if ahead_ms > 0 else ("node-1", "node-2")
    told = f"The clock of node {ahead} is 1.0 s ahead of that of node {behind}" in advice
    assert told == (abs(ahead_ms) >= 1000)


def test_a_removed_node_that_is_gone_is_told_as_removed() -> None:
    gone = encode_document(DesiredNodeDocument("node-2", state="removed"))
    topology = made(nodes=2).with_entries(11, [("wanted/node-2", gone)])
    states = {node.name: node.state for node in describe_nodes(situation(topology, silent=("node-2",)))}
    assert states == {"node-1": "serving", "node-2": "removed"}


def test_keyspaces_are_listed_by_name_with_their_shards_alone_or_all() -> None:
    topology = made()
    for name, shards in (("b", 3), ("a", 2)):
        topology, _ = asked(topology, "create_keyspace", name=name, shards=shards)
    told = describe_keyspaces(situation(topology))
    assert [(each.name, each.shards) for each in told if each.name != "default"] == [("a", 2), ("b", 3)]
    assert [each.name for each in told] == sorted(topology.keyspaces)
    assert [(each.name, each.shards, each.state) for each in describe_keyspaces(situation(topology), "b")] == [
        ("b", 3, "serving")
    ]
    assert describe_keyspaces(situation(topology), "none") == []
