"""A snapshot as Prometheus metrics. metric_help.py describes them; a name or label is never changed once released.

Invariants: a silent process has `shardkv_up 0` and no other series. No series is for a shard, a key or a user,
and the survey of the queues has a limit, so the number of series is bounded whatever the data.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, get_args

from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector, CollectorRegistry
from prometheus_client.utils import floatToGoString

from shardkv.control.state.job_documents import ENDED
from shardkv.control.status.findings import Finding
from shardkv.control.status.repairs import Repair
from shardkv.control.status.status import Status
from shardkv.control.status.verdict import VerdictState
from shardkv.metrics import BOUNDS_S, Histogram, Pressure, ProcessMetrics
from shardkv.servers.web.collector import ClusterSample
from shardkv.servers.web.health import health_of, shard_states
from shardkv.servers.web.metric_help import HELP
from shardkv.servers.web.queue_figures import QueueSample, printable_name
from shardkv.topology.documents import JobState

Labels = dict[str, str]

DETAILS = {
    "parked": "parked_requests",
    "meta.transactions": "metadata_transactions_total",
    "groups": "commit_groups_total",
    "disk_reads": "disk_reads_total",
    "transactions.commits": "transaction_commits_total",
    "transactions.commits_across_shards": "transaction_commits_across_shards_total",
    "transactions.conflicts": "transaction_conflicts_total",
    "transactions.locks": "transaction_locks",
    "transactions.oldest_lock_ms": "transaction_oldest_lock_seconds",
    "snapshots.open": "open_snapshots",
    "snapshots.memory_bytes": "open_snapshot_bytes",
    "watches": "watches",
    "history_bytes": "history_bytes",
    "disk.free": "disk_free_bytes",
    "disk.total": "disk_size_bytes",
    "disk_data_bytes": "disk_data_bytes",
    "disk_log_bytes": "disk_log_bytes",
    "disk_snapshot_bytes": "disk_snapshot_bytes",
    "disk_history_bytes": "disk_history_bytes",
    "engine.stalls": "write_stalls_total",
    "engine.stalled_ms": "write_stall_seconds_total",
    "engine.slowed_ms": "write_delay_seconds_total",
    "engine.flushes": "flushes_total",
    "engine.bytes_flushed": "flush_bytes_total",
    "engine.compactions": "compactions_total",
    "engine.bytes_compacted": "compaction_bytes_total",
    "engine.job_failures": "background_failures_total",
    "engine.cache_hits": "cache_hits_total",
    "engine.cache_misses": "cache_misses_total",
    "engine.row_cache_hits": "row_cache_hits_total",
    "engine.row_cache_misses": "row_cache_misses_total",
    "engine.filter_rejections": "filter_rejections_total",
    "engine.filter_false_positives": "filter_false_positives_total",
    "engine.blocks_read": "blocks_read_total",
    "engine.table_read_bytes": "table_read_bytes_total",
    "engine.rows_decoded": "rows_decoded_total",
    "engine.cache_bytes": "cache_bytes",
    "engine.memtable_bytes": "memtable_bytes",
    "engine.cache_bytes_max": "cache_limit_bytes",
    "engine.memtable_bytes_max": "memtable_limit_bytes",
    "engine.scrub_corrupt_tables": "corrupt_tables",
    "engine.poisoned": "store_failed",
    "leased_reads": "leased_reads_total",
    "confirmed_reads": "confirmed_reads_total",
    "replication.takeovers": "failovers_total",
    "replication.handovers": "handovers_total",
    "replication.isr_shrinks": "in_sync_removals_total",
    "replication.isr_expands": "in_sync_additions_total",
    "replication.snapshots": "replica_snapshots_total",
    "replication.log_bytes": "replication_log_bytes",
}
"""By path in `ProcessMetrics.details`: the name of its metric."""
NO_REPLICATION = {path.partition(".")[2]: 0 for path in DETAILS if path.startswith("replication.")} | {"lag": ()}
"""The figures of a node that reports none."""
NO_REPAIR = Repair("", shards=0, shards_done=0, bytes_done=0, bytes_total=0, bytes_s=0.0, eta_s=None)

ALERTED_CODES = ("deadline_exceeded", "outcome_unknown", "overloaded", "shard_unavailable", "disk_full", "corruption")
"""Error counters that start at 0, because `rate` misses the first increase of a series that did not exist before."""
_LEVEL = re.compile(r"level(\d+)_bytes")
_BUCKETS = [floatToGoString(bound) for bound in (*BOUNDS_S, "inf")]  # type: ignore[no-untyped-call]


class _Families(Collector):
    """The metric families of one scrape. Names are given without the prefix `shardkv_`."""

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def add(self, name: str, labels: Labels, value: float | None) -> None:
        """Add a sample of a counter, if the name ends in `_total`, or of a gauge. None is omitted."""
        if value is not None:
            kind = "counter" if name.endswith("_total") else "gauge"
            self._family(name.removesuffix("_total"), HELP[name], kind).add_sample(f"shardkv_{name}", labels, value)

    def add_histogram(self, name: str, labels: Labels, histogram: Histogram) -> None:
        family = self._family(name, HELP[name], "histogram")
        for bound, count in zip(_BUCKETS, accumulate(histogram.counts), strict=True):
            family.add_sample(f"{family.name}_bucket", {**labels, "le": bound}, count)
        family.add_sample(f"{family.name}_count", labels, sum(histogram.counts))
        family.add_sample(f"{family.name}_sum", labels, histogram.sum_s)

    def _family(self, name: str, help_text: str, kind: str) -> Metric:
        if name not in self._families:
            self._families[name] = Metric(f"shardkv_{name}", help_text, kind)
        return self._families[name]

    def collect(self) -> Iterable[Metric]:
        return self._families.values()


def exposition(snapshot: ClusterSample, addresses: set[str] | None = None, queues: QueueSample | None = None) -> bytes:
    """Return the metrics in the text format. `addresses`: of the processes to include; None: all."""
    out, status = _Families(), None if snapshot.problem else snapshot.status
    is_reached = status is not None and not status.store_problem
    out.add("metadata_up", {}, is_reached)
    health = health_of(snapshot)
    for state in (*get_args(VerdictState), "unreachable"):
        out.add("verdict", {"state": state}, state == health.state)
    for code, severity, subject, step in dict.fromkeys(map(_finding_labels, health.findings)):
        out.add("finding", {"code": code, "severity": severity, "subject": subject, "step": step}, 1)
    nodes = {node.name: node for node in status.nodes} if status is not None else {}
    for process in snapshot.processes:
        if addresses is not None and process.address not in addresses:
            continue
        labels = {"process": process.name, "role": process.role}
        out.add("up", labels, process.up)
        if process.metrics is not None:
            _add_process(out, labels, process.metrics)
            _add_details(out, labels, process.metrics.details)
        if process.up and process.role == "node" and (node := nodes.get(process.name)) is not None:
            out.add("node_slow", labels, bool(node.slow))
            out.add("node_disk_problem", labels, bool(node.disk_problem))
            out.add("node_shards", labels, node.shards)
            out.add("node_data_bytes", labels, node.bytes)
            if status is not None and process.metrics is not None:
                _add_repair(out, labels, status, process.metrics.details)
    if status is not None:
        _add_cluster(out, snapshot, status)
    if queues is not None:
        _add_queues(out, queues, snapshot.at_ms)
    registry = CollectorRegistry()
    registry.register(out)
    return generate_latest(registry)


def _finding_labels(found: Finding) -> tuple[str, str, str, str]:
    """Leave out the text, whose figures would create a new series with each scrape."""
    return found.code, found.severity, found.subject, str(found.steps[0]) if found.steps else ""


def _add_process(out: _Families, labels: Labels, metrics: ProcessMetrics) -> None:
    out.add("process_start_time_seconds", labels, metrics.started_ms / 1000)
    out.add("process_cpu_seconds_total", labels, metrics.cpu_s)
    out.add("process_resident_memory_bytes", labels, metrics.resident_bytes)
    out.add("connections", labels, metrics.connections)
    out.add_histogram("loop_lag_seconds", labels, metrics.loop_lag)
    if metrics.sync is not None:
        out.add_histogram("sync_duration_seconds", labels, metrics.sync)
    if labels["role"] == "meta":
        return
    pressure = metrics.pressure or Pressure()
    out.add("overloaded", labels, bool(pressure.refused))
    out.add("short_of_memory", labels, bool(pressure.memory_problem))
    for name, operation in metrics.operations.items():
        named = {**labels, "operation": name}
        out.add_histogram("request_duration_seconds", named, operation)
        out.add("rows_total", named, operation.rows)
    for code, count in (dict.fromkeys(ALERTED_CODES, 0) | metrics.errors).items():
        out.add("errors_total", {**labels, "code": code}, count)


def _add_details(out: _Families, labels: Labels, details: Mapping[str, Any]) -> None:
    if labels["role"] == "meta":
        details = {"meta": details}
    if labels["role"] == "node":
        details = {**details, "replication": NO_REPLICATION | (details.get("replication") or {})}
    for path, name in DETAILS.items():
        section, _, key = path.rpartition(".")
        value = (details.get(section, {}) if section else details).get(key)
        out.add(name, labels, value / 1000 if value and key.endswith("_ms") else value)
    for keyspace, count in details.get("evicted_keys", {}).items():
        out.add("evicted_keys_total", {**labels, "keyspace": keyspace}, count)
    if "engine" in details:
        engine = details["engine"]
        for level in sorted({"0", *(found[1] for found in map(_LEVEL.fullmatch, engine) if found)}):
            named = {**labels, "level": level}
            out.add("tables", named, engine.get(f"level{level}_tables", 0))
            out.add("table_bytes", named, engine.get(f"level{level}_bytes", 0))
    if "replication" in details:
        for unit in ("seconds", "batches"):
            worst = max((lag[unit] for lag in details["replication"]["lag"]), default=0)
            out.add(f"replica_lag_{unit}", labels, worst)


def _add_repair(out: _Families, labels: Labels, status: Status, details: Mapping[str, Any]) -> None:
    if "refills" not in (details.get("replication") or {}):  # zeros would deny the repair of a node that is silent
        return
    repair = next((each for each in status.repairs if each.node == labels["process"]), NO_REPAIR)
    remaining = repair.bytes_total - repair.bytes_done
    out.add("repair_done_bytes", labels, repair.bytes_done)
    out.add("repair_remaining_bytes", labels, remaining)
    out.add("repair_bytes_per_second", labels, repair.bytes_s)
    left_s = repair.eta_s if remaining else 0
    out.add("repair_remaining_seconds", labels, left_s)


def _add_queues(out: _Families, queues: QueueSample, now_ms: int) -> None:
    out.add("queue_survey_age_seconds", {}, queues.age_s(now_ms))
    out.add("queue_survey_capped", {}, queues.is_capped)
    out.add("queue_survey_failed", {}, bool(queues.problem))
    for row in queues.rows:
        labels = {"keyspace": row.keyspace, "queue": _label_of(row.name)}
        figures = row.figures
        out.add("queue_up", labels, figures is not None)
        if figures is None:
            continue
        for state, figure in ("ready", figures.ready), ("running", figures.running), ("dead", figures.dead):
            out.add("queue_jobs", {**labels, "state": state}, figure.value)
        out.add("queue_delayed_jobs", labels, figures.delayed.value)
        out.add("queue_retrying_jobs", labels, figures.retrying.value)
        out.add("queue_oldest_wait_seconds", labels, figures.oldest_wait.value)
        out.add("queue_capped", labels, figures.is_capped)


def _label_of(queue: str) -> str:
    """Escape backslashes too, or two queues could get the same series."""
    return printable_name(queue.replace("\\", "\\\\"))


def _add_cluster(out: _Families, snapshot: ClusterSample, status: Status) -> None:
    shards = Counter(shard_states(snapshot).values())
    for state in ("healthy", "under_replicated", "unavailable"):
        out.add("shards", {"state": state}, shards[state])
    if (survival := status.machine_survival) is not None and not snapshot.problem:  # an old verdict proves nothing
        out.add("machine_loss_survived", {"keyspaces": "all"}, survival.loss == "survived")
        out.add("machine_loss_survived", {"keyspaces": "replicated"}, survival.safe)
    for keyspace in (each for each in status.keyspaces if each.max_bytes):
        labels = {"keyspace": keyspace.name, "when_full": str(keyspace.when_full)}
        out.add("keyspace_max_bytes", labels, keyspace.max_bytes)
        out.add("keyspace_used_bytes", labels, keyspace.used_bytes)
    jobs = Counter(job.state for job in status.jobs)
    for job_state in get_args(JobState):
        if job_state not in ENDED:
            out.add("jobs", {"state": job_state}, jobs[job_state])
    out.add("jobs_waiting", {}, sum(bool(job.problem) for job in status.jobs))
    remaining = sum(job.bytes_total - job.bytes_done for job in status.jobs)
    out.add("job_remaining_bytes", {}, remaining)
    out.add("job_done_bytes", {}, sum(job.bytes_done for job in status.jobs))
    out.add("job_bytes_per_second", {}, sum(job.bytes_s for job in status.jobs))
    left_s = max((job.eta_s for job in status.jobs if job.eta_s is not None), default=None if remaining else 0)
    out.add("job_remaining_seconds", {}, left_s)
    for name, expires_s in status.certificates.items():
        out.add("certificate_expiry_timestamp_seconds", {"process": name}, expires_s)
    if (site := status.site) is not None:
        out.add("role", {"role": "rehearsal" if site.is_rehearsal else site.role}, 1)
        if site.taken_ms:
            out.add("standby_lag_seconds", {}, max(site.age_ms or 0, snapshot.at_ms - site.taken_ms) / 1000)
        if site.role == "standby" and site.taken_ms != 0:
            out.add("standby_lag_unknown", {}, int(site.age_ms is None))
        if site.role == "standby":
            out.add("standby_expired_early", {}, len(site.expired_early))
            out.add("standby_paused", {}, int(site.is_paused))
        out.add("other_writable_sites", {}, len(site.rivals))
        out.add("untold_sources", {}, len(site.untold))
    if status.last_backup is not None:
        age_s = max(0, snapshot.at_ms - status.last_backup.taken_ms) / 1000
        out.add("last_backup_age_seconds", {}, age_s)
        out.add("last_backup_damaged", {}, int(status.last_backup.is_damaged))
    if status.followed is not None:
        lag_s = max(0, snapshot.at_ms - status.followed.taken_ms - status.followed.every_ms) / 1000
        out.add("backup_follow_lag_seconds", {}, lag_s)
