"""Asks the nodes themselves what they serve, before and after a restore replaces a keyspace.

A node serves an only copy without a lease, so one that has lost touch with the metadata continues with the old data.
Invariant: a restore succeeds only if every node that answers has stopped serving that data.
"""

from collections.abc import Collection
from contextlib import closing

import msgspec

from shardkv.backup.cluster import RETRIED, Cluster
from shardkv.control.commands.restore import shards_of
from shardkv.control.shards.node_report import NodeReport, ReplicationReport
from shardkv.errors import ShardUnavailable
from shardkv.topology.documents import KEYSPACES
from shardkv.topology.remedies import Advice, Step, advice, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import Op, ReportRequest

WAIT_MS = 1_000
"""How long a node may take to carry out the topology before it answers."""
ANSWER_TIMEOUT_S = 4.0
SEQNO_BITS = 40
"""The bits of a version below its store term."""


class _Status(msgspec.Struct):
    report: NodeReport
    replication: ReplicationReport | None = None


def report_of(cluster: Cluster, topology: Topology, node: str, request: ReportRequest) -> NodeReport | None:
    """None: the node does not answer, or is a start that cannot serve because it is not registered."""
    try:
        with closing(cluster.link(topology, node)) as link:
            answer = link.call(Op.STATUS, request, timeout_s=cluster.scaled(ANSWER_TIMEOUT_S))
            status = msgspec.msgpack.decode(answer, type=_Status)
    except RETRIED:
        return None
    report = msgspec.structs.replace(status.report, replication=status.replication or ReplicationReport())
    return report if report.incarnation == topology.nodes[node].incarnation else None


def owners_of(topology: Topology, keyspaces: Collection[str]) -> set[str]:
    return {shard.node for name in keyspaces for shard in shards_of(topology, name)} & topology.members.keys()


def check_following(cluster: Cluster, topology: Topology, owners: Collection[str], revision: int) -> None:
    """Raise ShardUnavailable if one of these nodes answers, but would not notice a swap."""
    for node in sorted(owners):
        report = report_of(cluster, topology, node, ReportRequest(revision, WAIT_MS, []))
        if report is not None and report.revision < revision:
            problem = f"Node {node} does not follow the metadata, and would keep serving the old data."
            raise _cut_off(node, f"{problem} Nothing was replaced.")


def check_switched(cluster: Cluster, keyspaces: Collection[str], owners: Collection[str]) -> list[str]:
    """Return the nodes that do not answer. Raises ShardUnavailable while one that does can serve the old data.

    `owners`: the primaries of the old shards.
    """
    topology, revision, unreached = cluster.topology(), 0, []
    for name in topology.keyspace_documents.keys() & keyspaces:
        if topology.keyspace_documents[name].restoring is not None:
            raise refusal(ShardUnavailable, f"Keyspace {name!r} is still being swapped.", Step("restore"), " again.")
        revision = max(revision, topology.revision_of(f"{KEYSPACES}{name}"))
    for node in sorted(topology.members):
        report = report_of(cluster, topology, node, ReportRequest(revision, WAIT_MS))
        if report is None:
            unreached.append(node)
        elif serves_old_data(topology, report) or (node in owners and report.revision < revision):
            raise _cut_off(node, f"The restored data is in place, but node {node} still serves the old data.")
    return unreached


def with_old_data(topology: Topology, nodes: Collection[str]) -> list[str]:
    """Return the nodes that have yet to delete a dropped shard. The replaced shards are among those."""
    return sorted({node for shard in topology.shards.values() if shard.dropped for node in shard.holders} & {*nodes})


def serves_old_data(topology: Topology, report: NodeReport) -> bool:
    return any(each.shard not in topology.shards or topology.shards[each.shard].dropped for each in report.shards)


def _cut_off(node: str, problem: str) -> ShardUnavailable:
    connect, stop = Step("connect", [node]), Step("stop", [node])
    return refusal(ShardUnavailable, problem, connect, ", or ", stop, ". Then ", Step("restore"), " again.")


def unreached_advice(nodes: list[str]) -> Advice:
    return advice(
        f"Not reached: {', '.join(nodes)}. A node that still runs may serve the old data to clients that reach it, and "
        "their writes are lost. ",
        (Step("stop", nodes), " unless you know that it is down. Starting it again is safe."),
    )


def is_unwritten(cluster: Cluster, topology: Topology, keyspace: str, term: int) -> bool:
    """Return whether a restored keyspace still has exactly the data of a backup, whose versions have at most `term`.

    Raises ShardUnavailable while a shard is not served.
    """
    shards = shards_of(topology, keyspace)
    if not all(shard.last_change for shard in shards):  # it continued empty after a loss
        return False
    if any(shard.last_drop for shard in shards):  # a drop takes no version
        return False
    for node in sorted({shard.node for shard in shards}):
        ids = [shard.id for shard in shards if shard.node == node]
        report = report_of(cluster, topology, node, ReportRequest(shards=ids))
        if report is None or len(report.shards) < len(ids):
            problem = f"Keyspace {keyspace!r} was restored earlier, but node {node} does not serve its part."
            raise refusal(ShardUnavailable, problem, Step("start", [node]), ", or pass --replace.")
        if report.last_version is None or report.last_version >> SEQNO_BITS > term:
            return False
    return True
