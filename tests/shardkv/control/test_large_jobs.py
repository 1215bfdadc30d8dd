"""The steps of large jobs look at few shards, and write little."""

import sys

import pytest

from shardkv.control import job_steps, keyspaces
from shardkv.control.commands import plan
from shardkv.control.node_report import NodeReport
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
