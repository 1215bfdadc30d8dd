"""`Balancer`: decides when shards move automatically. The planner decides which ones, and where to. Pure.

Invariants: at most one job of automatic moves exists at a time. It has one reason, a few moves and a limited rate, and
gives way to the jobs of an operator. The balancer only remembers since when a condition has held, so a new controller
decides the same, a little later.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from shardkv.base.units import counted, size_text
from shardkv.control.balance.balance_pause import UPGRADING, PauseCheck, can_move, is_upgrading, unfit_nodes
from shardkv.control.balance.live_layout import LiveLayout
from shardkv.control.planning.disks import has_plenty
from shardkv.control.planning.draft import REASONS, Move
from shardkv.control.planning.layout import Layout
from shardkv.control.planning.size_moves import EMPTY_BYTES
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.balance_holds import (
    fresh_splits,
    is_automatic,
    is_balancing,
    is_recent,
    pinned_nodes,
    pinned_shards,
    recent_moves,
    shards_of,
    size_splits,
)
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ENDED, submit_job
from shardkv.control.state.large_shards import tail_half
from shardkv.control.state.shard_sizes import SizeLimits
from shardkv.topology.documents import JOBS, JobDocument, PlannedMove
from shardkv.wire.messages import MetaTxn

CHECK_INTERVAL_MS = 1_000
MOVES_MIN = 4
NODES_PER_MOVE = 2
"""A job has up to one move for this many nodes, so that a large cluster does not take longer to settle."""
LOAD_WAIT_FACTOR = 3
"""Uneven load must last this many times `balance_after_ms`: unlike uneven size, it often ends by itself."""
RELIEF_MS = 20_000
"""For this time after a split for load, load moves without waiting."""
LOAD_REPORT_MS = 3_000
"""Time after a move until the new node has measured and reported the load of the shard."""
DISTURBANCE_GRACE_MS = 10_000
"""Time for which transfers continue in a degraded cluster. After a split, replicas can be behind for a moment."""
LOPSIDED_GAP = 0.5
"""After a split, shards move at once between nodes that differ by this part of their shares: waiting would only leave
more bytes to move. With less, moves would chase every split of a growing keyspace."""
LEEWAY_SHARDS = 1.5
"""Where ascending keys expire, a node may miss its share by this many full shards. The next tails make up for that."""
ROOM = "room"
GOALS_OF_LARGE_CLUSTERS = frozenset(("keyspace", "size", "peers"))
"""Goals that are not worth a move until a node has `balance_min_bytes`."""


class Balancer:
    """Creates and cancels the jobs of automatic moves. Call `txn` in each tick, before the jobs take their steps."""

    def __init__(self) -> None:
        self._layout = LiveLayout()
        self._pause_check = PauseCheck()
        self._check_at_ms: int | None = None
        self._uneven_since: dict[str, int] = {}
        """By reason: since when the planner has had moves for it."""
        self._disturbed_since_ms: int | None = None
        self._placed_tails: set[int] = set()
        """The fresh splits whose tail has had its chance to move."""
        self.waiting: set[int] = set()
        """The jobs that must take no step in this tick."""

    def txn(self, cluster: ClusterState, wall_ms: int) -> MetaTxn | None:
        """Return the transaction that creates or cancels a job, if one is due."""
        unfinished = [job for job in cluster.topology.jobs.values() if job.state not in ENDED]
        own = next(filter(is_balancing, unfinished), None)
        others = [job for job in unfinished if not is_automatic(job)]
        self.waiting = set()
        if own is not None:
            return self._supervise(cluster, own, others, wall_ms)
        self._disturbed_since_ms = None
        if not cluster.settings.auto_balance:
            self._uneven_since = {}
            return None
        if not others and (moves := self._tail_moves(cluster, wall_ms)):
            return _submit(cluster, self._layout.layout, moves, wall_ms)
        if not self._check(cluster):
            return None
        moves = self._full_disk_moves(cluster, wall_ms)
        if self._pause_check.reason(cluster):
            self._uneven_since.pop("load", None)  # failovers shift it, and the primaries return by themselves
        elif not moves:
            moves = self._due_moves(cluster, others, wall_ms)
        return _submit(cluster, self._layout.layout, moves, wall_ms) if moves else None

    def _check(self, cluster: ClusterState) -> bool:
        """Update the layout if that is due. Return whether it was, and is complete."""
        if self._check_at_ms is not None and cluster.now_ms < self._check_at_ms:
            return False
        self._check_at_ms = cluster.now_ms + CHECK_INTERVAL_MS
        return self._layout.update(cluster)

    # Choosing moves

    def _next_moves(
        self,
        cluster: ClusterState,
        goals: Collection[str],
        leave_out: set[int],
        unfit: Collection[str] = (),
        leeway_bytes: Mapping[str, int] = frozendict(),
    ) -> list[Move]:
        topology = cluster.topology
        return self._layout.next_moves(
            cluster,
            moves_max=max(MOVES_MIN, len(topology.nodes) // NODES_PER_MOVE),
            goals=goals,
            leave_out=leave_out | pinned_shards(topology) | _shards_in_use(cluster),
            resting=pinned_nodes(topology).union(unfit),
            leeway_bytes=leeway_bytes,
        )

    def _tail_moves(self, cluster: ClusterState, wall_ms: int) -> list[Move]:
        """The moves of a tail that was just split off. They wait for no check, since it grows by the moment."""
        topology = cluster.topology
        jobs = {job.id: job for job in fresh_splits(topology, wall_ms) if "tail" in job.args and job.done}
        self._placed_tails &= jobs.keys()
        due = [jobs[number] for number in sorted(jobs.keys() - self._placed_tails)]
        if not due or self._pause_check.reason(cluster) or _was_cancelled(cluster, wall_ms):
            return []
        if not self._layout.update(cluster):
            return []
        held = _shards_in_use(cluster) | pinned_shards(topology) | cluster.damaged_shards()
        held |= {move.shard for move in recent_moves(topology, wall_ms)}
        limits, shedding = SizeLimits(cluster), _shedding_shards(cluster, wall_ms)
        for job in due:
            number, half_bytes = tail_half(job), limits.of(job.args["tail"]).split_bytes // 2
            if number in shedding:
                continue
            tail = self._layout.layout.shards.get(number)
            is_movable = tail is not None and number not in held and tail.bytes < half_bytes
            if is_movable and (moves := self._layout.tail_moves(cluster, number, half_bytes, pinned_nodes(topology))):
                return moves
            self._placed_tails.add(job.id)
        return []

    def _full_disk_moves(self, cluster: ClusterState, wall_ms: int) -> list[Move]:
        """The moves that relieve a nearly full disk. They wait for nothing, but take back no recent move to it."""
        if all(map(has_plenty, cluster.profiles.values())) or is_upgrading(cluster):
            return []
        unfit = unfit_nodes(cluster)
        affected = (shard for name in unfit for shard in cluster.topology.shards.held_by(name))
        stuck = {shard.id for shard in affected if not can_move(cluster, shard)}
        moves = self._next_moves(cluster, [ROOM], stuck, unfit)
        if not moves:
            return []
        recent = [*recent_moves(cluster.topology, wall_ms)]
        left = {(move.shard, move.source) for move in recent}
        failed = _failed_shards(cluster, recent)
        repeated = {move.shard for move in moves if (move.shard, move.target) in left or move.shard in failed}
        new = [move for move in moves if move.shard not in repeated]
        return new or self._next_moves(cluster, [ROOM], stuck | {move.shard for move in recent}, unfit)

    def _due_moves(self, cluster: ClusterState, others: list[JobDocument], wall_ms: int) -> list[Move]:
        """The next moves for the most urgent goal, once it has been missed for long enough."""
        topology, settings = cluster.topology, cluster.settings
        if others or _was_cancelled(cluster, wall_ms):
            self._uneven_since = {}
            return []
        goals = {*REASONS} - {ROOM}
        if max(self._layout.layout.stored.values(), default=0) < settings.balance_min_bytes:
            goals -= GOALS_OF_LARGE_CLUSTERS
        recent = [*recent_moves(topology, wall_ms)]
        moves = self._separating_moves(cluster, recent)
        held = {move.shard for move in recent} | _shedding_shards(cluster, wall_ms)
        if not moves and (relief := self._relieving_moves(cluster, held, wall_ms)):
            return relief
        moves = moves or self._next_moves(cluster, goals, held, (), _leeway(cluster))
        reasons: set[str] = {move.reason for move in moves}
        if not self._layout.has_searched_all:
            reasons |= self._uneven_since.keys()
        self._uneven_since = {reason: self._uneven_since.get(reason, cluster.now_ms) for reason in reasons}
        due = {reason for reason in reasons if self._has_lasted(cluster, reason)}
        if moves and fresh_splits(topology, wall_ms) and _is_lopsided(cluster, self._layout.layout, moves):
            due.add(moves[0].reason)
        self._layout.begin_only(due)
        if not moves or moves[0].reason not in due:
            return []
        shards = {move.shard for move in moves if move.reason == moves[0].reason}
        return [move for move in moves if move.shard in shards]

    def _separating_moves(self, cluster: ClusterState, recent: list[PlannedMove]) -> list[Move]:
        """The moves that separate copies, even if a repair has just put them together. No other goal undoes them."""
        if not recent or not self._layout.layout.crowded:
            return []
        return self._next_moves(cluster, ["zone"], _failed_shards(cluster, recent))

    def _relieving_moves(self, cluster: ClusterState, held: set[int], wall_ms: int) -> list[Move]:
        """The moves for load after a split for load. That has waited already, and is of no use without them."""
        topology = cluster.topology
        splits = (job for job in topology.jobs.values() if job.kind == "split" and job.args.get("by") == "load")
        if not any(job.state == "done" and abs(wall_ms - job.ended_ms) < RELIEF_MS for job in splits):
            return []
        if any(job.moves and abs(wall_ms - job.ended_ms) < LOAD_REPORT_MS for job in topology.jobs.values()):
            return []
        return self._next_moves(cluster, ["load"], held)

    def _has_lasted(self, cluster: ClusterState, reason: str) -> bool:
        wait_ms = cluster.settings.balance_after_ms * (LOAD_WAIT_FACTOR if reason == "load" else 1)
        return cluster.now_ms - self._uneven_since[reason] >= wait_ms

    # The job in progress

    def _supervise(
        self, cluster: ClusterState, job: JobDocument, others: list[JobDocument], wall_ms: int
    ) -> MetaTxn | None:
        """Cancel the job if it should not continue."""
        overtaking = [other for other in others if _gives_way(job, other)]
        # They plan once its changes have ended. Else a move that commits at the last moment would spoil their plan.
        self.waiting = {other.id for other in overtaking if other.state == "planned"}
        if job.state == "cancelling":
            return None
        if overtaking:
            cause = f"It gave way to job {overtaking[0].id}."
        elif not cluster.settings.auto_balance:
            cause = "auto_balance was turned off."
        else:
            cause = "" if job.state == "paused" else self._obstacle(cluster, job, wall_ms)
        if not cause:
            return None
        self.waiting.add(job.id)
        builder = MetaTxnBuilder(cluster.topology)
        cancelling = replace(job, state="cancelling", args=job.args | {"gave_way": True}, problem=cause, steps=[])
        builder.put(f"{JOBS}{job.id}", cancelling)
        return builder.txn()

    def _obstacle(self, cluster: ClusterState, job: JobDocument, wall_ms: int) -> str:
        """Return what in the state of the cluster ends a job; empty if nothing does."""
        if disturbance := self._disturbance(cluster, job):
            self.waiting.add(job.id)
            if self._disturbed_since_ms is None:
                self._disturbed_since_ms = cluster.now_ms
            has_lasted = cluster.now_ms - self._disturbed_since_ms >= DISTURBANCE_GRACE_MS
            return f"Automatic balance rests while {disturbance}." if has_lasted else ""
        self._disturbed_since_ms = None
        for move in job.moves:
            last = cluster.last_reports.get(move.target)
            if move.shard not in job.done and last is not None and last.report is not None and last.report.disk_full:
                return f"The disk of node {move.target} is full."
        if self._check(cluster) and job.args["by"] != ROOM and (urgent := self._full_disk_moves(cluster, wall_ms)):
            return f"Node {urgent[0].source} needs room first."
        return ""

    def _disturbance(self, cluster: ClusterState, job: JobDocument) -> str:
        """Return why a job must pause, as a clause. One that makes room only pauses for its own nodes and shards."""
        reason = self._pause_check.reason(cluster)
        if not reason or job.args["by"] != ROOM:
            return reason
        if is_upgrading(cluster):
            return UPGRADING
        unfit = unfit_nodes(cluster)
        for move in job.moves:
            shard = cluster.topology.shards.get(move.shard)
            if shard is None or move.shard in job.done or move.shard in job.skipped:
                continue
            if not unfit.isdisjoint((move.source, move.target)) or not can_move(cluster, shard):
                return reason
        return ""


def _leeway(cluster: ClusterState) -> dict[str, int]:
    """Return `PlanDraft.leeway_bytes`, for the keyspaces whose ascending keys expire."""
    expiring = {job.args["tail"] for job in size_splits(cluster.topology) if job.args.get("expires")}
    names = [name for name in expiring if name in cluster.topology.keyspaces]
    if not names:
        return {}
    limits = SizeLimits(cluster)
    return {name: int(LEEWAY_SHARDS * limits.of(name).split_bytes) for name in names}


def _is_lopsided(cluster: ClusterState, layout: Layout, moves: list[Move]) -> bool:
    """Whether these moves give out parts, or narrow a wide gap in size. Ascending keys close that by their tails."""
    first = moves[0]
    if first.reason == "part":
        return True
    keyspace = layout.shards[first.shard].keyspace
    if first.bytes <= EMPTY_BYTES or any(job.args.get("tail") == keyspace for job in size_splits(cluster.topology)):
        return False
    return (
        first.reason in ("keyspace", "size") and layout.fill(first.source) - layout.fill(first.target) >= LOPSIDED_GAP
    )


def _failed_shards(cluster: ClusterState, recent: list[PlannedMove]) -> set[int]:
    return {move.shard for move in recent if move.target not in cluster.topology.shards[move.shard].holders}


def _gives_way(job: JobDocument, other: JobDocument) -> bool:
    """Whether automatic moves must stop for another job. Those that make room only do so if it needs their shards."""
    if job.args["by"] != ROOM or job.state == "paused":
        return True
    needed = {*shards_of(other), *(move.shard for move in other.moves)} - {*other.done, *other.skipped}
    return any(move.shard in needed and move.shard not in job.done for move in job.moves)


def _shedding_shards(cluster: ClusterState, wall_ms: int) -> set[int]:
    """The new shards that may still have history of their parent's other keys, which they are about to delete (W37)."""
    reports = [last.report for last in cluster.last_reports.values() if last.report and last.report.history_bytes]
    nodes, topology = {report.name for report in reports}, cluster.topology
    halves = filter(None, (topology.shards.get(half) for job in fresh_splits(topology, wall_ms) for half in job.done))
    unreported = {half.id for half in halves if half.node in nodes and cluster.report_of(half) is None}
    return unreported.union(*(report.shedding_history for report in reports))


