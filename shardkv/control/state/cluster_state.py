"""The state of the cluster at one moment, on which the controller and admin commands base their decisions.

It combines the topology, the last report of each node, and the shards and nodes reserved by changes. Reports are hints:
safety never depends on them.
Invariant: reservations only grow within a tick, so two jobs never start changes of the same shard, or exceed the
number of changes per node.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from shardkv.control.planning.node_profiles import NodeProfile, profile_of
from shardkv.control.planning.planner import ShardLoad, plan_rebalance
from shardkv.control.shards.node_report import NodeReport, ReplicationReport, ShardReport
from shardkv.control.state.balance_holds import pinned_nodes
from shardkv.control.state.keyspaces import desired_state
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import ControllerSettings, JobDocument, PlannedMove, ShardDocument
from shardkv.topology.history import OUTDATED_HINT
from shardkv.topology.remedies import refusal
from shardkv.topology.view import Topology


@dataclass(frozen=True)
class LastReport:
    """The last report of a node and when it arrived; None if there is none, with the time since when it is awaited."""

    report: NodeReport | None
    at_ms: int
    earlier_shards: dict[int, ShardReport] = field(default_factory=dict)
    """Shards of earlier reports, for those that this report says nothing about."""
    waits_for_clock: bool = False
    """Whether the node does not start because its clock is ahead."""

    @cached_property
    def shards(self) -> dict[int, ShardReport]:
        """The shards that the node serves, by id."""
        if self.report is None:
            return {}
        shards = dict(self.earlier_shards)
        for shard in self.report.only or ():
            shards.pop(shard, None)
        return shards | {each.shard: each for each in self.report.shards}

    @cached_property
    def lost(self) -> set[int]:
        """The shards that list a replica of which the node has lost data."""
        return {*self.report.replication.lost} if self.report is not None else set()

    @cached_property
    def damaged(self) -> set[int]:
        """The shards whose copy on the node is damaged."""
        if self.report is None:
            return set()
        checked = self.report.replication.checked or {}
        failed = [shard for shard, is_intact in checked.items() if not is_intact]
        return {*self.report.damaged, *self.report.replication.damaged, *failed}

    @cached_property
    def lags(self) -> dict[tuple[int, str], tuple[int | None, float | None]]:
        """By shard and node: the batches and seconds that a replica is behind this primary."""
        lags = self.report.replication.lag if self.report is not None else []
        return {(each.shard, each.node): (each.batches, each.seconds) for each in lags}


def next_report(before: LastReport | None, report: NodeReport, at_ms: int) -> LastReport:
    """Combine a new report of a node with what it leaves out."""
    if before is None or report.only is None:
        return LastReport(report, at_ms)
    return LastReport(report, at_ms, before.shards)


@dataclass(slots=True)
class ClusterState:
    """The cluster as the controller sees it during one tick."""

    topology: Topology
    last_reports: dict[str, LastReport]
    now_ms: int
    last_measured: Mapping[int, ShardReport] = field(default_factory=dict)
    """By shard: its last report by any node. After a move or a failover, the new primary takes a while to report."""
    returning: set[str] = field(default_factory=set)
    """Nodes that have registered again within `away_ms`, and have not reported since."""
    job_marks: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """By id and creation time of a job: its bytes done and in total, as last reported. `job_progress` updates it."""
    reserved: set[int] = field(init=False)
    """Shards in doubt or in a change, including changes that start in this tick, and a change of their kind."""
    changes_by_node: Counter[str] = field(init=False)
    """By node: the number of changes it takes part in."""
    ids_reserved: bool = field(init=False, default=False)
    """Whether a transaction of this tick already uses new shard ids. A second one would be rejected."""
    has_planned: bool = field(init=False, default=False)
    """Whether the moves of an added or removed node were planned in this tick. The next such plan must know them."""
    planned_additions: list[PlannedMove] = field(init=False, default_factory=list)
    """The moves of that plan, if it is for added nodes. The job of each node takes those to it, and the first
    job also those to older nodes."""
    hosts: dict[str, str] = field(init=False)
    """The host of each node."""
    is_gathered: bool = field(init=False)
    """Whether the primaries belong on few nodes now."""
    _held: set[int] | None = field(init=False, default=None)
    _profiles: dict[str, NodeProfile] | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        self.hosts = {name: node.host for name, node in self.topology.nodes.items()}
        self.is_gathered = is_gathered(self.topology)
        changing = self.topology.shards.changing
        self.reserved = {*changing, *self.topology.shards.in_doubt}
        for name in self.topology.repartitions:
            self.reserved.update(self.topology.shards.by_keyspace.get(name, ()))
        participants = {
            (shard.change.id, name)
            for shard in changing.values()
            if shard.change
            for name in (shard.node, shard.change.target)
        }
        self.changes_by_node = Counter(name for _, name in participants)

    @property
    def settings(self) -> ControllerSettings:
        return self.topology.settings

    # Nodes

    @property
    def profiles(self) -> dict[str, NodeProfile]:
        """The zone, host and disk of each node."""
        if self._profiles is None:
            reports = {name: last.report for name, last in self.last_reports.items()}
            self._profiles = {name: profile_of(node, reports.get(name)) for name, node in self.topology.nodes.items()}
        return self._profiles

    def is_unreachable(self, node: str) -> bool:
        """Return whether a node has not reported for `away_ms`. A new controller first waits for that long."""
        last = self.last_reports.get(node)
        return last is None or self.now_ms - last.at_ms > self.settings.away_ms

    def is_up(self, node: str) -> bool:
        """Return whether the current incarnation of a node has reported recently."""
        last, known = self.last_reports.get(node), self.topology.nodes.get(node)
        if last is None or last.report is None or known is None or self.is_unreachable(node):
            return False
        return last.report.incarnation == known.incarnation

    def is_about_to_report(self, node: str) -> bool:
        """Return whether a node is not up only because it, or the controller, has just started."""
        return not self.is_up(node) and (node in self.returning or not self.is_unreachable(node))

    def replication_of(self, node: str) -> ReplicationReport:
        """Return what a node last reported about its replicas; the defaults if it has not reported."""
        last = self.last_reports.get(node)
        return last.report.replication if last is not None and last.report is not None else ReplicationReport()

    def accepts_shards(self, node: str) -> bool:
        """Return whether shards may be moved to a node."""
        return node in self.topology.nodes and desired_state(self.topology, node) == "active"

    def available_nodes(self) -> list[str]:
        """Return the nodes that can take shards now, sorted by name."""
        return sorted(name for name in self.topology.nodes if self.accepts_shards(name) and self.is_up(name))

    def require_current(self) -> None:
        """Raise InvalidArgument if a node knows that the metadata is outdated: its owners and ids may be wrong."""
        for name, last in sorted(self.last_reports.items()):
            if last.report is not None and last.report.outdated and self.is_up(name):
                problem = f"The metadata store is outdated, says {name}. {last.report.outdated}"
                raise refusal(InvalidArgument, problem, OUTDATED_HINT)

    def is_held(self, shard: int) -> bool:
        """Return whether any node, except removed ones, reports a tablet of a shard."""
        if self._held is None:
            self._held = set()
            for name, last in self.last_reports.items():
                if last.report is not None and desired_state(self.topology, name) != "removed":
                    self._held.update(last.shards, last.report.kept)
        return shard in self._held

    def unreported(self, revision: int) -> set[str]:
        """Return the nodes that may have unreported tablets.

        These are the nodes, except removed ones, whose current incarnation has not reported yet that it carried out a
        topology of at least this revision.
        """
        reports = [last.report for last in self.last_reports.values() if last.report is not None]
        reported = {(report.name, report.incarnation) for report in reports if report.revision >= revision}
        return {
            name
            for name, node in self.topology.nodes.items()
            if desired_state(self.topology, name) != "removed" and (name, node.incarnation) not in reported
        }

    # Shards

    def report_of(self, shard: ShardDocument) -> ShardReport | None:
        """Return the last report of a shard by its owner."""
        last = self.last_reports.get(shard.node)
        return last.shards.get(shard.id) if last is not None else None

    def measurement_of(self, shard: ShardDocument) -> ShardReport:
        """Return the last report of a shard by any node. Until there is one, estimate its size from its parent's."""
        report = self.report_of(shard) or self.last_measured.get(shard.id)
        if report and (report.bytes or report.stored_bytes is not None):  # a node lists a shard before it measures it
            return report
        parent = self.last_measured.get(shard.parents[0]) if shard.parents else None
        if parent is None:
            return report or ShardReport(shard.id, 0)
        start, middle, stop = shard.start, parent.middle, shard.stop
        # The job knows where it has split. The parent's last report lacks its tail if that followed a flush.
        at_tail = any("tail" in job.args and job.args["shard"] == parent.shard for job in self.topology.jobs.values())
        if not at_tail or not isinstance(middle, bytes) or not isinstance(start, bytes):
            return ShardReport(shard.id, parent.bytes // 2, keys=parent.keys // 2)
        is_tail = start > middle or (isinstance(stop, bytes) and stop < middle)
        return ShardReport(shard.id, 0) if is_tail else ShardReport(shard.id, parent.bytes, keys=parent.keys)

    def bytes_of(self, shard: int) -> int:
        document = self.topology.shards.get(shard)
        report = self.report_of(document) if document is not None else None
        return report.bytes if report is not None else 0

    def disk_bytes_of(self, shard: ShardDocument) -> int:
        """Return the disk space that a copy of a shard needs."""
        return self.load_of(shard).disk_bytes

    def in_sync(self, shard: ShardDocument) -> list[str]:
        """Return the members of a shard's ISR that are up and still have their data."""
        if shard.doubt is not None:
            return []
        if not shard.replicated:
            return [shard.node] if self.is_up(shard.node) else []
        running = (each for each in shard.replicas if each.in_sync and self.is_up(each.node))
        intact = [each.node for each in running if each.disk == self.topology.nodes[each.node].disk]
        return [node for node in intact if shard.id not in self.last_reports[node].lost]

    def is_damaged(self, shard: ShardDocument, node: str) -> bool:
        """Return whether a running node has reported damage in its copy of a shard."""
        last = self.last_reports.get(node)
        return last is not None and shard.id in last.damaged and self.is_up(node)

    def damaged_shards(self) -> set[int]:
        """Return the shards with a damaged copy. Plans leave them out: that copy can neither lead nor be copied."""
        return {shard for name, last in self.last_reports.items() if self.is_up(name) for shard in last.damaged}

    def is_unfit_to_lead(self, shard: ShardDocument, node: str) -> bool:
        """Return whether a copy is damaged while a sound one is in sync. As the primary it would soon refuse writes."""
        return self.is_damaged(shard, node) and not all(self.is_damaged(shard, each) for each in self.in_sync(shard))

    def load_of(self, shard: ShardDocument) -> ShardLoad:
        """Return the size and load of a shard; a moving copy counts for its target.

        Gathered primaries are uneven on purpose. Their load counts as 0, so that no plan evens it out.
        """
        report = self.measurement_of(shard)
        change = shard.change
        target = change.target if change is not None else ""
        followers = tuple([each.node for each in shard.replicas if each.node not in (shard.node, target)])
        ops_s = 0.0 if self.is_gathered and shard.replicated else report.steady_ops_s
        load = ShardLoad(
            shard.id, shard.node, report.bytes, ops_s, followers, report.stored_bytes, shard.keyspace, report.keys
        )
        return load.moved(change.leaving or shard.node, target) if change is not None and target else load

    def loads(self, *, planned: bool = False) -> list[ShardLoad]:
        """Return `load_of` every shard. `planned`: as it will be after the moves of the running jobs."""
        loads = {shard.id: self.load_of(shard) for shard in self.topology.shards.values() if not shard.dropped}
        for move in self.pending_moves() if planned else ():
            if move.shard in loads:
                loads[move.shard] = loads[move.shard].moved(move.source, move.target)
        return [*loads.values()]

    def pending_moves(self) -> list[PlannedMove]:
        """Return the moves to available nodes that the running jobs have yet to finish."""
        available, moves = {*self.available_nodes()}, list[PlannedMove]()
        for _, job in sorted(self.topology.jobs.items()):
            if job.state == "running":
                finished = {*job.done, *job.skipped}
                moves += [move for move in job.moves if move.shard not in finished and move.target in available]
        return moves

    def unplannable(self, node: str) -> set[int]:
        """Return the shards whose copy on a draining node must wait for the end of a change before it gets a target.

        The move of another copy off a draining node is no obstacle, so nodes that leave together plan at once.
        """
        sources = {number: each.change.leaving for number, each in self.topology.shards.changing.items() if each.change}
        return self.reserved - {
            number
            for number, source in sources.items()
            if source not in ("", node) and not self.accepts_shards(source) and not self.topology.shards[number].doubt
        }

    def plan_rebalance(self, *, only_to: list[str] | None = None, moves_max: int | None = None) -> list[PlannedMove]:
        """Plan the moves that balance the available nodes. `only_to`: the new nodes to fill instead."""
        return plan_rebalance(
            self.loads(planned=only_to is not None),
            self.available_nodes(),
            slack=self.settings.balance_slack,
            moves_max=moves_max,
            only_to=only_to,
            pinned=pinned_nodes(self.topology),
            leave_out=self.reserved | self.damaged_shards(),
            profiles=self.profiles,
            pending=self.pending_moves() if only_to is not None else (),
        )

    def plan_move(self, shard: ShardDocument, target: str, source: str | None = None) -> PlannedMove:
        """Plan the move of a copy, by default the primary. A follower as the target needs no data."""
        return PlannedMove(
            shard.id, source or shard.node, target, 0 if target in shard.isr else self.bytes_of(shard.id)
        )

    def rate_of(self, job: JobDocument) -> int:
        return job.rate_bytes_s or self.settings.rate_bytes_s

    # Reservations

    def may_change(self, *nodes: str) -> bool:
        """Return whether all of these nodes are up and can take part in one more change."""
        return all(self.is_up(name) and self.changes_by_node[name] < self.settings.changes_per_node for name in nodes)

    def reserve(self, shards: list[ShardDocument], *nodes: str) -> None:
        """Reserve shards and nodes for a change that starts in this tick."""
        self.reserved |= {shard.id for shard in shards}
        self.changes_by_node.update(nodes)


def is_gathered(topology: Topology) -> bool:
    """Return whether the primaries are gathered now. ../jobs/gathering.py decides that, and stores it."""
    return topology.gathering.is_gathered and topology.settings.gather_primaries
