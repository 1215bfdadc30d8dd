"""A job that cannot continue ends, or says what it is waiting for."""

import pytest
from msgspec.structs import replace

from shardkv.cli import admin_options
from shardkv.control.commands import commands
from shardkv.control.jobs.job_steps import JobRun
from shardkv.control.shards import shard_changes
from shardkv.control.state import keyspaces
from shardkv.control.status.describe import describe_status
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld


def test_adding_a_node_fails_if_it_is_removed_before_it_joins():
    world = ReplicaWorld("abc")
    world.ask("add_node", name="n4")
    world.ask("remove_node", name="n4")
    world.tick(3)
    assert [job.state for job in world.jobs] == ["failed", "done"]


@pytest.mark.parametrize(
    ("verb", "arguments", "state"),
    [
        ("remove_node", {"name": "n1"}, "done"),
        ("move_shard", {"shard": 1, "node": "n4"}, "failed"),
        ("split_shard", {"shard": 1}, "failed"),
        ("merge_shards", {"left": 1, "right": 2}, "failed"),
    ],
)
def test_no_job_waits_for_a_drop_that_an_absent_node_delays(verb, arguments, state):
    world = ReplicaWorld("abcde")
    world.fail("n5")
    world.ask(verb, **arguments)
    world.ask("drop_keyspace", name="default")
    world.tick(3)
    assert world.shards and world.jobs[0].state == state


def test_a_repair_skips_the_shards_of_a_dropped_keyspace():
    world = ReplicaWorld("abcd", shards=40)
    world.fail("n1")
    world.tick(2, step_ms=600_000)
    world.ask("drop_keyspace", name="default")
    world.finish()
    assert world.jobs[0].skipped


def test_jobs_name_the_node_that_blocks_a_handover():
    world = ReplicaWorld("abc", shards=1)
    world.fail("n1", "n3")
    world.ask("move_shard", shard=1, node="n2")
    world.tick()
    world.ask("split_shard", shard=1)
    world.ask("set_replicas", keyspace="default", replicas=1)
    world.tick(2)
    assert [job.problem for job in world.jobs] == ["Waiting for node n1, which is not running. Start n1."] * 3


def test_a_job_says_why_its_last_attempt_failed():
    world = ReplicaWorld("abcd")
    world.ask("move_shard", shard=1, node="n4")
    world.tick()
    world.apply(shard_changes.abort(world.book.topology, 1, world.book.shard(1).change.id, "The disk is full."))
    world.tick(step_ms=1)
    assert "The disk is full." in world.jobs[0].problem
    world.finish()


def test_a_node_without_room_for_a_new_replica_is_named(monkeypatch):
    world = ReplicaWorld("abc", shards=1, replicas=1)
    monkeypatch.setattr(world, "_run_nodes", lambda: None)  # no replica catches up
    world.ask("set_replicas", keyspace="default", replicas=3)
    world.tick(2)
    world.reported = {"n2": {"free_bytes": 100 * SHARD_BYTES}, "n3": {"free_bytes": SHARD_BYTES, "reserve_bytes": 1}}
    world.tick(2)
    assert "n3 may have no room" in world.jobs[0].problem
    assert world.jobs[0].problem in describe_status(world.state()).advice
    world.reported.clear()
    world.tick()
    assert not world.jobs[0].problem


@pytest.mark.parametrize("removal", [{"kind": "remove", "node": "n1"}, {"kind": "resize", "count": 0, "nodes": ["n1"]}])
def test_the_preview_of_a_removal_names_the_shards_that_fit_nowhere(removal, capsys, monkeypatch):
    monkeypatch.setattr(admin_options, "wants_json", lambda: False)
    world = ReplicaWorld("ab", shards=6, replicas=1)
    held = {shard.id for shard in world.shards if "n1" in shard.holders}
    assert commands.plan(world.state(), removal).unplaced == []
    for free_bytes, moved in ((SHARD_BYTES * 3 // 2, 1), (0, 0)):
        world.reported = {"n2": {"free_bytes": free_bytes}}
        plan = commands.plan(world.state(), removal)
        assert len(plan.moves) == moved
        assert plan.unplaced == sorted(held - {move.shard for move in plan.moves})
        admin_options.show_plan(plan)
        text = capsys.readouterr().out
        assert f"can take shards {plan.unplaced[0]}, " in text and "nothing to move" not in text


def test_a_removal_that_waits_for_an_only_copy_replaces_the_other_replicas():
    world = ReplicaWorld("abcd")
    world.ask("create_keyspace", name="cache", replicas=1)
    world.fail("n1")
    world.ask("remove_node", name="n1")
    world.tick(30, step_ms=60_000)
    assert {shard.keyspace for shard in world.shards if "n1" in shard.holders} == {"cache"}
    assert "has the only copy" in world.jobs[0].problem
    world.down.clear()
    world.finish()
    assert not world.held()["n1"]


@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        ("split_shard", {"shard": 1}),
        ("split_shard", {"shard": 2}),
        ("merge_shards", {"left": 1, "right": 2}),
        ("move_shard", {"shard": 2, "node": "n2"}),
        ("remove_node", {"name": "n1"}),
        ("set_replicas", {"keyspace": "default", "replicas": 3}),
    ],
)
def test_a_job_names_the_paused_job_that_it_waits_for(verb, arguments, monkeypatch):
    world = ReplicaWorld("a", shards=2, replicas=1)
    for name in ("n2", "n3", "n4"):
        world.book.put(**{f"nodes/{name}": replace(world.book.topology.nodes["n1"], name=name)})
    world.ask("change_settings", changed={"changes_per_node": 1})
    world.ask("move_shard", shard=1, node="n2")
    with monkeypatch.context() as patch:
        patch.setattr(world, "_run_nodes", lambda: None)
        world.tick()
        world.ask("pause_job", job=1)
        world.ask(verb, **arguments)
        world.tick(3)
    assert world.jobs[1].steps[0] == Step("resume_job", job=1)
    world.ask("resume_job", job=1)
    world.finish()


def test_an_exception_in_a_job_or_another_duty_stops_nothing_else(monkeypatch, caplog):
    world = ReplicaWorld("abcd")
    monkeypatch.setattr(JobRun, "_split", lambda run: 1 / 0)
    monkeypatch.setattr(keyspaces, "place_piece", lambda *arguments: 1 / 0)
    world.ask("split_shard", shard=2)
    world.ask("move_shard", shard=1, node="n4")
    world.tick(5)
    assert [job.state for job in world.jobs] == ["failed", "done"]
    assert "ZeroDivisionError" in world.jobs[0].problem and "job_failed job=1" in caplog.text