def _shards_in_use(cluster: ClusterState) -> set[int]:
    """The shards of unfinished jobs, and of keyspaces that are being created, restored or dropped."""
    topology, shards = cluster.topology, set(cluster.reserved)
    for job in topology.jobs.values():
        if job.state not in ENDED:
            shards.update(shards_of(job), {move.shard for move in job.moves} - {*job.done, *job.skipped})
    for name in topology.unfinished_keyspaces:
        shards.update(topology.shards.by_keyspace.get(name, ()))
    return shards


def _was_cancelled(cluster: ClusterState, wall_ms: int) -> bool:
    """Whether an operator has recently cancelled a rebalance, and so wants no such moves now."""
    return any(
        job.state == "cancelled"
        and job.kind in ("add", "rebalance")
        and job.moves
        and "gave_way" not in job.args
        and is_recent(cluster.topology, job, wall_ms)
        for job in cluster.topology.jobs.values()
    )


def _submit(cluster: ClusterState, layout: Layout, moves: list[Move], wall_ms: int) -> MetaTxn:
    settings = cluster.settings
    rate = min(filter(None, (settings.balance_bytes_s, settings.rate_bytes_s)), default=0)
    args = {"by": moves[0].reason, "reason": _explain(cluster, layout, moves)}
    return submit_job(cluster.topology, "rebalance", args, wall_ms, rate, [move.planned for move in moves])


