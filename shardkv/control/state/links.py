"""Finds broken links between nodes that both run, from what each node reports about the others.

One node cannot tell a broken link from a dead peer. A third node can: it reaches the peer at the same time. Reports
arrive at different times, so each says for how long it has held, and only their overlap counts.
"""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.shards.node_report import NodeReport
lazy from shardkv.control.state.cluster_state import ClusterState

BROKEN_AFTER_MS = 3_000
"""Longer than the nodes differ in noticing that a peer has stopped, or has returned."""

Link = tuple[str, str]
"""A node, and another one that it cannot reach."""


def broken_links(cluster: ClusterState) -> set[Link]:
    """Return the links to nodes that a third one has reached during their silence."""
    silent = [*silent_links(cluster)]
    if not silent:
        return set()
    answering = defaultdict[str, list[tuple[float, int]]](list)
    for report, at_ms in _current_reports(cluster):
        for name, seconds in report.replication.reached.items():
            answering[name].append((at_ms - 1000 * seconds, at_ms))
    return {
        (node, other)
        for (node, other), start_ms, end_ms in silent
        if any(min(end_ms, end) - max(start_ms, start) >= BROKEN_AFTER_MS for start, end in answering[other])
    }


def silent_links(cluster: ClusterState) -> Iterator[tuple[Link, float, int]]:
    """Yield each link without answers, even if its other node is down, with the start and end of what is known."""
    for report, at_ms in _current_reports(cluster):
        for name, seconds in report.replication.unreachable.items():
            if 1000 * seconds >= BROKEN_AFTER_MS and name in cluster.topology.members:
                yield (report.name, name), at_ms - 1000 * seconds, at_ms


def witnesses(cluster: ClusterState) -> dict[str, list[str]]:
    """Return the nodes that run although they do not report, each with the nodes that reach it."""
    found = defaultdict[str, list[str]](list)
    for report, _ in _current_reports(cluster):
        for name in report.replication.reached:
            if not cluster.is_up(name):
                found[name].append(report.name)
    return dict(found)


def _current_reports(cluster: ClusterState) -> Iterator[tuple[NodeReport, int]]:
    for name, last in cluster.last_reports.items():
        if last.report is not None and cluster.is_up(name):
            yield last.report, last.at_ms
