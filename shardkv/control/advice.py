"""The advice in the status of a cluster: each problem, with what to do about it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from shardkv.control.cluster_state import ClusterState
from shardkv.control.placement import upgrade_problem
from shardkv.control.replica_status import listed, replica_advice
from shardkv.control.restore import stagings
from shardkv.topology.history import OUTDATED_HINT
from shardkv.units import counted

if TYPE_CHECKING:
    from shardkv.control.status import Job, Node, Process


def advise(
    cluster: ClusterState, nodes: list[Node], jobs: list[Job], processes: Sequence[Process], store_problem: str
) -> list[str]:
    return [
        *_store_advice(store_problem, processes),
        *sorted({process.alarm for process in processes if process.alarm}),
        *_outdated_advice(nodes),
        *(_process_advice(process) for process in processes if process.problem),
        *_placement_advice(cluster),
        *_clock_advice(cluster),
        *replica_advice(cluster),
        *_restore_advice(cluster),
        *_advice(nodes, jobs),
    ]


def _restore_advice(cluster: ClusterState) -> list[str]:
    return [
        f"Keyspace {restoring.target} is being restored. If that was interrupted, run the restore again, or discard it "
        f"with `shardkv keyspace drop {staging.name}`."
        for staging, restoring in stagings(cluster.topology)
    ]


def _outdated_advice(nodes: list[Node]) -> list[str]:
    return [
        f"The metadata store is outdated, says {node.name}, so no shard can move. {node.outdated} {OUTDATED_HINT}"
        for node in nodes
        if node.outdated
    ][:1]


def _store_advice(problem: str, processes: Sequence[Process]) -> list[str]:
    if not problem:
        return []
    if any(process.role == "etcd" and process.state == "serving" for process in processes):
        return [f"{problem} Keys and values are still served, but no node can start and no shard can move."]
    return [
        f"The metadata store cannot be reached: {problem} Keys and values are still served, but no node can start and "
        "no shard can move. Start the members of etcd; more than half of them must run."
    ]


def _process_advice(process: Process) -> str:
    if process.role == "etcd":
        return f"Member {process.name} of etcd does not answer at {process.address}: start it. {process.problem}"
    kind = "Router" if process.role == "router" else "Metadata process"
    return (
        f"{kind} {process.name} does not answer at {process.address}: start it or, if it is gone permanently, run "
        f"`shardkv cluster forget {process.name}`. {process.problem}"
    )


def _placement_advice(cluster: ClusterState) -> list[str]:
    """What a new cluster is waiting for."""
    document, joined = cluster.topology.cluster, len(cluster.topology.members)
    if document is None or cluster.topology.keyspace_documents:
        return []
    if joined >= document.nodes_wanted:
        problem = upgrade_problem(cluster.topology) if document.replicas > 1 else ""
        return [f"{problem} Shards are placed once they are upgraded."] if problem else []
    return [
        f"Shards are placed once {document.nodes_wanted} nodes have joined; {joined} have so far. Start the others."
    ]


CLOCK_DIFFERENCE_MAX_MS = 1000
"""Warn about larger clock differences. With NTP they are smaller."""


def _clock_advice(cluster: ClusterState) -> list[str]:
    """Advice if the clocks of two machines differ."""
    ahead_ms = {
        name: last.report.wall_ms - last.at_ms  # relative to the clock of this process
        for name, last in cluster.last_reports.items()
        if last.report is not None and last.report.wall_ms is not None and name in cluster.topology.nodes
    }
    if not ahead_ms:
        return []
    ahead, behind = max(ahead_ms, key=ahead_ms.__getitem__), min(ahead_ms, key=ahead_ms.__getitem__)
    difference_ms = ahead_ms[ahead] - ahead_ms[behind]
    hosts = {cluster.topology.nodes[name].host for name in (ahead, behind)}
    if difference_ms < CLOCK_DIFFERENCE_MAX_MS or len(hosts) == 1:  # on one machine, only the reports were slow
        return []
    return [
        f"The clock of node {ahead} is {difference_ms / 1000:,.1f} s ahead of that of node {behind}. Synchronize both "
        "machines with NTP."
    ]


def _advice(nodes: list[Node], jobs: list[Job]) -> list[str]:
    """Advice about nodes and jobs that need attention."""
    advice = []
    for node in nodes:
        if node.state == "not joined":
            where = f" on host {node.host}" if node.host else ""
            advice.append(f"Node {node.name} has not joined yet: start it{where}, or remove it.")
        elif node.state == "not answering" and node.sole_copies:
            advice.append(
                f"Node {node.name} does not answer, and has the only copy of {counted(node.sole_copies, 'shard')}: "
                f"{_restart_hint(node)} If its data is lost, use `shardkv backup restore` or `cluster remove-node`."
            )
        elif node.state == "not answering" and node.replicas:
            advice.append(
                f"Node {node.name} does not answer, and has a replica of {counted(node.replicas, 'shard')}: "
                f"{_restart_hint(node)}"
            )
        if node.missing:
            advice.append(
                f"Node {node.name} has no data for {listed(node.missing)}, which it owns. Restart it with its "
                "original data directory."
            )
        if node.kept and node.state == "serving":
            advice.append(
                f"Node {node.name} keeps data of {listed(node.kept)}, which it does not own. It is deleted "
                "automatically once the metadata store confirms the new owner. If you restored the metadata from a "
                "backup, check before deleting anything."
            )
    advice += [f"Job {job.id} ({job.title}) is waiting: {job.problem}" for job in jobs if job.problem]
    advice += [
        f"Job {job.id} is paused; resume it with `shardkv job resume {job.id}`."
        for job in jobs
        if job.state == "paused"
    ]
    return advice


def _restart_hint(node: Node) -> str:
    if node.started_by == "launcher":
        return f"start it again. See `shardkv cluster logs {node.name}` for the cause, or `journalctl` with systemd."
    return f"check on {node.host or node.address} that it runs on its original data directory and is reachable."
