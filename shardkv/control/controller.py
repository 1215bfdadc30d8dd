"""The controller: decides what the cluster does next. Topology, node reports and time in, transactions out; no I/O.

Invariants: all state that matters is in the store. Any number of controllers may run, since each transaction compares
everything it depends on, and any other controller can replace one that was killed. This object only remembers since
when a change has made no progress and since when adjacent shards have been quiet, which can only delay a decision.

`tick` is called repeatedly with the newest topology, so a rejected transaction is planned again from current data.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter

import msgspec

from shardkv.control import doubts, keyspaces, restore
from shardkv.control.changes import TransactionBuilder, add_abort, adjust, carriers
from shardkv.control.cluster_state import ClusterState, LastReport, next_report
from shardkv.control.deletion import retire
from shardkv.control.healing import Healer
from shardkv.control.job_steps import JobRun
from shardkv.control.jobs import ACTIVE, ENDED, submit_job
from shardkv.control.node_report import NodeReport, ShardReport
from shardkv.control.replica_backlog import ReplicaBacklog
from shardkv.control.replica_count import is_complete
from shardkv.topology.documents import HASH_TOKENS, JOBS, SHARDS, Change, JobDocument, ShardDocument
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.wire.messages import MetaTxn

log = logging.getLogger(__name__)

JOBS_MAX = 2
"""Automatic jobs at the same time."""
DENSITY_MAX = 20
"""A shard is not split in the middle if it has more than this many times the average bytes, or load, per token."""
RETRY_MS = 600_000
"""Pause after a failed split or merge of a shard."""
CHECK_INTERVAL_MS = 1_000
"""Minimum time between two checks of the sizes and loads of all shards. Nodes do not measure them more often."""


@dataclass(slots=True)
class AutoSplitMerge:
    """Splits large or busy shards, and merges small and quiet neighbors. Remembers only since when they have been so.

    A split is not undone by a merge: neighbors merge only if both together have stayed, for a long time, at a fraction
    of the size and load that cause a split, and a keyspace keeps at least its initial number of shards. Each decision
    becomes a job like those of a user. At most one job is created per tick, so that shard ids and reports are current.
    """

    _quiet_since: dict[tuple[int, int], int] = field(default_factory=dict)
    """By pair of neighbors: since when they have been small enough to merge."""
    _busy_since: dict[int, int] = field(default_factory=dict)
    """By shard: since when its load has been high enough to split it."""
    _checked_ms: int | None = None

    def txn(self, cluster: ClusterState, wall_ms: int) -> MetaTxn | None:
        """Return the transaction that creates the next split or merge job, if one is due."""
        if self._checked_ms is not None and cluster.now_ms - self._checked_ms < CHECK_INTERVAL_MS:
            return None
        self._checked_ms = cluster.now_ms
        heavy = _heavy_shards(cluster)
        quiet, overloaded = self._update_quiet(cluster), self._update_busy(cluster, heavy)
        jobs = cluster.topology.jobs.values()
        if sum(1 for job in jobs if "by" in job.args and job.state not in ENDED) >= JOBS_MAX:
            return None
        reserved = _reserved_shards(cluster, wall_ms)
        for shard, by in _split_candidates(cluster, heavy, overloaded):
            if shard.id not in reserved:
                return submit_job(cluster.topology, "split", {"shard": shard.id, "by": by}, wall_ms)
        for left, right in quiet:
            if left not in reserved and right not in reserved:
                return submit_job(cluster.topology, "merge", {"left": left, "right": right, "by": "size"}, wall_ms)
        return None

    def _update_busy(self, cluster: ClusterState, heavy: list[ShardReport]) -> set[int]:
        """Update `_busy_since`; return the shards that have been busy for long enough to split."""
        settings, now_ms = cluster.settings, cluster.now_ms
        busy = [report.shard for report in heavy if report.ops_s >= settings.split_ops_s]
        self._busy_since = {shard: self._busy_since.get(shard, now_ms) for shard in busy}
        return {shard for shard, since_ms in self._busy_since.items() if now_ms - since_ms >= settings.split_busy_ms}

    def _update_quiet(self, cluster: ClusterState) -> list[tuple[int, int]]:
        """Update `_quiet_since`; return the neighbors that have been small for long enough to merge."""
        settings, now_ms = cluster.settings, cluster.now_ms
        pairs = {(left.id, right.id) for left, right in _merge_candidates(cluster)} if settings.auto_merge else set()
        self._quiet_since = {pair: self._quiet_since.get(pair, now_ms) for pair in sorted(pairs)}
        return [pair for pair, since_ms in self._quiet_since.items() if now_ms - since_ms >= settings.merge_quiet_ms]


def _reserved_shards(cluster: ClusterState, wall_ms: int) -> set[int]:
    """Shards that are in a change, in an active job, or in a job that failed recently."""
    reserved = set(cluster.reserved)
    for job in cluster.topology.jobs.values():
        recent = job.state == "failed" and 0 <= wall_ms - job.ended_ms < RETRY_MS
        if job.state not in ENDED or recent:
            reserved.update(_shards_of(job))
    return reserved


def _heavy_shards(cluster: ClusterState) -> list[ShardReport]:
    """The reports of shards whose size or load is above the limit for a split."""
    bytes_min, ops_min, shards = cluster.settings.split_bytes, cluster.settings.split_ops_s, cluster.topology.shards
    return [
        report
        for name, last in cluster.last_reports.items()
        for report in last.shards.values()
        if (report.bytes >= bytes_min or report.ops_s >= ops_min)
        and report.shard in shards
        and shards[report.shard].node == name
    ]


def _split_candidates(
    cluster: ClusterState, heavy: list[ShardReport], overloaded: set[int]
) -> Iterator[tuple[ShardDocument, str]]:
    """Shards to split, with the reason ("size" or "load"), the largest first.

    Omits shards that a split would not help: one with all of its data under one token would be split forever.
    """
    settings, topology = cluster.settings, cluster.topology
    if not settings.auto_split:
        return
    large = {report.shard for report in heavy if report.bytes >= settings.split_bytes}
    for number in sorted(large | overloaded, key=lambda each: (-cluster.bytes_of(each), each)):
        shard = topology.shards[number]
        report = cluster.report_of(shard)
        if report is None or shard.dropped or shard.keyspace not in topology.keyspaces:
            continue
        if any(cluster.is_up(each.node) for each in shard.replicas if not each.in_sync):
            continue  # its catch-up would start over
        by = "size" if number in large else "load"
        if _helps(cluster, topology.keyspaces[shard.keyspace], shard, report, by):
            yield shard, by


def _helps(cluster: ClusterState, view: KeyspaceView, shard: ShardDocument, report: ShardReport, by: str) -> bool:
    """Return whether a split of the shard in its middle is likely to help.

    The hashes of a keyspace are evenly distributed. So a shard with many times the average bytes, or load, per token
    has most of it under one token.
    """
    start, stop, middle = shard.start, shard.stop, report.middle
    if middle is not None:
        return start < middle and (stop is None or middle < stop)  # type: ignore[operator]
    if view.partition != "hash" or not isinstance(start, int):
        return False
    width = (stop if isinstance(stop, int) else HASH_TOKENS) - start
    amount_of = attrgetter("bytes" if by == "size" else "ops_s")
    total = sum(amount_of(other) for each in view.shards if (other := cluster.report_of(each)))
    return width > 1 and bool(amount_of(report) * HASH_TOKENS <= DENSITY_MAX * total * width)


def _merge_candidates(cluster: ClusterState) -> Iterator[tuple[ShardDocument, ShardDocument]]:
    """Neighbors that have, together, at most a quarter of the size and load that cause a split."""
    settings, topology = cluster.settings, cluster.topology
    bytes_max = min(settings.merge_bytes, settings.split_bytes / 4)
    ops_max = min(settings.merge_ops_s, settings.split_ops_s / 4)
    for name, view in topology.keyspaces.items():
        if not 0 < topology.keyspace_documents[name].shards < len(view.shards):
            continue
        replicas = topology.keyspace_documents[name].replicas
        for left, right in pairwise(view.shards):
            if not (is_complete(left, replicas) and is_complete(right, replicas)):
                continue
            one, other = cluster.report_of(left), cluster.report_of(right)
            if one and other and one.bytes + other.bytes <= bytes_max and one.ops_s + other.ops_s <= ops_max:
                yield left, right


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
    _healer: Healer = field(default_factory=Healer)
    _last_measured: dict[int, ShardReport] = field(default_factory=dict)
    _backlogs: dict[int, ReplicaBacklog] = field(default_factory=dict)
    """By job."""

    def on_report(self, report: NodeReport, now_ms: int) -> None:
        """Store the report of a node, unless it is from an earlier incarnation. `now_ms`: monotonic time."""
        if not report.revision and not report.outdated:
            return  # it has not registered, and may be an empty directory that never will
        before = self._last_reports.get(report.name)
        if before is None or before.report is None or before.report.incarnation <= report.incarnation:
            self._last_reports[report.name] = next_report(before, report, now_ms)
            self._last_measured |= {each.shard: each for each in report.shards}

    def tick(self, topology: Topology, now_ms: int, wall_ms: int) -> list[MetaTxn]:
        """Return the transactions to apply now. `now_ms`: monotonic time; `wall_ms`: wall-clock time, for documents."""
        cluster = self._cluster_state(topology, now_ms)
        if any(
            last.report and last.report.outdated and cluster.is_up(name) for name, last in self._last_reports.items()
        ):
            return []  # any decision would rest on owners that may be wrong
        jobs = sorted(topology.jobs.values(), key=lambda each: each.id)
        active = {job.id for job in jobs if job.state in ("planned", "running")}
        self._backlogs = {number: backlog for number, backlog in self._backlogs.items() if number in active}
        steps: list[Callable[[], Iterable[MetaTxn | None]]] = [
            lambda: [keyspaces.place_default(topology)],
            lambda: [keyspaces.place_piece(topology)],
            lambda: [keyspaces.drop_piece(topology, is_held=cluster.is_held, unreported=cluster.unreported)],
            lambda: [doubts.settle(cluster)],
            lambda: [restore.next_txn(cluster)],
            lambda: [_remove_parents(cluster)],
            lambda: self._check_changes(cluster),
            lambda: [self._run_job(cluster, job, wall_ms) for job in jobs],
            lambda: self._healer.txns(cluster, wall_ms),
            lambda: [self._auto_split_merge.txn(cluster, wall_ms)],
            lambda: [_delete_old_jobs(topology)],
        ]
        return [txn for step in steps for txn in _isolated(step) if txn is not None]

    def _run_job(self, cluster: ClusterState, job: JobDocument, wall_ms: int) -> MetaTxn | None:
        try:
            return JobRun(cluster, job, wall_ms, self.new_change_id).txn(self._backlogs)
        except Exception as error:
            log.exception("job_failed job=%d", job.id)
            return JobRun(cluster, job, wall_ms, self.new_change_id).failure(error)

    def _cluster_state(self, topology: Topology, now_ms: int) -> ClusterState:
        for name in topology.nodes:
            self._last_reports.setdefault(name, LastReport(None, now_ms))
        for name in self._last_reports.keys() - topology.nodes.keys():
            del self._last_reports[name]
        if len(self._last_measured) > 2 * len(topology.shards):
            self._last_measured = {n: each for n, each in self._last_measured.items() if n in topology.shards}
        return ClusterState(topology, dict(self._last_reports), now_ms, self._last_measured)

    # Changes in progress

    def _check_changes(self, cluster: ClusterState) -> list[MetaTxn]:
        """Abort changes that cannot succeed, and apply the pause state and rate of their jobs to the others."""
        topology = cluster.topology
        aborts, adjustments = TransactionBuilder(topology), TransactionBuilder(topology)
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
    if job is None or job.state not in ACTIVE:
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
    with_parents = [shard for shard in topology.shards.with_parents.values() if not (shard.change or shard.doubt)]
    in_jobs = {number for job in topology.jobs.values() if job.state not in ENDED for number in _shards_of(job)}
    builder, removed = TransactionBuilder(topology), set[int]()
    for shard in with_parents[:WRITES_MAX]:
        if builder.is_full:
            break
        parents = [parent for parent in shard.parents if parent in in_jobs or cluster.is_held(parent)]
        if parents != shard.parents and not cluster.unreported(topology.revision_of(f"{SHARDS}{shard.id}")):
            bounds = {parent: pair for parent, pair in shard.parent_bounds.items() if parent in parents}
            builder.put_shard(msgspec.structs.replace(shard, parents=parents, parent_bounds=bounds))
            removed |= {*shard.parents} - {*parents}
    retire(builder, removed)
    return builder.txn() if builder else None


def _shards_of(job: JobDocument) -> list[int]:
    return [job.args[name] for name in ("shard", "left", "right") if name in job.args]


def _delete_old_jobs(topology: Topology) -> MetaTxn | None:
    """Delete the oldest finished jobs beyond `jobs_kept`, except those that a change still refers to."""
    referenced = {shard.change.job for shard in topology.shards.changing.values() if shard.change}
    ended = sorted(job.id for job in topology.jobs.values() if job.state in ENDED and job.id not in referenced)
    builder = TransactionBuilder(topology)
    for number in ended[: max(0, len(ended) - topology.settings.jobs_kept)][:WRITES_MAX]:
        builder.delete(f"{JOBS}{number}")
    return builder.txn() if builder else None
