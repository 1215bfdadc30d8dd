"""Schedules of the kind `churn`: a cluster that never rests, so that the rare states of a node are common.

Failovers are quick, and flushes and the steps of commits late. Faults and changes of shards follow each
other without a pause. They are dealt like cards, so that a short story has most of them. No disk is lost.
"""

from dataclasses import replace
from itertools import cycle

from shardkv_node.replication.core import disk_watch, membership
from tests.simulation.workloads import rows
from tests.simulation.workloads.stale_readers import StaleReaders
from tests.simulation.world import cluster, faults, scheduler
from tests.simulation.world.scheduler import rng

CLOCK_OFFSETS_S = (0, 20, 40)
"""Small enough for replicas to follow each other."""

FAILOVERS = ["isolate", "isolate", "depose", "kill_when_prepared", "failed_sync", "pause", "break_link"]
RESTARTS = ["kill_when_prepared", "kill_at_disk", "power_loss_after_write", "failed_sync"]
OTHER_FAULTS = ["kill", "terminate", "lose_replies", "slow_link", "slow_disk", "full_disk", "break_link", "io_error"]
OTHER_FAULTS += ["abort_changes", "cut_from_meta"]
SLOW_FAULTS = {"isolate", "depose", "pause", "break_link", "slow_link"}
"""They have to last for a second to cause a failover, or to make a follower lag."""
OPERATIONS = [*["split_shard", "merge_shards", "move_shard"] * 2, "create_backup", "compact", "drop_range"]


def prepare(plan, shape):
    """Shorten the waits of failovers and restarts. Returns the shape of the cluster, and the options of the story."""
    # A successor then serves while the deposed primary still waits for its followers.
    membership.TAKEOVER_S = 0.6
    membership.START_GRACE_S = 0.5
    cluster.RESTART_S = 0.15
    faults.AMBUSH_S = 1
    if "impatience" in plan.features:
        disk_watch.patience_s = lambda usual_s: membership.SILENT_S / 2
    if "skew" in plan.features:
        # A follower's clock is behind by the time of a message. A move promises no more than a second.
        rows.PRECISION_S = 0.02 if shape.replicas > 1 else 1.0
        shape = replace(shape, clock_offsets_s=tuple(rng.sample(CLOCK_OFFSETS_S, 3)))
    shape = replace(
        shape,
        memtable_bytes=min(shape.memtable_bytes, 48 << 10),
        segment_bytes=rng.choice([10_000, 40_000]),
        latency_s=rng.choice([0.001, 0.002]),
        engine=shape.engine | {"frozen_memtables_max": rng.choice([2, 4])},
        node=shape.node | {"replication_log_bytes": rng.choice([0, 1 << 30])},  # with 0, a learner needs a snapshot
    )
    return shape, {"calls_s": 1, "backoff_most_ms": 200}


def run(story, plan, delays):
    _Striker(story, plan.faults)
    _operate(story, delays, plan.operations, end=scheduler.peek() + plan.length)
    if "skew" in plan.features:
        story.slow_down()
        _set_clocks_back(story)


def _set_clocks_back(story):
    """The operator would wait for seconds before it does that. A node that is down meanwhile would lose time."""
    nodes = [story.cluster.machines[name] for name in story.cluster.nodes]
    story.faults.heal()
    story.wait(lambda: all(each.runs and each.process and not each.process._store.health.poisoned for each in nodes))
    scheduler.run(0.001)  # one that starts in this instant has not read its machine's clock yet
    for machine in nodes:
        machine.clock.offset_s = 0


def _dealt(names):
    return cycle(rng.sample(names, len(names)))


def _running_jobs(cluster):
    return {job.id for job in cluster.topology.jobs.values() if not job.ended_ms}


def _operate(story, delays, names, *, end):
    """Start each operation soon after the jobs of the previous one have ended."""
    for name in _dealt(names):
        scheduler.run(rng.uniform(0.1, 0.5))
        while scheduler.peek() < end and _running_jobs(story.cluster):
            scheduler.run(0.1)
        if scheduler.peek() >= end or scheduler.findings:
            return
        if rng.random() < 0.7:
            delays.freeze_memtables()
        for _ in range(3):  # its random arguments may be refused
            if not story.operate(name) or scheduler.peek() >= end:
                break


class _Striker:
    """Strikes with one fault after another, mostly at primaries.

    In between, all replicas get in sync again. A job suffers only one fault, or it would never end.
    """

    def __init__(self, story, kinds):
        self._cluster = story.cluster
        self._faults = story.faults
        self._readers = StaleReaders(story)
        self._kinds = _dealt(kinds)
        self._struck_jobs = set()
        scheduler.after(rng.uniform(0.3, 0.8), self._strike)

    def _strike(self):
        if self._faults.is_healed:
            return
        kind = next(self._kinds)
        self._struck_jobs = _running_jobs(self._cluster)
        primaries = [shard.node for shard in self._cluster.topology.keyspaces["default"].shards]
        seconds = rng.uniform(1, 1.5) if kind in SLOW_FAULTS else rng.choice([0.05, 0.05, 0.5])
        if kind in ("isolate", "depose"):
            self._readers.keep_routes(seconds)
        if kind == "isolate":
            self._readers.isolate(rng.choice(primaries), seconds)
        else:
            self._faults.strike(kind, rng.choice([*primaries, rng.choice(self._cluster.nodes)]), seconds)
        scheduler.after(seconds + rng.uniform(0.1, 0.4), self._wait)

    def _wait(self):
        if self._is_whole() and not self._struck_jobs & _running_jobs(self._cluster):
            self._strike()
        else:
            scheduler.after(0.1, self._wait)

    def _is_whole(self):
        shards = self._cluster.topology.keyspaces["default"].shards
        is_in_sync = all(len(shard.isr) >= self._cluster.shape.replicas for shard in shards)
        return is_in_sync and all(machine.runs for machine in self._cluster.machines.values())
