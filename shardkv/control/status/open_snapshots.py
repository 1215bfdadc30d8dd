"""The snapshots that clients have open, from the reports of the nodes."""

from collections import defaultdict

import msgspec

from shardkv.control.shards.node_report import SnapshotReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.public import public


@public("shardkv.admin")
class SnapshotStatus(msgspec.Struct, frozen=True):
    """A snapshot that a client or an export has open."""

    id: str
    """The start of its random id."""
    keyspace: str
    """The name of its keyspace."""
    age_s: float
    """Seconds since it was taken."""
    ends_in_s: float
    """Seconds until it ends, unless it is read again."""
    kept_bytes: int
    """Size of the files that it keeps on all nodes, and that no shard needs any more. Snapshots can share these."""
    nodes: list[str]
    """The nodes that have a part of it, and report."""
    client: str = ""
    """The name of the client that has taken it; empty if that is not known."""
    client_id: str = ""
    """The id of that client. `Admin.clients` has the range of the snapshot, and `Admin.disconnect` frees it."""


def describe_snapshots(cluster: ClusterState) -> list[SnapshotStatus]:
    """Return the oldest first."""
    reports: dict[tuple[str, str], dict[str, SnapshotReport]] = defaultdict(dict)
    for name, last in cluster.last_reports.items():
        if last.report is not None and cluster.is_up(name):
            for each in last.report.open_snapshots:
                reports[each.id, each.keyspace][name] = each
    snapshots = [
        SnapshotStatus(
            id,
            keyspace,
            age_s=max(each.age_s for each in by_node.values()),
            ends_in_s=max(each.ends_in_s for each in by_node.values()),
            kept_bytes=sum(each.kept_bytes for each in by_node.values()),
            nodes=sorted(by_node),
            client=max(each.client for each in by_node.values()),
            client_id=max(each.client_id for each in by_node.values()),
        )
        for (id, keyspace), by_node in reports.items()
    ]
    return sorted(snapshots, key=lambda each: -each.age_s)
