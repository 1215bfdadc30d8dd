"""What the controller does after a failure: it replaces the replicas of absent nodes, and spreads the primaries again.

The nodes fail over and catch up by themselves. Nothing here is needed to keep a shard available.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec.structs import replace

from shardkv.control.changes import FULL_COMPARES, TransactionBuilder
from shardkv.control.cluster_state import ClusterState
from shardkv.control.jobs import ENDED, removals, submit_job
from shardkv.control.planner import plan_drain
from shardkv.topology.documents import JobDocument, PlannedMove, ShardDocument
from shardkv.wire.messages import MetaTxn

CHECK_INTERVAL_MS = 1_000
SPREAD_MS_PER_SHARD = 2
"""Pause between two searches for handovers, so that they take the same share of a core in a cluster of any size."""
REPAIR_INTERVAL_MS = 10_000
"""Pause after a search for repairs that found no room."""
STEADY_MS = 3_000
"""Time for which a node must have been running and in sync before it gets primaries."""
HOLD_MS = 600_000
"""Time for which a failed or cancelled repair is not repeated, and a shard that a user moved keeps its primary."""
REPAIR_MOVES_MAX = 1_000
"""Moves per job. The next job continues."""


@dataclass(slots=True)
class Healer:
    """Remembers only since when nodes are steady, and what it has already checked."""

    _check_at_ms: int | None = None
    _spread_at_ms: int | None = None
    _repair_at_ms: int | None = None
    _steady_since: dict[tuple[str, int], int] = field(default_factory=dict)
    """By node and incarnation."""
    _behind: tuple[int, set[str]] = field(default_factory=lambda: (-1, set()))
    """A revision, and the nodes with a replica outside the ISR at that revision."""
    _balanced: object = None
    """The inputs of the last search for handovers that found none."""

    def txns(self, cluster: ClusterState, wall_ms: int) -> list[MetaTxn | None]:
        if self._check_at_ms is not None and cluster.now_ms < self._check_at_ms:
            return []
        self._check_at_ms = cluster.now_ms + CHECK_INTERVAL_MS
        return [self._repair(cluster, wall_ms), self._spread(cluster, wall_ms)]

    def _repair(self, cluster: ClusterState, wall_ms: int) -> MetaTxn | None:
        absent = _absent_nodes(cluster, wall_ms)
        if not absent or (self._repair_at_ms is not None and cluster.now_ms < self._repair_at_ms):
            return None
        for node in sorted(absent):
            has_replicas = any(shard.replicated for shard in cluster.topology.shards.held_by(node))
            if has_replicas and (moves := plan_repair(cluster, node)[:REPAIR_MOVES_MAX]):
                return submit_job(cluster.topology, "rebalance", {"repair": node}, wall_ms, moves=moves)
        self._repair_at_ms = cluster.now_ms + REPAIR_INTERVAL_MS
        return None

    def _spread(self, cluster: ClusterState, wall_ms: int) -> MetaTxn | None:
        topology = cluster.topology
        if self._spread_at_ms is not None and cluster.now_ms < self._spread_at_ms:
            return None
        self._spread_at_ms = cluster.now_ms + SPREAD_MS_PER_SHARD * len(topology.shards)
        steady = self._steady_nodes(cluster) if cluster.settings.auto_spread else set()
        pinned = {shard for job in topology.jobs.values() for shard in _pinned_by(job, wall_ms)}
        inputs = (topology.revision, steady, pinned, {*filter(cluster.is_unreachable, topology.nodes)})
        if inputs == self._balanced:
            return None
        txn = spread_primaries(cluster, steady, pinned)
        self._balanced = inputs if txn is None else None
        if txn is not None and len(txn.compares) >= FULL_COMPARES:
            self._spread_at_ms = None
        return txn

    def _steady_nodes(self, cluster: ClusterState) -> set[str]:
        topology, now_ms = cluster.topology, cluster.now_ms
        if self._behind[0] != topology.revision:
            shards = (shard for shard in topology.shards.values() if shard.change is None and not shard.dropped)
            behind = {each.node for shard in shards for each in shard.replicas if not each.in_sync}
            self._behind = topology.revision, behind
        reports = (last.report for last in cluster.last_reports.values() if last.report is not None)
        names = (
            {*cluster.available_nodes()} - self._behind[1] - {each.name for each in reports if each.replication.sick}
        )
        starts = [(name, topology.nodes[name].incarnation) for name in names]
        self._steady_since = {start: self._steady_since.get(start, now_ms) for start in starts}
        return {name for (name, _), since_ms in self._steady_since.items() if now_ms - since_ms >= STEADY_MS}


def _is_recent(job: JobDocument, wall_ms: int) -> bool:
    return job.state not in ENDED or 0 <= wall_ms - job.ended_ms < HOLD_MS


# Repair


def _absent_nodes(cluster: ClusterState, wall_ms: int) -> set[str]:
    """The nodes that have been absent for long enough, and that no job takes care of."""
    settings, jobs = cluster.settings, cluster.topology.jobs.values()
    if not settings.auto_replace:
        return set()
    limit_ms = max(settings.replace_after_ms, settings.away_ms)
    absent = {name for name, last in cluster.last_reports.items() if cluster.now_ms - last.at_ms > limit_ms}
    handled = {job.args.get("repair") for job in jobs if job.state != "done" and _is_recent(job, wall_ms)}
    return {name for name in absent - handled if not is_drained(cluster, name)}


def is_drained(cluster: ClusterState, node: str) -> bool:
    """Whether a node is removed, or a job is moving its shards away. One that has failed or is paused does not."""
    is_running = any(job.state != "paused" for job in removals(cluster.topology, node))
    return is_running or node not in cluster.topology.members


def needs_repair(cluster: ClusterState, shard: ShardDocument, node: str) -> bool:
    """Whether the replica on an unreachable node should be replaced, and another one can supply the data.

    A node that only the controller cannot reach stays in the ISR, and keeps its replicas.
    """
    in_sync = cluster.in_sync(shard)
    return bool(in_sync) and not cluster.is_up(node) and (node not in shard.isr or len(in_sync) < shard.min_isr)


def plan_repair(cluster: ClusterState, node: str) -> list[PlannedMove]:
    """Plan the moves that replace the replicas on a node, as far as the other nodes have room."""
    held = cluster.topology.shards.held_by(node)
    leave_out = cluster.reserved | {shard.id for shard in held if not needs_repair(cluster, shard, node)}
    taken, sites = _repaired_bytes(cluster, node), dict(cluster.sites)
    for name, site in cluster.sites.items():
        if site.room_bytes is not None:
            sites[name] = replace(site, room_bytes=(site.room_bytes - taken[name]) // 2)  # the rest is to compact
    loads, nodes = cluster.loads(planned=True), cluster.available_nodes()
    return plan_drain(loads, node, nodes, leave_out=leave_out, sites=sites, pending=cluster.pending_moves())


def _repaired_bytes(cluster: ClusterState, node: str) -> Counter[str]:
    """By target: the copies that earlier repairs of a node put there. They count toward its half of the free space."""
    shards, taken = cluster.topology.shards, Counter[str]()
    for job in cluster.topology.jobs.values():
        for move in job.moves if job.args.get("repair") == node else ():
            if move.shard in shards and move.target in shards[move.shard].holders:
                taken[move.target] += move.bytes
    return taken


# Primaries


def _pinned_by(job: JobDocument, wall_ms: int) -> list[int]:
    """The shards whose primary a job relies on."""
    if job.state in ENDED and not (job.kind == "move" and _is_recent(job, wall_ms)):
        return []
    named = [job.args[name] for name in ("shard", "left", "right") if name in job.args]
    return [*named, *(move.shard for move in job.moves)]


def spread_primaries(cluster: ClusterState, steady: Collection[str], pinned: Collection[int]) -> MetaTxn | None:
    """Request handovers to `steady` nodes, and withdraw those that cannot succeed. Quiet shards go first.

    Each handover evens out a keyspace, or the cluster without making a keyspace less even, so they come to an end.
    """
    builder = TransactionBuilder(cluster.topology)
    views = cluster.topology.keyspaces.values()
    keyspaces = [shards for view in views if (shards := [shard for shard in view.shards if shard.replicated])]
    overall = Counter(shard.successor or shard.node for shards in keyspaces for shard in shards)
    for shards in keyspaces:
        led = Counter(shard.successor or shard.node for shard in shards)
        for shard in sorted(shards, key=lambda each: report.ops_s if (report := cluster.report_of(each)) else 0.0):
            if shard.successor:
                if shard.successor in shard.isr and not cluster.is_unreachable(shard.successor):
                    continue
                successor = ""
            elif (
                shard.id in pinned
                or shard.id in cluster.reserved
                or not (successor := _choose_successor(shard, steady, led, overall))
            ):
                continue
            builder.put_shard(replace(shard, successor=successor))
            if builder.is_full:
                return builder.txn()
    return builder.txn() if builder else None


def _choose_successor(shard: ShardDocument, steady: Collection[str], led: Counter[str], overall: Counter[str]) -> str:
    """Return the follower that should lead a shard, if any, and update the counts of primaries."""
    primary = shard.node
    best = min((name for name in shard.isr if name in steady), key=lambda n: (led[n], overall[n]), default=primary)
    if (led[primary] - led[best], overall[primary] - overall[best]) <= (1, 1):
        return ""
    for counts in (led, overall):
        counts[primary] -= 1
        counts[best] += 1
    return best
