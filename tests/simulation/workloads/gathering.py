"""Makes gathered primaries spread and gather during a story, and checks that the handovers end."""

from collections import Counter

from shardkv.control.state.balance_holds import pinned_shards, shards_of
from shardkv.control.state.cluster_state import is_gathered
from shardkv.servers.metadata import control_loop
from shardkv_node.shard_changes import shard_reporter
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

SETTINGS = {"gather_primaries": True, "balance_hold_ms": 1000}
QUIET_S = 8
"""Longer than a round of spreading and gathering takes, unless the required calm has grown."""
SETTLE_S_MAX = 90


class Gathering:
    """Adds CPU time to the nodes that lead shards: in bursts, or whenever the primaries are gathered."""

    def __init__(self, story, length_s):
        self._cluster = story.cluster
        self._is_steady = rng.random() < 0.25
        self._has_burst = False
        self._added_s, self._added_at = Counter(), {}
        self._handed_over_at = 0.0
        self._thread_time, shard_reporter.thread_time = shard_reporter.thread_time, self._cpu_s
        shard_reporter.MEAN_S = 1.5
        control_loop.IDLE_ROUND_S = 1.0
        self._cluster.observers.append(self._observe)
        scheduler.run(6, lambda: len(self._cluster.topology.shards.per_node) <= self._cluster.shape.nodes / 2)
        for _ in range(rng.choice([0, 1, 2])):
            scheduler.after(start_s := rng.uniform(0, length_s), setattr, self, "_has_burst", True)
            scheduler.after(start_s + rng.uniform(1, 2), setattr, self, "_has_burst", False)

    def _cpu_s(self):
        name, now, topology = scheduler.current().name, scheduler.peek(), self._cluster.topology
        if name in topology.shards.per_node and (self._has_burst or (self._is_steady and is_gathered(topology))):
            self._added_s[name] += now - self._added_at.get(name, now)
        self._added_at[name] = now
        return self._thread_time() + self._added_s[name]

    def _observe(self, before, topology):
        if topology.gathering != before.gathering:
            note(f"GATHERING {topology.gathering}")
        if topology.gathering != before.gathering or any(shard.successor for shard in topology.shards.values()):
            self._handed_over_at = scheduler.peek()

    def check(self):
        """Requires a cluster that is ready, and no more calls."""
        self._handed_over_at, end = scheduler.peek(), scheduler.peek() + SETTLE_S_MAX
        while scheduler.peek() < self._handed_over_at + QUIET_S and not scheduler.findings:
            scheduler.run(1)
            if scheduler.peek() > end:
                scheduler.found(f"The handovers do not end: {self._cluster.topology.gathering}")
        self._is_steady = False
        if is_gathered(self._cluster.topology) and (needless := _needless_primaries(self._cluster.topology)):
            scheduler.found(f"The primaries count as gathered, but others could lead the shards of {needless}.")


def _needless_primaries(topology):
    """Return the nodes that lead shards, although all of their shards are in sync on other such nodes."""
    held = pinned_shards(topology)
    for job in topology.jobs.values():
        held |= {*shards_of(job), *(move.shard for move in job.moves)}
    shards = [shard for view in topology.keyspaces.values() for shard in view.shards if shard.replicated]
    leading = {shard.node for shard in shards if shard.id not in held}
    needed = {name for shard in shards for name in leading if leading.intersection(shard.isr) == {name}}
    return sorted(leading - needed)