def _explain(cluster: ClusterState, layout: Layout, moves: list[Move]) -> str:
    """Return the reason of a job, with the figures of the nodes that differ most. A swap also moves the other way."""
    first = moves[0]
    match first.reason:
        case "room":
            room = size_text(max(0, cluster.profiles[first.source].available_bytes or 0))
            return f"The disk of {first.source} is nearly full: it has room for {room}."
        case "size":
            widest = max(moves, key=lambda move: layout.fill(move.source) - layout.fill(move.target))
            source, target = (_holdings(cluster, layout, name) for name in (widest.source, widest.target))
            return f"Size is uneven: {source}, and {target}."
        case "part":
            return f"Node {first.target} gets its part of keyspace {layout.shards[first.shard].keyspace}."
        case "keyspace":
            name = layout.shards[first.shard].keyspace
            if layout.shards[first.shard].is_light:
                many, few = (layout.light[name][node] for node in (first.source, first.target))
                return f"Keyspace {name} is uneven: {first.source} has {many} small shards, and {first.target} {few}."
            source, target = (size_text(layout.keyspace_bytes[name][node]) for node in (first.source, first.target))
            return f"Keyspace {name} is uneven: {first.source} has {source} of it, and {first.target} {target}."
        case "load":
            widest = max(moves, key=lambda move: layout.ops[move.source] - layout.ops[move.target])
            return (
                f"Load is uneven: {widest.source} serves {layout.ops[widest.source]:,.0f} keys per second, "
                f"and {widest.target} {layout.ops[widest.target]:,.0f}."
            )
    return f"Shard {first.shard} leaves {first.source}: {REASONS[first.reason]}."


def _holdings(cluster: ClusterState, layout: Layout, node: str) -> str:
    disk_bytes = cluster.profiles[node].disk_bytes
    disk = f" on a disk of {size_text(disk_bytes)}" if disk_bytes else ""
    return f"{node} has {size_text(layout.stored[node])} in {counted(layout.held[node], 'shard')}{disk}"
