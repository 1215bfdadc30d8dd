"""Advice about copies that the cluster does not rely on: their disk is full or slow, or they may lack writes."""

from collections.abc import Iterator

from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import listed
from shardkv.control.status.findings import Finding, coded, finding
from shardkv.topology.remedies import Advice, Step, advice, node_addition
from shardkv.topology.view import Topology

SLOW_SYNC_S = 1.0
"""Syncs that keep taking this long are a problem even if no other disk is faster."""


def disk_problem(report: NodeReport) -> str:
    """Return what is wrong with the disk of a node; empty if nothing is."""
    sync_s = report.replication.slow_sync_s
    slow = f"Its disk takes {sync_s:.2g} s for a sync." if sync_s >= SLOW_SYNC_S else ""
    sick = "" if report.replication.sick_by_link else report.replication.sick
    return report.disk_full or sick or slow


def copy_findings(cluster: ClusterState) -> Iterator[Finding]:
    for name, last in sorted(cluster.last_reports.items()):
        if last.report is not None and cluster.is_up(name):
            yield from _disk_findings(last.report, cluster.topology)
            yield from coded("copy_in_doubt", _doubt_advice(last.report))


def _disk_findings(report: NodeReport, topology: Topology) -> Iterator[Finding]:
    name, problem = report.name, disk_problem(report)
    if report.disk_full:  # also set for a disk that fails
        other_way = "delete keys" if topology.role.is_writable else node_addition(topology)
        yield finding(
            "disk_full",
            name,
            f"Node {name} refuses writes. {problem} If its disk is full, ",
            (Step("free_disk", [name]), ", or ", other_way, ". Otherwise check the disk."),
        )
    elif problem and report.replication.slow_sync_s:
        yield finding(
            "disk_slow", name, f"Node {name} has a slow disk. {problem} Check the disk, and what else uses it."
        )
    elif problem:
        yield finding(
            "disk_slow",
            name,
            f"Node {name} had a problem with its disk a moment ago. {problem} ",
            Step("wait", [name]),
            ".",
        )


def _doubt_advice(report: NodeReport) -> Iterator[Advice]:
    for member, shards in sorted(report.replication.awaited.items()):
        yield advice(
            f"Node {report.name} has restarted, and only {member} can confirm that it still has every write of ",
            (f"{listed(sorted(shards))}. ", Step("start", [member]), ". If its data is lost, "),
            (Step("wipe_directory", [member]), "."),
        )
    for follower, shards in sorted(report.replication.forked.items()):
        yield advice(
            f"Node {follower} has writes of {listed(sorted(shards))} that the other replicas have lost and continued ",
            "without. Keep a copy of its data directory if you need them, and ",
            (Step("wipe_directory", [follower], destroys_only_copy=True), "."),
        )
