"""Zones, unequal disks and automatic moves in a story, and the check of where the shards end up.

The check does not ask the planner. It tries every single move of a copy, and fails if one is plainly due.
"""

from collections import Counter

from shardkv.base import sizing
from shardkv.control.planning import draft
from shardkv.control.planning.size_moves import CRUMB_PART, EMPTY_BYTES
from shardkv.control.state import busy_shards
from shardkv.control.state.balance_holds import is_balancing, pinned_nodes, pinned_shards
from shardkv.servers.metadata import control_loop
from shardkv_node.shard_changes import shard_reporter
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.disk import DISK_RESERVE_BYTES
from tests.simulation.world.scheduler import note, rng

GB = 1 << 30
HOLD_S = 3
SETTINGS = {"auto_balance": True, "balance_after_ms": 300, "balance_hold_ms": HOLD_S * 1000, "balance_min_bytes": 0}
QUIET_S = HOLD_S + 5
"""Time without a job after which nothing holds a move back."""
SETTLE_S_MAX = 120
SHARD_BYTES = 64 << 10
"""What a shard weighs beside its data."""
UNEVEN = 1.3
"""A node this far above the mean must have no shard that it could plainly give away."""


def draw_sites():
    """Return the fields of a `Shape` that say where its nodes are."""
    return {
        "zones": rng.choice([(), ("a", "b"), ("a", "b", "c"), ("a", "b", "c"), ("a", "a", "b", "c")]),
        "disk_bytes": rng.choice([(GB,), (GB, 4 * GB), (GB, GB, 8 * GB), (4 * GB, GB, 2 * GB, GB)]),
    }


def draw_settings():
    """Return settings of the controller under which shards move, split and merge within seconds."""
    settings = SETTINGS | {"balance_bytes_s": rng.choice([0, 100_000]), "changes_per_node": rng.choice([1, 2, 2])}
    if rng.random() < 0.4:
        count_load()
        settings |= {"split_busy_ms": 2000, "merge_quiet_ms": rng.choice([3000, 600_000])}
    return settings


def count_load():
    """Let a few dozen calls per second keep a node busy."""
    note("LOAD counts")
    draft.NODE_OPS_MIN = 20
    busy_shards.SHARD_OPS_MIN = 10
    shard_reporter.MEAN_S = shard_reporter.BUSY_MEAN_S = 1.5
    Balance.cpu_s_per_request = 0.02


