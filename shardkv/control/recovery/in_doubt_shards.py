"""Shards in doubt in a running cluster: the controller ends the doubt once enough nodes have reported their copies."""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.recovery import survivors
from shardkv.control.recovery.survivors import Survey
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_report import NodeReport, TabletReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.repartitions import held_in_doubt
from shardkv.control.state.replica_status import listed
from shardkv.topology.documents import NODES, ShardDocument
from shardkv.topology.history import history_of
from shardkv.topology.remedies import Advice, Step, advice
from shardkv.wire.messages import MetaTxn


def survey_of(cluster: ClusterState, *, for_doubts: bool) -> Survey:
    """Return what the running nodes report. `for_doubts`: only nodes that follow the rebuilt metadata."""
    topology = cluster.topology
    reports = [last.report for name, last in sorted(cluster.last_reports.items()) if cluster.is_up(name)]
    disks, tablets = dict[str, str](), defaultdict[int, list[tuple[str, TabletReport]]](list)
    for report in filter(None, reports):
        if not for_doubts or has_testified(report, history_of(topology)):
            disks[report.name] = topology.nodes[report.name].disk
            for tablet in _tablets_of(cluster, report):
                tablets[tablet.shard].append((report.name, tablet))
    return Survey(disks, tablets, [name for name in cluster.available_nodes() if name in disks])


def has_testified(report: NodeReport, history: int) -> bool:
    """Return whether a node has added its news to the rebuilt metadata, and has stopped writing to shards in doubt."""
    return report.history == history


def _tablets_of(cluster: ClusterState, report: NodeReport) -> Iterator[TabletReport]:
    yield from report.tablets
    for shard, (since, epoch, version) in report.replication.positions.items():
        yield TabletReport(shard, since, end=(epoch, version))
    if report.history is None:  # add the tablets of a repaired store, which the report may lack
        node = cluster.topology.nodes[report.name]
        for document in cluster.topology.shards.held_by(report.name):
            entry = document.replica_on(report.name)
            if entry and entry.in_sync and entry.disk != node.disk and entry.disk.partition("+")[0] == node.store_id:
                yield TabletReport(document.id, entry.since)


def settle(cluster: ClusterState) -> MetaTxn | None:
    """Return the transaction that ends the next doubts."""
    shards = cluster.topology.shards.in_doubt
    if not shards:
        return None
    builder, survey = MetaTxnBuilder(cluster.topology), survey_of(cluster, for_doubts=True)
    held = held_in_doubt(cluster.topology, lambda shard: survivors.settled(shard, survey) is not None)
    for shard in (shards[number] for number in sorted(shards.keys() - held)):
        if not builder.is_full and (after := survivors.settled(shard, survey)) is not None:
            builder.require_unchanged(*(f"{NODES}{name}" for name in after.isr))
            builder.put_shard(after)
    return builder.txn() if builder else None


def doubt_advice(cluster: ClusterState, shards: list[ShardDocument] | None = None) -> list[Advice]:
    """Return what ends the doubt about these shards, by default all, grouped by the nodes that they miss."""
    shards = [*cluster.topology.shards.in_doubt.values()] if shards is None else shards
    if not shards:
        return []
    survey, groups = survey_of(cluster, for_doubts=True), defaultdict[tuple[str, ...], list[int]](list)
    for shard in shards:
        groups[() if survivors.is_proven(shard, survey) else (*survivors.unheard(shard, survey),)].append(shard.id)
    return [_advice(cluster, survey, [*nodes], sorted(ids)) for nodes, ids in sorted(groups.items())]


def _advice(cluster: ClusterState, survey: Survey, nodes: list[str], shards: list[int]) -> Advice:
    problem = f"The metadata was rebuilt, and it is in doubt which copy of {listed(shards)} is the latest. "
    stopped = [name for name in nodes if not cluster.is_up(name)]
    recover = Step("recover", nodes, destroys_only_copy=True)
    if not nodes or any(name not in survey.disks and name not in stopped for name in nodes):
        return advice(problem, Step("wait", nodes), " for the reports of the nodes.")
    if stopped:
        return advice(
            problem, Step("start", stopped), " on the original data directory. If that is lost, ", recover, "."
        )
    return advice(problem, f"The copies on {', '.join(nodes)} are lost. To continue without them, ", recover, ".")
