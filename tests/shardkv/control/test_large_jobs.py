"""The steps of large jobs look at few shards, and write little."""

import sys

import pytest

from shardkv.control.commands.commands import plan
from shardkv.control.controller import Controller
from shardkv.control.jobs import job_steps
from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state import keyspaces
from shardkv.errors import InvalidArgument
from tests.shardkv.control.replica_world import ReplicaWorld


def calls_of(work):
    calls = []
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(None))
    try:
        work()
    finally:
        sys.setprofile(None)
    return len(calls)


def step(world):
    return world.controller.tick(world.book.topology, world.now_ms, world.now_ms)


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_piece_of_a_new_keyspace_does_not_compute_the_others(replicas):
    world = ReplicaWorld("abc")
    world.ask("create_keyspace", name="wide", partition="range", shards=20_000, replicas=replicas)
    assert calls_of(lambda: keyspaces.place_piece(world.book.topology)) < 10_000


def test_a_waiting_change_of_replicas_does_not_look_at_every_shard():
    world = ReplicaWorld("abc", shards=2000, replicas=1)
    world.ask("set_replicas", keyspace="default", replicas=3)
    world.tick(3, step_ms=1)
    assert calls_of(lambda: step(world)) < 2 * len(world.shards)


def test_a_drain_of_more_shards_than_a_job_lists_is_quiet_while_it_waits(monkeypatch):
    monkeypatch.setattr(job_steps, "LIST_MAX", 10)
    world = ReplicaWorld("abc", shards=90, replicas=1)
    world.ask("remove_node", name="n1")
    for _ in range(3):
        for txn in step(world):
            world.apply(txn)
    assert step(world) == []
    world.finish()
    assert world.held() == {"n2": 45, "n3": 45}


def test_a_shard_keeps_its_size_until_its_new_node_reports():
    world = ReplicaWorld("abcd", shards=16, replicas=1)
    shown = plan(world.state(), {"kind": "remove", "node": "n1"}).moves
    world.controller.on_report(NodeReport("n2", 1, world.book.topology.revision, []), world.now_ms)
    world.ask("remove_node", name="n1")
    for txn in step(world):
        world.apply(txn)
    assert world.jobs[0].moves == shown


@pytest.mark.parametrize(("before", "after"), [(1, 3), (5, 3), (3, 1)])
def test_a_change_of_replicas_survives_a_pause_a_cancel_a_split_and_a_new_controller(before, after):
    world = ReplicaWorld("abcde", shards=150, replicas=before)
    job = world.ask("set_replicas", keyspace="default", replicas=after)["job"]
    world.tick()
    held = world.held()
    for verb in ("pause_job", "cancel_job"):
        world.ask(verb, job=job)
        world.tick(2)
        assert world.held() == held
    world.book.put(**{f"jobs/{job}": None})
    world.ask("set_replicas", keyspace="default", replicas=after)
    world.ask("split_shard", shard=150)
    world.tick()
    world.controller = Controller(world.controller.new_change_id)
    world.finish()
    assert [len(shard.isr) for shard in world.shards] == [after] * 151
    for node, count in world.held().items():
        assert len(world.book.topology.shards.held_by(node)) == count == pytest.approx(30 * after, rel=0.1)


def test_a_preview_refuses_fewer_nodes_than_replicas_as_the_removal_would():
    with pytest.raises(InvalidArgument, match="3 replicas"):
        plan(ReplicaWorld("abcd").state(), {"kind": "resize", "count": 0, "nodes": ["n3", "n4"]})


def test_a_preview_counts_the_nodes_that_it_adds_first():
    moves = plan(ReplicaWorld("abc").state(), {"kind": "resize", "count": 1, "nodes": ["n3"]}).moves
    assert sum(move.source == "n3" for move in moves) == 12