class Balance:
    """Watches the automatic moves of a story, whose settings must include SETTINGS."""

    cpu_s_per_request = 0.0

    def __init__(self, story):
        self._cluster, self._admin = story.cluster, story.admin
        self._seen_jobs = set()
        self._active_at = 0.0
        self.moves = 0
        control_loop.IDLE_ROUND_S = 1.0
        shard_reporter.thread_time = self._cpu_s
        self._cluster.observers.append(self._observe)

    def _cpu_s(self):
        process = self._cluster.machines[scheduler.current().name].process
        if process is None:  # it is being created
            return 0.0
        return self.cpu_s_per_request * (process._service.counts["read"] + process._service.counts["write"])

    def _observe(self, before, topology):
        jobs = [job for job in topology.jobs.values() if not job.ended_ms and job.state != "paused"]
        if jobs or any(shard.successor for shard in topology.shards.values()):
            self._active_at = scheduler.peek()
        if sum(map(is_balancing, jobs)) > 1:
            scheduler.found(f"Several jobs of automatic moves run at once: {jobs}")
        if before.cluster is None or topology.revision < before.revision:
            return
        for shard in topology.shards.changing.values():
            job, earlier = topology.jobs.get(shard.change.job), before.shards.get(shard.id)
            if job is not None and is_balancing(job) and earlier is not None and earlier.change is None:
                self.moves += 1
                if shard.id in pinned_shards(topology) or shard.change.target in pinned_nodes(topology):
                    scheduler.found(f"An automatic move ignores what the operator has placed: {shard}")

    def check(self):
        """Requires a cluster that is ready, and no more calls."""
        settings = self._cluster.topology.settings
        if any(getattr(settings, name) != value for name, value in SETTINGS.items()):  # the metadata was put back
            return
        self._settle()
        topology = self._cluster.topology
        if pinned_shards(topology) or pinned_nodes(topology):
            attempt(self._admin.rebalance)
            self._settle()
        note(f"BALANCED after {self.moves} automatic moves")
        if not scheduler.findings:
            for problem in self._misplaced():
                scheduler.found(f"The moves have stopped, but {problem}. The shards are on {self._holders()}.")
                break

    def _settle(self):
        self._active_at = scheduler.peek()
        end = scheduler.peek() + SETTLE_S_MAX
        while scheduler.peek() < self._active_at + QUIET_S and not scheduler.findings:
            scheduler.run(1)
            jobs = [job for job in self._cluster.topology.jobs.values() if not job.ended_ms]
            if jobs:
                self._active_at = scheduler.peek()
            if scheduler.peek() > end:
                last = [job for _, job in sorted(self._cluster.topology.jobs.items())][-3:]
                scheduler.found(f"The moves do not stop. The last jobs are {last}")

    def _holders(self):
        return {shard.id: shard.holders for shard in self._cluster.topology.shards.values()}

    def _is_due_part(self, shard, node):
        """Whether a node needs its copy of a shard to have its part of a range keyspace."""
        machines, shards = self._cluster.machines, self._cluster.topology.keyspaces[shard.keyspace].shards
        keys = {each.id: machines[each.node].process._reporter._describe(each.id).keys for each in shards}
        held = [each.id for each in shards if node in each.holders and sizing.is_part(keys[each.id])]
        return 2 * sum(keys.values()) >= sizing.SPREAD_KEYS and shard.id in held and len(held) <= len(shard.replicas)

    def _misplaced(self):
        """Yield a description of each move that would plainly improve the placement."""
        machines = self._cluster.machines
        nodes = [node.name for node in self._admin.nodes() if node.state == "serving" and node.wish == "active"]
        zone = {name: machines[name].zone or machines[name].host for name in machines}
        roomy = [name for name in nodes if not machines[name].disk.is_crowded]
        shards = [(shard, [each.node for each in shard.replicas]) for shard in self._admin.shards()]
        stored, held, of_keyspace = Counter(), Counter(), Counter()
        for shard, holders in shards:
            of_keyspace.update((shard.keyspace, name) for name in holders)
            stored.update(dict.fromkeys(holders, SHARD_BYTES + (shard.bytes or 0)))
            held.update(holders)
        size = {name: machines[name].disk.size_bytes - DISK_RESERVE_BYTES for name in nodes}
        mean = sum(stored[name] for name in roomy) / (sum(size[name] for name in roomy) or 1)
        # Spreading the copies fixes what each zone holds, whatever its disks.
        are_zones_bound = any(zone[name] != name for name in nodes) and any(len(holders) > 1 for _, holders in shards)
        for shard, holders in shards:
            weight = SHARD_BYTES + (shard.bytes or 0)
            for source in holders if {*holders} <= {*nodes} else ():
                others = [zone[name] for name in holders if name != source]
                for target in (name for name in roomy if name not in holders):
                    move = f"shard {shard.id} could go from {source} to {target}"
                    gain = others.count(zone[source]) - others.count(zone[target])
                    is_free = zone[source] == zone[target] or not are_zones_bound
                    if gain > 0:
                        yield f"{move}, out of a shared zone"
                    elif gain == 0 and source not in roomy:
                        yield f"{move}, off a nearly full disk"
                    elif gain == 0 and is_free and stored[source] / size[source] > UNEVEN * mean:
                        stays_full = (stored[source] - weight) / size[source] >= mean
                        is_empty = (shard.bytes or 0) <= EMPTY_BYTES
                        if is_empty and (held[target] + 1) / size[target] > held[source] / size[source]:
                            continue
                        # All shards are light here: they keep their keyspace spread by number.
                        rivals = [name for name in roomy if zone[name] == zone[source] or not are_zones_bound]
                        fair = sum(of_keyspace[shard.keyspace, name] for name in rivals) / sum(map(size.get, rivals))
                        many, few = (of_keyspace[shard.keyspace, name] / size[name] for name in (source, target))
                        if not many > fair > few or weight * held[source] < CRUMB_PART * stored[source]:
                            continue
                        if self._is_due_part(shard, source):
                            continue
                        if stays_full and (stored[target] + weight) / size[target] <= mean:
                            yield f"{move}, which evens out the share of their disks"
