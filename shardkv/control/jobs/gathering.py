"""`Gathering`: decides when the primaries gather on few nodes, and when they spread. healing.py hands them over.

They spread as soon as one node is busy, and gather again after all nodes have been calm for a while. A spread cluster
can look calm under a load that a gathered one cannot bear, for example if the rows fit into three caches but not into
one. So the required calm doubles whenever a gathering has not lasted, and no load keeps the primaries moving.

Invariants: the decision and the required calm are stored, so a new controller continues with them. All times are
monotonic.
"""

import logging

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.topology.documents import CONTROLLER_SETTINGS, GATHERING_KEY, GatheringDocument
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

log = logging.getLogger(__name__)

CALM_MS_MIN = 1_000
"""`balance_hold_ms` may be 0, which would not grow by doubling."""
LASTING_HOLDS = 6
"""A gathering has lasted after this many times `balance_hold_ms`: by default an hour."""


class Gathering:
    """Remembers only since when the cluster has been calm, or gathered."""

    def __init__(self) -> None:
        self._calm_since_ms: int | None = None
        self._gathered_since_ms: int | None = None

    def txn(self, cluster: ClusterState) -> MetaTxn | None:
        """Return the transaction that stores a new decision, if one is due."""
        topology = cluster.topology
        if not topology.settings.gather_primaries:
            self._calm_since_ms = self._gathered_since_ms = None
            return _store(topology, None) if topology.revision_of(GATHERING_KEY) else None
        decision = self._spread_if_busy(cluster) if cluster.is_gathered else self._gather_if_calm(cluster)
        return None if decision is None else _store(topology, decision)

    def _spread_if_busy(self, cluster: ClusterState) -> GatheringDocument | None:
        self._calm_since_ms = None
        if self._gathered_since_ms is None:
            self._gathered_since_ms = cluster.now_ms
        busy = next((each for each in _reports(cluster) if ends_gathering(cluster.topology, each)), None)
        if busy is None:
            return None
        calm_ms = hold_ms = max(CALM_MS_MIN, cluster.settings.balance_hold_ms)
        if cluster.now_ms - self._gathered_since_ms < LASTING_HOLDS * hold_ms:
            calm_ms = max(hold_ms, 2 * cluster.topology.gathering.calm_ms)
        log.info("primaries_spread node=%s load=%.2f calm_ms=%d", busy.name, busy.load or 0, calm_ms)
        return GatheringDocument(is_gathered=False, calm_ms=calm_ms)

    def _gather_if_calm(self, cluster: ClusterState) -> GatheringDocument | None:
        self._gathered_since_ms = None
        if not _is_calm(cluster):
            self._calm_since_ms = None
            return None
        if self._calm_since_ms is None:
            self._calm_since_ms = cluster.now_ms
        calm_ms = cluster.topology.gathering.calm_ms
        if cluster.now_ms - self._calm_since_ms < calm_ms:
            return None
        log.info("primaries_gathered calm_ms=%d", calm_ms)
        return GatheringDocument(is_gathered=True, calm_ms=calm_ms)


def ends_gathering(topology: Topology, report: NodeReport) -> bool:
    """Return whether a node is busy. One that leads no shard does not count: it may be starting or catching up."""
    return report.name in topology.shards.per_node and _is_busy(topology, report)


def _is_busy(topology: Topology, report: NodeReport) -> bool:
    """A node that shares its core with other programs can be overloaded at any load, and then refuses requests."""
    is_overloaded = report.pressure is not None and bool(report.pressure.refused)
    return is_overloaded or (report.load or 0.0) >= topology.settings.split_busy_share


def _is_calm(cluster: ClusterState) -> bool:
    """Whether each node could also lead all shards that it follows, with room to spare."""
    topology, reports = cluster.topology, _reports(cluster)
    if not reports or any(map(cluster.is_about_to_report, topology.members)):
        return False
    replicas = max((each.replicas for each in topology.keyspace_documents.values()), default=1)
    limit = topology.settings.split_busy_share / (replicas + 1)
    return all(
        each.mean_load is not None and each.mean_load < limit and not _is_busy(topology, each) for each in reports
    )


def _reports(cluster: ClusterState) -> list[NodeReport]:
    """The reports of the running nodes."""
    return [last.report for name, last in cluster.last_reports.items() if last.report and cluster.is_up(name)]


def _store(topology: Topology, decision: GatheringDocument | None) -> MetaTxn:
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(CONTROLLER_SETTINGS)
    if decision is None:
        builder.delete(GATHERING_KEY)
    else:
        builder.put(GATHERING_KEY, decision)
    return builder.txn()
