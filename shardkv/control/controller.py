"""The controller: decides what the cluster does next. Topology, node reports and time in, transactions out; no I/O.

Invariants: all state that matters is in the store. Any number of controllers may run, since each transaction compares
everything it depends on, and any other controller can replace one that was killed. This object only remembers since
when a change has made no progress and since when shards have been quiet, busy or uneven, which can only delay a
decision.

`tick` is called repeatedly with the newest topology, so a rejected transaction is planned again from current data.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import filterfalse, islice

import msgspec

from shardkv.control.balance.balancer import Balancer
from shardkv.control.balance.split_merge import AutoSplitMerge
from shardkv.control.commands import restore
from shardkv.control.jobs.gathering import Gathering
from shardkv.control.jobs.healing import Healer
from shardkv.control.jobs.job_steps import JobRun
from shardkv.control.jobs.link_handovers import LinkHandovers
from shardkv.control.jobs.replica_backlog import ReplicaBacklog
from shardkv.control.recovery import in_doubt_shards
from shardkv.control.shards.deletion import retire
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.control.shards.shard_changes import add_abort, adjust, carriers, drops_of
from shardkv.control.state import keyspaces, repartitions
from shardkv.control.state.balance_holds import is_automatic, is_balancing, is_recent, shards_of
from shardkv.control.state.cluster_state import ClusterState, LastReport, next_report
from shardkv.control.state.job_documents import ACTIVE, ENDED
from shardkv.topology.documents import JOBS, SHARDS, Change, JobDocument, ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

log = logging.getLogger(__name__)

WRITES_MAX = 40
"""Documents that one transaction of the controller updates or deletes. etcd allows 128 operations."""


@dataclass(slots=True)
class Controller:
    """The controller of one term. `new_change_id` returns 8 random bytes in hex."""

    new_change_id: Callable[[], str]
    _last_reports: dict[str, LastReport] = field(default_factory=dict)
    _progress: dict[str, tuple[object, int]] = field(default_factory=dict)
    """By change: the last reported progress, and since when it has not changed."""
    _auto_split_merge: AutoSplitMerge = field(default_factory=AutoSplitMerge)
    _gathering: Gathering = field(default_factory=Gathering)
    _healer: Healer = field(default_factory=Healer)
    _link_handovers: LinkHandovers = field(default_factory=LinkHandovers)
    _balancer: Balancer = field(default_factory=Balancer)
    _logged_job: int = 0
    """The newest job at the last tick."""
    _last_measured: dict[int, ShardReport] = field(default_factory=dict)
    _backlogs: dict[int, ReplicaBacklog] = field(default_factory=dict)
    """By job."""
    _restarted_ms: dict[str, int] = field(default_factory=dict)
    """By node: when it first registered again after its last report."""
    _first_incarnations: dict[str, int] = field(default_factory=dict)
    """By node: the first one in this term. It shows the restart of a node that has never reported."""

    def on_report(self, report: NodeReport, now_ms: int) -> None:
        """Store the report of a node, unless it is from an earlier incarnation. `now_ms`: monotonic time."""
        if not report.revision and not report.outdated:
            return  # it has not registered, and may be an empty directory that never will
        before = self._last_reports.get(report.name)
        if before is None or before.report is None or before.report.incarnation <= report.incarnation:
            self._restarted_ms.pop(report.name, None)
            last = self._last_reports[report.name] = next_report(before, report, now_ms)
            self._last_measured |= last.shards if report.only is None else {each.shard: each for each in report.shards}

    def tick(self, topology: Topology, now_ms: int, wall_ms: int) -> list[MetaTxn]:
        """Return the transactions to apply now. `now_ms`: monotonic time; `wall_ms`: wall-clock time, for documents."""
        cluster = self._cluster_state(topology, now_ms)
        if any(
            last.report and last.report.outdated and cluster.is_up(name) for name, last in self._last_reports.items()
        ):
            return []  # any decision would rest on owners that may be wrong
        jobs = sorted(topology.jobs.values(), key=lambda each: each.id)
        self._log_new_jobs(jobs)
        active = {job.id for job in jobs if job.state in ("planned", "running")}
        self._backlogs = {number: backlog for number, backlog in self._backlogs.items() if number in active}
        steps: list[Callable[[], Iterable[MetaTxn | None]]] = [
            lambda: [keyspaces.place_default(topology, cluster.profiles)],
            lambda: [keyspaces.place_piece(topology, cluster.profiles)],
            lambda: [keyspaces.drop_piece(topology, is_held=cluster.is_held, unreported=cluster.unreported)],
            lambda: [in_doubt_shards.settle(cluster)],
            lambda: [restore.next_txn(cluster)],
            lambda: [repartitions.clean_up(topology)],
            lambda: self._check_changes(cluster),
            lambda: [self._link_handovers.txn(cluster)],
            lambda: [self._balancer.txn(cluster, wall_ms)],
            lambda: [self._run_job(cluster, job, wall_ms) for job in jobs if job.id not in self._balancer.waiting],
            lambda: [_remove_parents(cluster)],  # after the jobs: one whose first step is rejected loses its plan
            lambda: [self._gathering.txn(cluster)],
            lambda: self._healer.txns(cluster, wall_ms, self._link_handovers.avoided),
            lambda: [self._auto_split_merge.txn(cluster, wall_ms)],
            lambda: [_delete_old_jobs(topology, wall_ms)],
        ]
        return [txn for step in steps for txn in _isolated(step) if txn is not None]

    def _log_new_jobs(self, jobs: list[JobDocument]) -> None:
        """Log automatic jobs once they exist: the transaction that creates one may be rejected."""
        for job in jobs:
            if job.id > self._logged_job and is_automatic(job) and job.state not in ENDED:
                by, reason = job.args["by"], job.args.get("reason", "")
                log.info("automatic_job job=%d kind=%s by=%s reason=%r", job.id, job.kind, by, reason)
        if jobs:
            self._logged_job = jobs[-1].id

    def _run_job(self, cluster: ClusterState, job: JobDocument, wall_ms: int) -> MetaTxn | None:
        try:
            return JobRun(cluster, job, wall_ms, self.new_change_id).txn(self._backlogs)
        except Exception as error:
            log.exception("job_failed job=%d", job.id)
            return JobRun(cluster, job, wall_ms, self.new_change_id).failure(error)

    def _cluster_state(self, topology: Topology, now_ms: int) -> ClusterState:
        for name, node in topology.nodes.items():
            report = self._last_reports.setdefault(name, LastReport(None, now_ms)).report
            first_incarnation = self._first_incarnations.setdefault(name, node.incarnation)
            if (first_incarnation if report is None else report.incarnation) < node.incarnation:
                self._restarted_ms.setdefault(name, now_ms)
        for name in self._last_reports.keys() - topology.nodes.keys():
            del self._last_reports[name]
            self._first_incarnations.pop(name, None)
            self._restarted_ms.pop(name, None)
        if len(self._last_measured) > 2 * len(topology.shards):
            self._last_measured = {n: each for n, each in self._last_measured.items() if n in topology.shards}
        returning = {name for name, at_ms in self._restarted_ms.items() if now_ms - at_ms <= topology.settings.away_ms}
        return ClusterState(topology, dict(self._last_reports), now_ms, self._last_measured, returning)

    # Changes in progress

    def _check_changes(self, cluster: ClusterState) -> list[MetaTxn]:
        """Abort changes that cannot succeed, and apply the pause state and rate of their jobs to the others."""
        topology = cluster.topology
        aborts, adjustments = MetaTxnBuilder(topology), MetaTxnBuilder(topology)
        progress: dict[str, tuple[object, int]] = {}
        for shard in topology.shards.changing.values():
            change = shard.change
            assert change is not None
            if change.id in progress:
                continue
            carrier_shards = carriers(topology, shard.id, change.id)
            progress[change.id] = self._progress_of(cluster, change)
            problem = abort_reason(cluster, shard, progress[change.id][1])
            job = topology.jobs.get(change.job)
            if problem and not aborts.is_full:
                add_abort(aborts, carrier_shards, problem)
            elif not problem and job is not None and not adjustments.is_full:
                paused, rate = job.state == "paused", cluster.rate_of(job)
                if (change.paused, change.rate_bytes_s) != (paused, rate):
                    adjust(adjustments, carrier_shards, paused=paused, rate_bytes_s=rate)
        self._progress = progress
        return [builder.txn() for builder in (aborts, adjustments) if builder]

    def _progress_of(self, cluster: ClusterState, change: Change) -> tuple[object, int]:
        """The last reported progress of a change, and since when it is the same. Pausing and resuming count as news."""
        reported = [
            (last.report.name, each.phase, each.bytes_done, each.lag)
            for last in cluster.last_reports.values()
            if last.report is not None
            for each in last.report.changes
            if each.id == change.id
        ]
        current = (change.paused, reported)
        previous = self._progress.get(change.id)
        return previous if previous is not None and previous[0] == current else (current, cluster.now_ms)


def _isolated(step: Callable[[], Iterable[MetaTxn | None]]) -> Iterable[MetaTxn | None]:
    """Return the transactions of one duty of the controller. If it fails, the others still get their turn."""
    try:
        return step()
    except Exception:
        log.exception("controller_failed")
        return []


def abort_reason(cluster: ClusterState, shard: ShardDocument, unchanged_since_ms: int) -> str:
    """Return why the change of a shard should be aborted; empty if it should continue."""
    topology, change = cluster.topology, shard.change
    assert change is not None
    job = topology.jobs.get(change.job)
    if change.job and (job is None or job.state not in ACTIVE):
        return f"Job {change.job} is {job.state if job else 'deleted'}."
    for name, incarnation in ((shard.node, change.source_incarnation), (change.target, change.target_incarnation)):
        node = topology.nodes.get(name)
        if name and (node is None or node.incarnation != incarnation):
            return f"Node {name} restarted during the change."
        if name and cluster.is_unreachable(name):
            return f"No report from node {name} for {topology.settings.away_ms / 1000:g} s."
    if change.paused:
        return ""
    stalled_ms = cluster.now_ms - unchanged_since_ms
    return f"No progress for {stalled_ms / 1000:.0f} s." if stalled_ms > topology.settings.stuck_ms else ""


def _remove_parents(cluster: ClusterState) -> MetaTxn | None:
    """Remove parents from shards once no node has a tablet of them and no active job refers to them."""
    topology = cluster.topology
    with_parents = [shard for shard in topology.shards.with_parents.values() if shard.id not in cluster.reserved]
    in_jobs = {number for job in topology.jobs.values() if job.state not in ENDED for number in shards_of(job)}
    builder, removed = MetaTxnBuilder(topology), set[int]()
    for shard in with_parents[:WRITES_MAX]:
        if builder.is_full:
            break
        parents = [parent for parent in shard.parents if parent in in_jobs or cluster.is_held(parent)]
        if parents != shard.parents and not cluster.unreported(topology.revision_of(f"{SHARDS}{shard.id}")):
            bounds = {parent: pair for parent, pair in shard.parent_bounds.items() if parent in parents}
            drops = drops_of(parents, shard.parent_drops)
            builder.put_shard(msgspec.structs.replace(shard, parents=parents, parent_bounds=bounds, parent_drops=drops))
            removed |= {*shard.parents} - {*parents}
    retire(builder, removed)
    return builder.txn() if builder else None


def _delete_old_jobs(topology: Topology, wall_ms: int) -> MetaTxn | None:
    """Delete the oldest finished jobs beyond `jobs_kept`, except those that a change or the balancer still needs."""
    referenced = {shard.change.job for shard in topology.shards.changing.values() if shard.change}
    referenced |= {job.id for job in topology.jobs.values() if is_balancing(job) and is_recent(topology, job, wall_ms)}
    ended = [job for job in topology.jobs.values() if job.state in ENDED and job.id not in referenced]
    ended.sort(key=lambda job: (job.ended_ms, job.id), reverse=True)
    # One load causes a hundred splits. They must not push out a job that a command still waits for.
    kinds = filter(is_automatic, ended), filterfalse(is_automatic, ended)
    old = sorted(job.id for kind in kinds for job in islice(kind, topology.settings.jobs_kept, None))
    builder = MetaTxnBuilder(topology)
    for number in old[:WRITES_MAX]:
        builder.delete(f"{JOBS}{number}")
    return builder.txn() if builder else None
