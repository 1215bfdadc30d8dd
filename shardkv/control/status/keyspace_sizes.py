"""The part of the status that is about keyspaces with a maximum size. Pure."""

from collections.abc import Iterable, Iterator
from typing import Any

from shardkv.base.units import size_text
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.status.findings import Finding, finding
from shardkv.control.status.status import Keyspace
from shardkv.topology.documents import KeyspaceDocument
from shardkv.topology.remedies import Step

NEARLY_FULL = 0.9


def size_fields(cluster: ClusterState, keyspace: KeyspaceDocument) -> dict[str, Any]:
    """Return the fields of a `Keyspace` that only one with a limit has."""
    limit = keyspace.limit
    if limit is None:
        return {}
    reports = [last.report for last in cluster.last_reports.values() if last.report is not None]
    used = _used_bytes(cluster, keyspace.name)
    has_refused = any(keyspace.name in each.full_keyspaces and cluster.is_up(each.name) for each in reports)
    is_over = not limit.evicts and (used or 0) >= limit.max_bytes  # the nodes may not have exchanged their sizes yet
    return {
        "max_bytes": limit.max_bytes,
        "when_full": "evict" if limit.evicts else "refuse",
        "cache": limit.is_cache,
        "used_bytes": used,
        "evicted_keys": sum(report.evicted_keys.get(keyspace.name, 0) for report in reports),
        "is_full": has_refused or is_over,
    }


def _used_bytes(cluster: ClusterState, keyspace: str) -> int | None:
    view = cluster.topology.keyspaces.get(keyspace)
    if view is None:
        return None
    sizes = [None if report is None else report.live_bytes for report in map(cluster.report_of, view.shards)]
    return None if None in sizes else sum(filter(None, sizes))


def is_nearly_full(keyspace: Keyspace) -> bool:
    """Return whether a keyspace refuses writes, or soon will."""
    is_near = (keyspace.used_bytes or 0) >= NEARLY_FULL * (keyspace.max_bytes or 0)
    return keyspace.is_full or (keyspace.when_full == "refuse" and is_near)


def size_findings(keyspaces: Iterable[Keyspace], *, is_writable: bool) -> Iterator[Finding]:
    """A read-only cluster refuses no write for lack of room, so it gets only warnings."""
    for each in (each for each in keyspaces if each.max_bytes and each.state == "serving"):
        name, used, maximum = each.name, size_text(each.used_bytes), size_text(each.max_bytes)
        code = "keyspace_full" if each.is_full and is_writable else "keyspace_nearly_full"
        if not is_nearly_full(each):
            if each.used_bytes is None and each.when_full == "refuse" and is_writable:
                yield finding("keyspace_counting", name, f"The size of keyspace {name} is not known yet.")
            continue
        if each.when_full == "evict":
            problem = (
                f"Keyspace {name} is full of locks, queues, tables and logs, which are never evicted, and refuses "
                f"writes beyond {maximum}. Move those to another keyspace"
            )
        elif each.is_full:
            problem = f"Keyspace {name} holds {used} of {maximum}, and refuses writes for lack of room. Delete keys"
        else:
            problem = f"Keyspace {name} holds {used}, and refuses writes beyond {maximum}. Delete keys"
        yield finding(code, name, problem, ", or ", Step("raise_size", keyspace=name), ".")
