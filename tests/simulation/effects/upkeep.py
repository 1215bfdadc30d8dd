"""What happens to the keyspace of an audit without changing a row. Each function returns when it is over."""

from tests.simulation.checks.progress import FAILOVER_S
from tests.simulation.workloads.solo import equal
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

JOB_S_MAX = 60


def finish(audit, job):
    job = audit.admin.wait_job(job.id, timeout=JOB_S_MAX)
    equal(job.state, "done", f"The state of {job}")


def _shards(audit):
    return audit.cluster.topology.keyspaces[audit.keyspace].shards


def flush(audit):
    for name in audit.nodes:
        machine = audit.cluster.machines[name]
        machine.loop.call_soon(machine.process._store.freezer.flush_soon)
    scheduler.run(0.2)


def compact(audit):
    audit.admin.compact([rng.choice(_shards(audit)).node])


def restart(audit):
    """With replicas, a follower takes over in the meantime."""
    seconds = FAILOVER_S if audit.replicas > 1 else 0.05
    audit.cluster.progress.on_trouble(seconds)
    audit.story.faults.kill(rng.choice(_shards(audit)).node, seconds)
    scheduler.run(seconds + 0.3)
    audit.admin.wait_ready(timeout=JOB_S_MAX, ignore_full=True)


def move(audit):
    """To a follower, that is a handover."""
    shard = rng.choice(_shards(audit))
    if targets := [name for name in audit.nodes if name != shard.node]:
        finish(audit, audit.admin.move_shard(shard.id, rng.choice(targets)))


def split(audit):
    shard = _shards(audit)[-1]
    finish(audit, audit.admin.split_shard(shard.id, at=b"z" if isinstance(shard.start, bytes) else None))


def merge(audit):
    left, right = _shards(audit)[:2]
    finish(audit, audit.admin.merge_shards(left.id, right.id))


CHANGES = [restart, move, merge, split]
