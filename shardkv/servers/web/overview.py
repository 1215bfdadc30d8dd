"""A snapshot as the JSON that the page polls. It is private to the page, and may change with any release."""

from heapq import nlargest
from typing import Any

import msgspec

from shardkv.base.units import shortened
from shardkv.control.status.keyspace_sizes import is_nearly_full
from shardkv.control.status.status import Job, Keyspace, Shard
from shardkv.metrics import CAUSES, HISTORY_S
from shardkv.servers.web.collector import ClusterSample, ProcessState
from shardkv.servers.web.health import health_of, shard_states, slow_nodes_of
from shardkv.servers.web.queue_figures import STALE_AFTER_S, QueueSample, printable_name
from shardkv.topology.documents import TopologyBound
from shardkv.transport.serving.meter import CONFLICTS

DISK_USE = ("disk_data_bytes", "disk_log_bytes", "disk_history_bytes", "disk_snapshot_bytes")
SLOW_REQUESTS_SHOWN = 50
BOUND_BYTES_READ = 256
"""Bytes read at each end of a bound: more than is shown, and little work for keys of 64 KiB."""


def overview(
    snapshot: ClusterSample, queues: QueueSample | None = None, clients: dict[str, Any] | None = None
) -> bytes:
    status, states, slow = snapshot.status, shard_states(snapshot), slow_nodes_of(snapshot)
    requests = [
        msgspec.structs.replace(request, error="") if request.error in CONFLICTS else request
        for process in snapshot.processes
        for request in process.slow
    ]
    return msgspec.json.encode(
        {
            "at_ms": snapshot.at_ms,
            "history_s": HISTORY_S,
            "cluster_id": status.cluster_id if status else "",
            "health": health_of(snapshot),
            "zones": status.zone_survival if status and not snapshot.problem else None,  # an old verdict proves nothing
            "machines": status.machine_survival if status and not snapshot.problem else None,
            "last_backup": status and status.last_backup,
            "processes": [_process(process, slow) for process in snapshot.processes],
            "shards": [_shard(shard, states[shard.id]) for shard in snapshot.shards],
            "sizes": [_size(each) for each in status.keyspaces if each.max_bytes] if status else [],
            "jobs": [_job(job) for job in status.jobs] if status else [],
            "last_job": status and status.last_job and _job(status.last_job),
            "repairs": status.repairs
            if status and not snapshot.problem
            else [],  # an old rate would look like progress
            "queues": queues and _queues(queues, snapshot.at_ms),
            "clients": clients,
            "slow": nlargest(SLOW_REQUESTS_SHOWN, requests, key=lambda request: request.at_ms),
            "causes": CAUSES,
        }
    )


def _process(process: ProcessState, slow: dict[str, str]) -> dict[str, Any]:
    fields = {name: getattr(process, name) for name in ("name", "role", "address", "up", "problem", "history")}
    if process.metrics is None:
        return fields
    return fields | {
        "slow": process.role == "node" and process.name in slow,
        "latency": process.metrics.latency,
        "started_ms": process.metrics.started_ms,
        "resident_bytes": process.metrics.resident_bytes,
        **{name: process.metrics.details.get(name) for name in ("disk", "watches", "history_bytes")},
        **{name: process.metrics.details.get(name) for name in DISK_USE},
        "transactions": process.metrics.details.get("transactions") if process.role == "node" else None,
        "snapshots": process.metrics.details.get("snapshots"),
    }


def _size(keyspace: Keyspace) -> dict[str, Any]:
    names = ("name", "max_bytes", "when_full", "cache", "used_bytes", "evicted_keys")
    return {name: getattr(keyspace, name) for name in names} | {"is_nearly_full": is_nearly_full(keyspace)}


def _shard(shard: Shard, state: str) -> dict[str, Any]:
    return msgspec.structs.asdict(shard) | {
        "start": _bound(shard.start),
        "stop": None if shard.stop is None else _bound(shard.stop),
        "replicas": [{"node": replica.node, "in_sync": replica.in_sync} for replica in shard.replicas],
        "state": state,
    }


def _bound(bound: TopologyBound) -> str:
    """Format a hash as 16 hexadecimal digits, and a key shortened, with unprintable characters escaped."""
    if isinstance(bound, int):
        return f"{bound:016x}"
    ends = bound[:BOUND_BYTES_READ] + bound[BOUND_BYTES_READ:][-BOUND_BYTES_READ:]
    return shortened(printable_name(ends.decode(errors="backslashreplace")))


def _queues(queues: QueueSample, now_ms: int) -> dict[str, Any]:
    return {
        "rows": [
            vars(row) | {"name": printable_name(row.name), "is_capped": row.figures and row.figures.is_capped}
            for row in queues.rows
        ],
        "age_s": queues.age_s(now_ms),
        "is_stale": queues.age_s(now_ms) > STALE_AFTER_S,
        "is_capped": queues.is_capped,
        "problem": queues.problem,
    }


def _job(job: Job) -> dict[str, Any]:
    names = ("id", "kind", "state", "reason", "problem", "bytes_done", "bytes_total", "bytes_s", "eta_s", "ended_ms")
    return {name: getattr(job, name) for name in names} | {
        "title": job.title,
        "node": job.asked.get("node"),
        "keyspace": job.asked.get("keyspace"),
        "shard": job.asked.get("shard"),
        "moves": job.shards_total or len(job.moves),
        "moves_done": len(job.done) + len(job.skipped),
    }
