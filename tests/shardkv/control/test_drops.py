"""The job that drops a range. tests/simulation/scenarios/drops.py has its rules on whole clusters."""

from msgspec.structs import replace

from shardkv.control.status.describe import describe_job
from shardkv.topology.documents import ShardAttempts
from tests.shardkv.control.replica_world import ReplicaWorld

RANGE = {"keyspace": "default", "start": b"a", "stop": b"b"}


def test_each_shard_is_replaced_once_and_the_job_counts_them():
    world = ReplicaWorld("abcd", shards=24)
    world.ask("drop_range", **RANGE)
    world.tick()
    job = describe_job(world.state(), world.jobs[0])
    assert (job.title, len(job.done), job.shards_total) == ("drop", 8, 24)
    world.finish()
    assert sorted(world.jobs[0].done) == [*range(25, 49)]
    world.tick(3)
    assert not any(shard.parent_drops for shard in world.shards)


def test_it_fails_only_when_no_change_can_commit_later(monkeypatch):
    world = ReplicaWorld("abc", shards=12)
    world.ask("drop_range", **RANGE)
    with monkeypatch.context() as patches:
        patches.setattr(world, "_run_nodes", lambda: None)
        world.tick()
        waiting = next(shard for shard in world.shards if shard.change is None)
        world.book.put(**{"jobs/1": replace(world.jobs[0], attempts={waiting.id: ShardAttempts(10, 0)})})
        world.tick()
        assert world.jobs[0].state == "running"
    world.tick(2)
    assert world.jobs[0].state == "failed"
