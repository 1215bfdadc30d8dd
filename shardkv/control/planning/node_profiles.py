"""`NodeProfile`: what placement knows about a node. Everything in it is optional, since it may not report."""

import msgspec

from shardkv.control.shards.node_report import NodeReport
from shardkv.topology.documents import NodeDocument


class NodeProfile(msgspec.Struct, frozen=True):
    """Where a node is, and what its disk can hold."""

    zone: str = ""
    """Empty: none was given."""
    host: str = ""
    file_system: str = ""
    """Nodes of a host with the same value share their space. Empty: it is not known to share it."""
    disk_bytes: int | None = None
    """Size of its file system, without the reserve."""
    available_bytes: int | None = None
    """Free space above the reserve. Negative once the reserve is in use."""
    stored_bytes: int | None = None
    """What its own data takes on the disk."""


def profile_of(node: NodeDocument, report: NodeReport | None) -> NodeProfile:
    """Describe a node from its registration and its last report."""
    if report is None:
        return NodeProfile(zone=node.zone, host=node.host)
    available_bytes = None if report.free_bytes is None else report.free_bytes - report.reserve_bytes
    if report.disk_full:  # a quota or a failing disk leaves free space that cannot be used
        available_bytes = min(0, available_bytes or 0)
    return NodeProfile(
        zone=node.zone,
        host=node.host,
        file_system=report.file_system,
        disk_bytes=None if report.disk_bytes is None else max(1, report.disk_bytes - report.reserve_bytes),
        available_bytes=available_bytes,
        stored_bytes=report.stored_bytes,
    )
