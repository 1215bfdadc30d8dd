"""`PauseCheck`: whether the cluster is degraded or being upgraded, so that automatic balance must pause.

A full disk does not count, and neither do the replicas that fall behind on it: moving shards away is its remedy.
These moves also continue in a degraded cluster, between the nodes that are fit for them.
"""

from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.links import broken_links
from shardkv.topology.documents import ShardDocument
from shardkv.topology.shard_map import ShardMap

UPGRADING = "the processes run different versions"


class PauseCheck:
    """Only remembers which replicas are behind, to spare each check a look at all shards."""

    def __init__(self) -> None:
        self._seen = ShardMap()
        self._behind: dict[int, list[str]] = {}
        """By shard: the nodes whose replica is not in sync, apart from the target of a move."""

    def reason(self, cluster: ClusterState) -> str:
        """Return why nothing should move now, as a clause; empty if the cluster is well."""
        topology = cluster.topology
        self._update(topology.shards)
        reports: dict[str, NodeReport] = {}
        for name in topology.members:
            last = cluster.last_reports.get(name)
            if last is not None and last.report is not None and cluster.is_up(name):
                reports[name] = last.report
            elif any(by_node.get(name) for by_node in topology.shards.copies.values()):
                return f"node {name} does not answer"
        if is_upgrading(cluster):
            return UPGRADING
        if links := broken_links(cluster):
            return "node {} cannot reach {}".format(*min(links))
        if topology.shards.in_doubt:
            return "shards are in doubt"
        behind = {name for names in self._behind.values() for name in names}
        for name, report in reports.items():
            if report.missing:
                return f"node {name} lacks the data of shards"
            if _is_short_of_disk_space(report):
                continue
            if name in behind:
                return f"replicas on node {name} are not in sync"
            if report.replication.sick:
                return f"node {name} has a problem with its {'link' if report.replication.sick_by_link else 'disk'}"
        return ""

    def _update(self, shards: ShardMap) -> None:
        for number in shards.changed_since(self._seen):
            self._behind.pop(number, None)
            shard = shards.get(number)
            if shard is None or shard.dropped or shard.restoring:
                continue
            target = shard.change.target if shard.change is not None else ""
            if names := [each.node for each in shard.replicas if not each.in_sync and each.node != target]:
                self._behind[number] = names
        self._seen = shards


def unfit_nodes(cluster: ClusterState) -> set[str]:
    """Return the nodes that neither give nor take shards to make room: absent, sick, or with a broken link."""
    unfit = {name for link in broken_links(cluster) for name in link}
    for name in cluster.topology.members:
        report = cluster.last_reports[name].report if cluster.is_up(name) else None
        if report is None or (report.replication.sick and not _is_short_of_disk_space(report)):
            unfit.add(name)
    return unfit


def can_move(cluster: ClusterState, shard: ShardDocument) -> bool:
    """Return whether a running node can supply the data of a shard, and enough copies run to complete a move."""
    return bool(cluster.in_sync(shard)) and sum(map(cluster.is_up, shard.holders)) >= shard.min_isr


def is_upgrading(cluster: ClusterState) -> bool:
    """Whether the nodes, routers and metadata processes run more than one version."""
    topology = cluster.topology
    reports = [last.report for name, last in cluster.last_reports.items() if last.report and cluster.is_up(name)]
    versions = {report.version for report in reports}
    versions |= {router.version for router in topology.routers.values()}
    versions |= {meta.version for meta in topology.metas.values()}
    return len(versions) > 1


def _is_short_of_disk_space(report: NodeReport) -> bool:
    """With twice the reserve, since a node that is being emptied passes in and out of it."""
    return bool(report.disk_full) or (report.free_bytes is not None and report.free_bytes < 2 * report.reserve_bytes)
