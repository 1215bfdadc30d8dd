"""Schedules of the kind `churn`: a cluster that never rests, so that the rare states of a node are common.

Limits are tiny, failovers quick, and flushes and the steps of commits late. Faults and changes of shards follow each
other without a pause. They are dealt like cards, so that a short story has most of them. Nothing here may lose data.
"""

from dataclasses import dataclass
from itertools import cycle

from shardkv_node.replication.core import disk_watch, membership
from tests.simulation.checks.lock_checks import check_restored_locks
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.transactions import TransactionStory
from tests.simulation.workloads import rows
from tests.simulation.workloads.latecomer import Latecomer
from tests.simulation.workloads.load import SPLIT_KEYS, Load
from tests.simulation.workloads.races import Racers
from tests.simulation.workloads.repeater import Repeater
from tests.simulation.workloads.stale_readers import StaleReaders
from tests.simulation.world import cluster, faults, scheduler, tiny_limits
from tests.simulation.world.cluster import Shape
from tests.simulation.world.delays import Delays
from tests.simulation.world.scheduler import note, rng
from tests.worlds.bank import CALLS

LENGTH_S = 7.0
CLOCK_OFFSETS_S = (0, 20, 40)
"""Small enough for replicas to follow each other."""
CROWDS = ["use_the_same_keys", "race_for_a_key", "go_on_duty", "go_on_duty", "run_the_bank"]
BANK_CALLS = [name for name in CALLS if name != "scan_everything"]
"""That one is slow beside the ledgers."""

FAILOVERS = ["isolate", "isolate", "depose", "kill_when_prepared", "failed_sync", "pause", "break_link"]
RESTARTS = ["kill_when_prepared", "kill_at_disk", "power_loss_after_write", "failed_sync"]
OTHER_FAULTS = ["kill", "terminate", "lose_replies", "slow_link", "slow_disk", "full_disk", "break_link", "io_error"]
SLOW_FAULTS = {"isolate", "depose", "pause", "break_link", "slow_link"}
"""They have to last for a second to cause a failover, or to make a follower lag."""
RESHAPING = ["split_shard", "merge_shards", "move_shard"]


@dataclass(frozen=True)
class Theme:
    nodes: int
    replicas: int
    faults: list[str]
    operations: list[str]
    has_skew: bool = False
    """Whether the clocks of the nodes differ."""
    is_impatient: bool = False
    """Whether a primary gives up on a write before it drops a silent follower, so that unknown outcomes are common."""


THEMES = [
    Theme(3, 3, FAILOVERS, ["compact"], has_skew=True, is_impatient=True),
    Theme(3, 1, RESTARTS, [*RESHAPING, "move_shard", "merge_shards"], has_skew=True),
    Theme(4, 3, ["isolate", "depose", "slow_link", *RESTARTS], RESHAPING, is_impatient=True),
    Theme(2, 1, RESTARTS, [*RESHAPING, "create_backup", "compact"]),
    Theme(3, 3, [*FAILOVERS, "power_loss_after_write", "slow_link"], ["split_shard", "merge_shards", "create_backup"]),
]


def run_churn(mix, seed):
    theme = THEMES[seed % len(THEMES)]
    note(f"THEME {theme}")
    length_s = mix.length_s or LENGTH_S
    delays = Delays()
    story = _start(theme, mix, is_compiled=seed % 2 == 0)
    delays.start(story)
    story.cluster.progress.on_trouble(length_s)  # the delays
    _Striker(story, mix.faults or [*theme.faults, *rng.sample(OTHER_FAULTS, 2)])
    _operate(story, delays, mix.operations or theme.operations, end=scheduler.peek() + length_s)
    if theme.has_skew:
        _set_clocks_back(story)
    return story


def _set_clocks_back(story):
    """The operator would wait for seconds before it does that. A node that is down meanwhile would lose time."""
    nodes = [story.cluster.machines[name] for name in story.cluster.nodes]
    story.faults.heal()
    story.wait(lambda: all(each.runs and each.process and not each.process._store.health.poisoned for each in nodes))
    for machine in nodes:
        machine.clock.offset_s = 0


def _start(theme, mix, *, is_compiled):
    tiny_limits.shrink_constants(chance=0.7)
    if not is_compiled:
        tiny_limits.use_python_twins()
    # A successor then serves while the deposed primary still waits for its followers.
    membership.TAKEOVER_S = 0.6
    membership.START_GRACE_S = 0.5
    if theme.is_impatient:
        disk_watch.patience_s = lambda usual_s: membership.SILENT_S / 2
    cluster.RESTART_S = 0.15
    faults.AMBUSH_S = 1
    check_restored_locks()
    shape = _draw_shape(theme)
    story = TransactionStory(shape, calls=BANK_CALLS, programs=2, rate_s=2, calls_s=2, backoff_most_ms=200)
    NodeChecks(story.cluster)
    story.clients.scan_rarity = 6
    story.cluster.progress.is_checked = True
    story.check_watchers().start()
    crowds = [*CROWDS, "extend_at_the_last_moment", "extend_at_the_last_moment"]
    if theme.has_skew:
        # A follower's clock is behind by the time of a message. A move promises no more than a second.
        rows.PRECISION_S = 0.02 if theme.replicas > 1 else 1.0
        crowds = CROWDS
    ledgers = ["async", rng.choice(["async", "blocking"])]
    story.load = Load(
        story, ledgers=ledgers, crowds=mix.crowds or crowds, pause_s=0.05, has_ttls=True, has_layers=False
    )
    story.load.add(Repeater(story))
    story.load.add(Latecomer(story))
    story.load.add(Racers(story))
    return story


def _draw_shape(theme):
    partition = rng.choice(["hash", "range"])
    return Shape(
        nodes=theme.nodes,
        replicas=theme.replicas,
        shards=3,
        partition=partition,
        split_at=tuple(sorted(rng.sample(SPLIT_KEYS, 2))) if partition == "range" else (),
        memtable_bytes=rng.choice([24 << 10, 48 << 10]),
        segment_bytes=rng.choice([10_000, 40_000]),
        sync_s=rng.choice([0.001, 0.003, 0.01]),
        latency_s=rng.choice([0.001, 0.002]),
        lease_ms=rng.choice([0, 0, 100, 1000]),
        durability=rng.choice(["always", "always", "interval", "os"]),
        clock_offsets_s=tuple(rng.sample(CLOCK_OFFSETS_S, 3)) if theme.has_skew else (0,),
        skips_tablets=True,
        engine=tiny_limits.draw_engine_options() | {"frozen_memtables_max": rng.choice([2, 4])},
        node={"replication_log_bytes": rng.choice([0, 1 << 30])},  # without old segments, a learner needs a snapshot
    )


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
