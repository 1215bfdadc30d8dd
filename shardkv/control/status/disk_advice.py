"""Warns of disks that are filling up, while they still take writes."""

from collections import defaultdict

from shardkv.base.units import size_text
from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.remedies import Advice, Step, advice, node_addition

ROOM_SHARE_MIN = 0.1
"""The share of a disk that should be free, above its reserve."""
PLENTY_BYTES = 10**10
"""This much room is enough for nodes that use less, also on a large disk that others have filled."""
HISTORY_SHARE_MIN = 0.1
"""The history's share of the space that the nodes use, from which on it is worth freeing."""


def disk_advice(cluster: ClusterState) -> list[Advice]:
    """Return one warning for each file system that is nearly full."""
    by_disk: dict[tuple[str, str], list[NodeReport]] = defaultdict(list)
    for name, node in sorted(cluster.topology.members.items()):
        report = cluster.last_reports[name].report if cluster.is_up(name) else None
        if report is not None and not report.disk_full:
            by_disk[node.host, report.file_system].append(report)
    return [warning for reports in by_disk.values() if (warning := _warning(cluster, reports))]


def _warning(cluster: ClusterState, reports: list[NodeReport]) -> Advice | None:
    """`reports`: of the nodes that share a file system."""
    size, free = reports[0].disk_bytes, reports[0].free_bytes
    if size is None or free is None:
        return None
    reserve = max(report.reserve_bytes for report in reports)
    used = sum(_used_bytes(report) for report in reports)
    if free - reserve >= min(ROOM_SHARE_MIN * size, max(PLENTY_BYTES, used)):
        return None
    names = [report.name for report in reports]
    history = sum(report.history_bytes for report in reports)
    where = " on another disk." if cluster.topology.by_host_up else " for a node on another disk."
    return advice(
        f"The disk of {', '.join(names)} is nearly full: {size_text(free)} of {size_text(size)} are free, and writes "
        f"fail below {size_text(reserve)}. shardkv uses {size_text(used)} of it. ",
        "Delete keys, " if cluster.topology.role.is_writable else "",
        (Step("free_disk", names), ", or ", node_addition(cluster.topology), where),
        f" `shardkv cluster history` shows who keeps {size_text(history)} of changes."
        if history > HISTORY_SHARE_MIN * used
        else "",
    )


def _used_bytes(report: NodeReport) -> int:
    parts = report.disk_data_bytes, report.disk_log_bytes, report.disk_history_bytes, report.disk_snapshot_bytes
    return sum(filter(None, parts)) or report.stored_bytes or 0
