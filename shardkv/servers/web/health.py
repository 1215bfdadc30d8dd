"""The state of each shard, and the findings of the status together with what the web process has seen itself."""

from collections import Counter
from collections.abc import Iterator
from typing import Literal

import msgspec
from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.control.status.diagnosis import SHARD_COUNTS, diagnosed, metadata_down, with_findings
from shardkv.control.status.findings import Finding, finding, worst_first
from shardkv.control.status.pressure_advice import pressure_findings
from shardkv.control.status.slow_nodes import slow_nodes
from shardkv.control.status.status import Keyspace, Node, Status
from shardkv.control.status.verdict import VerdictState, verdict_of
from shardkv.servers.web.collector import ClusterSample, ProcessState

IF_OFFLINE = "Run `shardkv cluster status` on its machine. If it is stopped, start it there."
URGENT = ("disk_full", "disk_slow", "data_damaged")
"""The findings that turn the banner red, although the cluster is only degraded."""


class Health(msgspec.Struct, frozen=True):
    level: Literal["ok", "busy", "warn", "bad"]
    title: str
    findings: list[Finding]
    """The most serious first."""
    state: VerdictState | Literal["unreachable"]


def shard_states(snapshot: ClusterSample) -> dict[int, str]:
    """Return "healthy", "under_replicated" or "unavailable" for each shard."""
    up = {process.name for process in snapshot.processes if process.role == "node" and process.up}
    nodes = snapshot.status.nodes if snapshot.status is not None else []
    missing = {(node.name, shard) for node in nodes for shard in node.missing}
    keyspaces = snapshot.status.keyspaces if snapshot.status is not None else []
    wanted = {each.name: each.replicas for each in keyspaces}
    with_outage = {each.name for each in keyspaces if each.unavailable and not snapshot.problem}
    states = {}
    for shard in snapshot.shards:
        target = shard.change.target if shard.change else ""  # its copy is an extra one until the move ends
        copies = {shard.node, *(each.node for each in shard.replicas if each.node != target)}
        in_sync = up & {shard.node, *(each.node for each in shard.replicas if each.in_sync)}
        unserved = shard.keyspace in with_outage and shard.bytes is None  # its node may run, as for a shard in doubt
        if unserved or shard.node not in up or (shard.node, shard.id) in missing or len(in_sync) < shard.min_isr:
            states[shard.id] = "unavailable"
        elif copies <= in_sync and len(in_sync) >= wanted.get(shard.keyspace, 1):
            states[shard.id] = "healthy"
        else:
            states[shard.id] = "under_replicated"
    return states


def slow_nodes_of(snapshot: ClusterSample) -> dict[str, str]:
    """Return the slow nodes with the reasons. Without a metadata process, judge their latencies here."""
    if snapshot.status is not None and not snapshot.problem:
        return {node.name: node.slow for node in snapshot.status.nodes if node.slow}
    nodes = [process for process in snapshot.processes if process.role == "node"]
    return slow_nodes({node.name: node.metrics.latency for node in nodes if node.metrics is not None})


def health_of(snapshot: ClusterSample) -> Health:
    if snapshot.status is None or (snapshot.problem and not any(process.up for process in snapshot.processes)):
        found = finding("unreachable", "", f"The cluster does not answer. {snapshot.problem} {IF_OFFLINE}")
        return Health("bad", "Unreachable", [found], "unreachable")
    observed = [each for process in snapshot.processes for each in _process_findings(process)]
    findings = worst_first(diagnosed(_as_observed(snapshot, snapshot.status), snapshot.at_ms, observed).findings)
    verdict, codes = verdict_of(findings), {each.code for each in findings}
    match verdict.state:
        case "outage":
            return Health("bad", f"Outage: {verdict.reason}", findings, verdict.state)
        case "refusing writes":
            return Health("bad", f"Writes are refused: {verdict.reason}", findings, verdict.state)
        case "degraded":
            title = "Degraded: a spare copy is missing" if "copies_missing" in codes else "Degraded"
            return Health("warn" if codes.isdisjoint(URGENT) else "bad", title, findings, verdict.state)
    if any(each.is_problem for each in findings):
        return Health("warn", "Serving, with warnings", findings, verdict.state)
    if any(job.state == "running" for job in snapshot.status.jobs):
        return Health("busy", "Healthy, rebalancing", findings, verdict.state)
    return Health("ok", "Healthy", findings, verdict.state)


def _as_observed(snapshot: ClusterSample, status: Status) -> Status:
    """Return the status with what this process has seen itself, which is newer, and needs no metadata process."""
    if snapshot.problem:
        status = _without_metadata(snapshot, status)
    by_shard = shard_states(snapshot)
    counts = Counter((shard.keyspace, by_shard[shard.id]) for shard in snapshot.shards)
    is_up = {(process.role, process.name): process.up for process in snapshot.processes}
    return replace(
        status,
        findings=[each for each in status.findings if each.code not in SHARD_COUNTS],
        nodes=[
            node if is_up.get(("node", node.name), True) else replace(node, state="not answering")
            for node in status.nodes
        ],
        processes=[
            each if is_up.get((each.role, each.name), True) else replace(each, state="not answering")
            for each in status.processes
        ],
        keyspaces=[
            replace(
                each,
                unavailable=counts[each.name, "unavailable"],
                fully_replicated=each.shards - counts[each.name, "under_replicated"],
            )
            for each in status.keyspaces
        ],
    )


def _without_metadata(snapshot: ClusterSample, last: Status) -> Status:
    """Keep only the members and the layout of the last status, since its findings may be outdated."""
    slow = slow_nodes_of(snapshot)
    nodes = [each.name for each in snapshot.processes if each.role == "node"]
    status = Status(
        last.cluster_id,
        last.revision,
        [Node(name, "serving", "active", slow=slow.get(name, "")) for name in nodes],
        [
            Keyspace(each.name, each.partition, each.state, each.shards, replicas=each.replicas)
            for each in last.keyspaces
        ],
        jobs=[],
        processes=[replace(each, state="serving") for each in last.processes if each.role == "router"],
    )
    return with_findings(status, [metadata_down(on_host=last.by_host_up)])


def _process_findings(process: ProcessState) -> Iterator[Finding]:
    if process.metrics is None:
        return
    name, engine = process.name, process.metrics.details.get("engine", {})
    yield from pressure_findings(process.role, name, process.metrics.pressure)
    if engine.get("poisoned"):
        yield finding("disk_full", name, f"Node {name} refuses writes. A write to its disk failed; see its log.")
    if damaged := engine.get("scrub_corrupt_tables"):
        yield finding("data_damaged", name, f"Node {name} has {counted(damaged, 'damaged table')}. See its log.")
