"""What the controller does after a failure: it replaces the replicas of absent nodes, and spreads the primaries again.

While gathering.py says so, it gathers the primaries instead.
The nodes fail over and catch up by themselves. Nothing here is needed to keep a shard available.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, groupby, islice

from msgspec.structs import replace

from shardkv.control.planning.draft import NODE_OPS_MIN
from shardkv.control.planning.gatherers import Candidates, choose_gatherers
from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.planner import plan_drain
from shardkv.control.shards.meta_txn import FULL_COMPARES, MetaTxnBuilder
from shardkv.control.state.balance_holds import kept_primaries, pinned_shards, shards_of
from shardkv.control.state.busy_shards import has_busy_node
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ENDED, removals, submit_job
from shardkv.topology.documents import JobDocument, PlannedMove, ShardDocument
from shardkv.topology.shard_map import ShardMap
from shardkv.wire.messages import MetaTxn

CHECK_INTERVAL_MS = 1_000
SPREAD_MS_PER_SHARD = 2
"""Pause between two searches for handovers, so that they take the same share of a core in a cluster of any size."""
SPREAD_SHARDS_MAX = 1_000
"""Shards that one such search looks at. The next one continues."""
REPAIR_INTERVAL_MS = 10_000
"""Pause after a search for repairs that found no room."""
STEADY_MS = 3_000
"""Time for which a node must have been running and in sync before it gets primaries, unless they relieve a busy one."""
HOLD_MS = 600_000
"""Time for which a failed or cancelled repair is not repeated, and a shard that a user moved keeps its primary."""
HURRY_MS = 5_000
"""Time after a gathering in which the spread relieves a busy node, and so comes before pauses and automatic moves."""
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
    _seen: ShardMap = field(default_factory=ShardMap)
    _behind: dict[int, list[str]] = field(default_factory=dict)
    """By shard in `_seen`: the nodes whose replica is outside the ISR."""
    _led: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """By keyspace and node: the replicated shards in `_seen` that it leads, or is about to."""
    _spread_from: int = 0
    """The position among the shards at which the next search for handovers starts."""
    _was_gathered: bool = False
    _hurry_until_ms: int | None = None
    _hurried_nodes: list[str] = field(default_factory=list)
    """The nodes that were available at the last search in a hurry."""
    _gatherers: list[str] = field(default_factory=list)
    _groups: set[Candidates] = field(default_factory=set)
    """The groups for which `_gatherers` were chosen."""

    def txns(self, cluster: ClusterState, wall_ms: int, avoided: Collection[str] = ()) -> list[MetaTxn | None]:
        """`avoided`: nodes that get no primaries."""
        if cluster.is_gathered != self._was_gathered:
            self._was_gathered, self._gatherers, self._groups = cluster.is_gathered, [], set()
            self._hurry_until_ms = None if cluster.is_gathered else cluster.now_ms + HURRY_MS
            self._check_at_ms = self._spread_at_ms = None
        if self._is_hurried(cluster) and (nodes := cluster.available_nodes()) != self._hurried_nodes:
            self._hurried_nodes = nodes  # a new controller hears from one after the other
            self._check_at_ms = self._spread_at_ms = None
        if self._check_at_ms is not None and cluster.now_ms < self._check_at_ms:
            return []
        self._check_at_ms = cluster.now_ms + CHECK_INTERVAL_MS
        return [self._repair(cluster, wall_ms), self._spread(cluster, wall_ms, avoided)]

    def _is_hurried(self, cluster: ClusterState) -> bool:
        return self._hurry_until_ms is not None and cluster.now_ms < self._hurry_until_ms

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

    def _spread(self, cluster: ClusterState, wall_ms: int, avoided: Collection[str]) -> MetaTxn | None:
        topology = cluster.topology
        if self._spread_at_ms is not None and cluster.now_ms < self._spread_at_ms:
            return None
        part = slice(self._spread_from, self._spread_from + SPREAD_SHARDS_MAX)
        self._spread_at_ms = cluster.now_ms + SPREAD_MS_PER_SHARD * min(len(topology.shards), SPREAD_SHARDS_MAX)
        self._update(topology.shards)
        steady = self._steady_nodes(cluster).difference(avoided) if cluster.settings.auto_spread else set()
        is_hurried = self._is_hurried(cluster)
        if is_hurried:
            part, pinned = slice(0, len(topology.shards)), _placed_by_hand(cluster, wall_ms)
        else:
            pinned = {shard for job in topology.jobs.values() for shard in _pinned_by(job, wall_ms)}
            pinned |= kept_primaries(topology, wall_ms)
        gatherers = None
        if cluster.is_gathered:
            pinned |= pinned_shards(topology)  # also without automatic balance
            gatherers = self._choose_gatherers(cluster, steady)
        txn = spread_primaries(cluster, steady, pinned, part, self._led, gatherers=gatherers, is_hurried=is_hurried)
        if txn is not None and len(txn.compares) >= FULL_COMPARES:
            self._spread_at_ms = None
            if is_hurried:
                self._check_at_ms = None
        else:
            self._spread_from = part.stop if part.stop < len(topology.shards) else 0
        return txn

    def _choose_gatherers(self, cluster: ClusterState, steady: set[str]) -> list[str]:
        """Shards that were moved by hand have no say: they stay, and must not draw the others to their node."""
        damaged, pinned = _damaged_replicas(cluster), pinned_shards(cluster.topology)
        shards = chain.from_iterable(view.shards for view in cluster.topology.keyspaces.values())
        movable = (shard for shard in shards if shard.replicated and shard.id not in pinned)
        groups = {_candidates(shard, steady, damaged.get(shard.id, ())) for shard in movable} - {frozenset()}
        if groups != self._groups:
            led = sum(self._led.values(), Counter[str]())
            # A new controller starts from the nodes that lead now, so it changes nothing that is as good as its choice.
            before = self._gatherers or sorted(led, key=lambda name: (-led[name], name))
            profiles = defaultdict(NodeProfile, cluster.profiles)
            self._gatherers, self._groups = choose_gatherers(groups, before, led, profiles), groups
        return self._gatherers

    def _update(self, shards: ShardMap) -> None:
        for number in shards.changed_since(self._seen):
            self._behind.pop(number, None)
            shard = shards.get(number)
            for document, sign in ((self._seen.get(number), -1), (shard, 1)):
                if document is not None and len(document.replicas) > 1 and not document.dropped:
                    self._led[document.keyspace][document.successor or document.node] += sign
            if (
                shard is not None
                and shard.change is None
                and not shard.dropped
                and len(shard.isr) < len(shard.replicas)
            ):
                self._behind[number] = [each.node for each in shard.replicas if not each.in_sync]
        for name in self._led.keys() - shards.by_keyspace.keys():
            del self._led[name]
        self._seen = shards

    def _steady_nodes(self, cluster: ClusterState) -> set[str]:
        topology, now_ms = cluster.topology, cluster.now_ms
        behind = {name for names in self._behind.values() for name in names}
        reports = (last.report for last in cluster.last_reports.values() if last.report is not None)
        names = {*cluster.available_nodes()} - behind - {each.name for each in reports if each.replication.sick}
        starts = [(name, topology.nodes[name].incarnation) for name in names]
        self._steady_since = {start: self._steady_since.get(start, now_ms) for start in starts}
        steady_ms = 0 if self._is_hurried(cluster) else STEADY_MS
        return {name for (name, _), since_ms in self._steady_since.items() if now_ms - since_ms >= steady_ms}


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
    absent -= cluster.returning  # a poll just after its registration may get no report, and the next one comes later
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
    profiles = repair_profiles(cluster, node)
    loads, nodes = cluster.loads(planned=True), cluster.available_nodes()
    return plan_drain(
        loads,
        node,
        nodes,
        leave_out=leave_out,
        profiles=profiles,
        pending=cluster.pending_moves(),
        may_share_hosts=cluster.settings.replace_on_same_host,
    )


def repair_profiles(cluster: ClusterState, node: str) -> dict[str, NodeProfile]:
    """Return the profiles with the disk space that the repair of a node may still use."""
    taken, profiles = _repaired_bytes(cluster, node), dict(cluster.profiles)
    for name, profile in cluster.profiles.items():
        if profile.available_bytes is not None:
            profiles[name] = replace(
                profile, available_bytes=(profile.available_bytes - taken[name]) // 2
            )  # the rest is to compact
    return profiles


def _repaired_bytes(cluster: ClusterState, node: str) -> Counter[str]:
    """By target: the copies that earlier repairs of a node put there. They count toward its half of the free space."""
    shards, taken = cluster.topology.shards, Counter[str]()
    for job in cluster.topology.jobs.values():
        for move in job.moves if job.args.get("repair") == node else ():
            if move.shard in shards and move.target in shards[move.shard].holders:
                taken[move.target] += cluster.disk_bytes_of(shards[move.shard])
    return taken


# Primaries


def _pinned_by(job: JobDocument, wall_ms: int) -> list[int]:
    """The shards whose primary a job relies on."""
    if job.state in ENDED and not (job.kind == "move" and _is_recent(job, wall_ms)):
        return []
    named = [job.args[name] for name in ("shard", "left", "right") if name in job.args]
    return [*named, *(move.shard for move in job.moves)]


def _placed_by_hand(cluster: ClusterState, wall_ms: int) -> set[int]:
    """The shards that stay even on a busy node. A drain or rebalance may take hours, and needs no certain primary."""
    topology = cluster.topology
    relied_on = {shard for job in topology.jobs.values() if _pinned_by(job, wall_ms) for shard in shards_of(job)}
    return relied_on | (pinned_shards(topology) if cluster.settings.auto_balance else set())


def spread_primaries(
    cluster: ClusterState,
    steady: Collection[str],
    pinned: Collection[int],
    part: slice,
    led_now: Mapping[str, Counter[str]],
    *,
    gatherers: Sequence[str] | None = None,
    is_hurried: bool = False,
) -> MetaTxn | None:
    """Request handovers to `steady` nodes, and withdraw those that cannot succeed. Quiet shards go first.

    Each handover evens out a keyspace, or the cluster without making a keyspace less even, so they come to an end.
    None makes a node busy: evening out load comes before the number of primaries.
    A damaged replica gets no shard, and gives its own away: it can follow, but would soon refuse writes.
    `part`: the shards to look at, by their position among those of all keyspaces.
    `led_now`: the number of primaries by keyspace and node.
    `gatherers`: hand the shards of all other nodes to these instead. `is_hurried`: busy shards go first.
    """
    builder = MetaTxnBuilder(cluster.topology)
    views = cluster.topology.keyspaces
    primaries = {name: Counter(led_now.get(name)) for name in views}
    overall, loads = Counter(chain.from_iterable(led.elements() for led in primaries.values())), _Loads(cluster)
    damaged = _damaged_replicas(cluster)
    due = islice(chain.from_iterable(view.shards for view in views.values()), part.start, part.stop)
    for name, shards in groupby((shard for shard in due if shard.replicated), key=lambda shard: shard.keyspace):
        led = primaries[name]
        for shard in sorted(shards, key=loads.of, reverse=is_hurried):
            if shard.successor:
                is_ready = shard.successor in shard.isr and not cluster.is_unreachable(shard.successor)
                if is_ready and not cluster.is_unfit_to_lead(shard, shard.successor):
                    continue
                successor = ""
            elif shard.id in pinned or shard.id in cluster.reserved:
                continue
            else:
                unfit = damaged.get(shard.id, ())
                if gatherers is None:
                    successor = _choose_successor(shard, steady, unfit, led, overall, loads)
                else:
                    successor = _choose_gatherer(shard, _candidates(shard, steady, unfit), gatherers)
                if not successor:
                    continue
            builder.put_shard(replace(shard, successor=successor))
            if builder.is_full:
                return builder.txn()
    return builder.txn() if builder else None


def _candidates(shard: ShardDocument, steady: Collection[str], damaged: Collection[str]) -> Candidates:
    """The nodes that may lead a shard. Its primary need not be steady: to a new controller, no node is."""
    return frozenset(name for name in shard.isr if (name in steady or name == shard.node) and name not in damaged)


def _choose_gatherer(shard: ShardDocument, candidates: Candidates, gatherers: Sequence[str]) -> str:
    """Return the follower that should lead a shard; empty if its primary is a gatherer, or none can take it."""
    able = [name for name in gatherers if name in candidates]
    return able[0] if able and shard.node not in able else ""


def _damaged_replicas(cluster: ClusterState) -> dict[int, list[str]]:
    """Return the nodes with a damaged replica, by shard."""
    damaged: dict[int, list[str]] = {}
    for name, last in cluster.last_reports.items():
        for shard in last.damaged:
            damaged.setdefault(shard, []).append(name)
    return damaged


class _Loads:
    """The keys per second of each node while handovers are chosen."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster

    @cached_property
    def _ops(self) -> dict[str, float]:
        reports = {name: self._cluster.last_reports[name].shards for name in self._cluster.available_nodes()}
        return {name: sum(each.steady_ops_s for each in shards.values()) for name, shards in reports.items()}

    @cached_property
    def _limit(self) -> float:
        if max(self._ops.values(), default=0) < NODE_OPS_MIN and not has_busy_node(self._cluster):
            return float("inf")
        return sum(self._ops.values()) / (len(self._ops) or 1) * (1 + self._cluster.settings.balance_slack)

    def of(self, shard: ShardDocument) -> float:
        report = self._cluster.report_of(shard)
        return report.steady_ops_s if report is not None else 0.0

    def allows(self, shard: ShardDocument, node: str) -> bool:
        """Whether a node would stay near the mean with this shard, or less busy than its primary is."""
        load = self.of(shard)
        return not load or self._ops.get(node, 0) + load < max(self._limit, self._ops.get(shard.node, 0))

    def hand_over(self, shard: ShardDocument, node: str) -> None:
        if load := self.of(shard):
            self._ops[shard.node] = self._ops.get(shard.node, 0) - load
            self._ops[node] = self._ops.get(node, 0) + load


def _choose_successor(
    shard: ShardDocument,
    steady: Collection[str],
    damaged: Collection[str],
    led: Counter[str],
    overall: Counter[str],
    loads: _Loads,
) -> str:
    """Return the follower that should lead a shard, if any, and update the counts of primaries and the loads."""
    primary = shard.node
    heirs = [name for name in shard.isr if name in steady and name not in damaged]
    if primary not in damaged:
        heirs = [
            name
            for name in heirs
            if (led[primary] - led[name], overall[primary] - overall[name]) > (1, 1) and loads.allows(shard, name)
        ]
    if not heirs:
        return ""
    best = min(heirs, key=lambda name: (led[name], overall[name]))
    for counts in (led, overall):
        counts[primary] -= 1
        counts[best] += 1
    loads.hand_over(shard, best)
    return best
