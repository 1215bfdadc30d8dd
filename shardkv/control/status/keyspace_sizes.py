"""The part of the status that is about keyspaces with a maximum size. Pure."""

from typing import Any

from shardkv.base.units import size_text
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.documents import KeyspaceDocument
from shardkv.topology.remedies import Advice

NEARLY_FULL = 0.9


def size_fields(cluster: ClusterState, keyspace: KeyspaceDocument) -> dict[str, Any]:
    """Return the fields of a `Keyspace` that only one with a limit has."""
    limit = keyspace.limit
    if limit is None:
        return {}
    reports = [last.report for last in cluster.last_reports.values() if last.report is not None]
    used = _used_bytes(cluster, keyspace.name)
    has_refused = any(keyspace.name in report.full_keyspaces for report in reports)
    return {
        "max_bytes": limit.max_bytes,
        "when_full": "evict" if limit.evicts else "refuse",
        "cache": limit.is_cache,
        "used_bytes": used,
        "evicted_keys": sum(report.evicted_keys.get(keyspace.name, 0) for report in reports),
        # One write that is too large does not make a keyspace full.
        "is_full": has_refused and (used or 0) >= NEARLY_FULL * limit.max_bytes,
    }


def _used_bytes(cluster: ClusterState, keyspace: str) -> int | None:
    view = cluster.topology.keyspaces.get(keyspace)
    if view is None:
        return None
    sizes = [None if report is None else report.live_bytes for report in map(cluster.report_of, view.shards)]
    return None if None in sizes else sum(filter(None, sizes))


def size_advice(cluster: ClusterState) -> list[Advice]:
    """Warn of the keyspaces that refuse writes, or soon will."""
    found = []
    for name, keyspace in sorted(cluster.topology.keyspace_documents.items()):
        limit = keyspace.limit
        used = None if limit is None or limit.evicts else _used_bytes(cluster, name)
        if limit is not None and used is not None and used >= NEARLY_FULL * limit.max_bytes:
            text = (
                f"Keyspace {name} holds {size_text(used)}, and refuses writes beyond {size_text(limit.max_bytes)}. "
                f"Delete keys, or run `shardkv keyspace set {name} --max-size SIZE`."
            )
            found.append(Advice(text))
    return found
