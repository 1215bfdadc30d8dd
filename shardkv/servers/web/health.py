"""Judges a snapshot: the state of each shard, and the verdict at the top of the page."""

from collections import Counter
from collections.abc import Iterator
from typing import Literal

import msgspec
from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.control.status.certificate_expiry import expiry_warnings, reload_warnings
from shardkv.control.status.pressure_advice import pressure_findings
from shardkv.control.status.slow_nodes import slow_nodes
from shardkv.control.status.stalled_follow import STALL_ADVICE, describe_stall, describe_unprotected
from shardkv.control.status.status import Status
from shardkv.control.status.verdict import NO_LAUNCHER, VerdictState, verdict_of
from shardkv.servers.web.collector import ClusterSample, ProcessState

DISK_FREE_SHARE_MIN = 0.05
IF_OFFLINE = "Run `shardkv cluster status` on its machine. If it is stopped, start it there."


class Finding(msgspec.Struct, frozen=True):
    """Something that needs attention."""

    level: Literal["bad", "warn"]
    title: str
    detail: str = ""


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
    """Return the slow nodes with the reasons. Only slow links need the metadata process."""
    nodes = [process for process in snapshot.processes if process.role == "node"]
    slow = slow_nodes({node.name: node.metrics.latency for node in nodes if node.metrics is not None})
    return slow | {node.name: node.slow for node in (snapshot.status.nodes if snapshot.status else ()) if node.slow}


def health_of(snapshot: ClusterSample) -> Health:
    if snapshot.status is None or (snapshot.problem and not any(process.up for process in snapshot.processes)):
        finding = Finding("bad", "The cluster does not answer.", f"{snapshot.problem} {IF_OFFLINE}")
        return Health("bad", "Unreachable", [finding], "unreachable")
    by_shard = shard_states(snapshot)
    states = Counter(by_shard.values())
    findings = [
        Finding("bad" if states["unavailable"] else "warn", f"{process.name} does not answer.", process.problem)
        for process in snapshot.processes
        if not process.up
    ]
    own = [finding for process in snapshot.processes for finding in _process_findings(process)]
    findings += own
    findings += [Finding("warn", f"{name} is slow.", reason) for name, reason in slow_nodes_of(snapshot).items()]
    sick = [node for node in snapshot.status.nodes if node.disk_problem]
    findings += [Finding("bad", f"The disk of {node.name} is full or slow.", node.disk_problem) for node in sick]
    findings += _cluster_findings(snapshot, states, snapshot.problem or snapshot.status.store_problem)
    expiring = expiry_warnings(snapshot.status.certificates, snapshot.at_ms / 1000)
    findings += [Finding("warn", "A certificate must be renewed.", text) for text in expiring]
    refused = reload_warnings(snapshot.status.certificate_problems)
    findings += [Finding("warn", "A new certificate was not loaded.", text) for text in refused]
    findings += _follow_findings(snapshot)
    findings.sort(key=lambda finding: finding.level != "bad")
    faults = [finding.title for finding in own if finding.level == "bad"]
    verdict = verdict_of(_as_observed(snapshot, snapshot.status, by_shard), faults)
    level = findings[0].level if findings else "warn"
    match verdict.state:
        case "outage":
            return Health("bad", f"Outage: {verdict.reason}", findings, verdict.state)
        case "refusing writes":
            return Health("bad", f"Writes are refused: {verdict.reason}", findings, verdict.state)
        case "degraded":
            title = "Degraded: a spare copy is missing" if states["under_replicated"] else "Degraded"
            return Health(level, title, findings, verdict.state)
    if findings:
        return Health(level, "Serving, with warnings", findings, verdict.state)
    if any(job.state == "running" for job in snapshot.status.jobs):
        return Health("busy", "Healthy, rebalancing", [], verdict.state)
    return Health("ok", "Healthy", [], verdict.state)


def _as_observed(snapshot: ClusterSample, status: Status, by_shard: dict[int, str]) -> Status:
    """Return the status with what this process has seen itself, which is newer, and needs no metadata process."""
    counts = Counter((shard.keyspace, by_shard[shard.id]) for shard in snapshot.shards)
    is_up = {(process.role, process.name): process.up for process in snapshot.processes}
    return replace(
        status,
        store_problem=snapshot.problem or status.store_problem,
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


def _process_findings(process: ProcessState) -> Iterator[Finding]:
    details = process.metrics.details if process.metrics is not None else {}
    engine, disk = details.get("engine", {}), details.get("disk")
    for title, text in pressure_findings(
        process.role, process.name, process.metrics.pressure if process.metrics else None
    ):
        yield Finding("warn", title, text)
    if engine.get("poisoned"):
        yield Finding("bad", f"{process.name} refuses writes.", "A write to its disk failed; see its log.")
    if damaged := engine.get("scrub_corrupt_tables"):
        yield Finding("bad", f"{process.name} has {counted(damaged, 'damaged table')}.", "See its log.")
    if disk and disk["free"] < DISK_FREE_SHARE_MIN * disk["total"]:
        yield Finding("warn", f"The disk of {process.name} is nearly full.", f"{disk['free'] / 1e9:.1f} GB are free.")


def _follow_findings(snapshot: ClusterSample) -> Iterator[Finding]:
    followed = snapshot.status.followed if snapshot.status is not None else None
    if followed is None or snapshot.problem:  # an old status lacks the later reports
        return
    age_s = (snapshot.at_ms - (followed.others_ms or followed.taken_ms)) / 1000
    if stall := describe_stall(age_s, followed.every_ms / 1000, followed.behind):
        yield Finding("warn", "Backup follow is stalled or stopped.", f"{stall} {STALL_ADVICE}")
    if followed.unprotected:
        yield Finding("warn", "Some writes cannot be restored yet.", describe_unprotected(followed.unprotected))


def _cluster_findings(snapshot: ClusterSample, states: Counter[str], metadata_problem: str) -> Iterator[Finding]:
    total = counted(len(snapshot.shards), "shard")
    if states["unavailable"]:
        yield Finding("bad", f"{states['unavailable']:,} of {total} cannot be read or written.")
    if states["under_replicated"]:
        title = f"A replica is missing or out of sync in {states['under_replicated']:,} of {total}."
        yield Finding("warn", title, "" if states["unavailable"] else "All shards are available.")
    if snapshot.status is not None and snapshot.status.lacks_launcher and not snapshot.problem:
        yield Finding("warn", NO_LAUNCHER)
    if not any(process.role == "router" and process.up for process in snapshot.processes):
        yield Finding("bad", "No router is running.", "New clients cannot connect.")
    if metadata_problem:
        detail = f"Shards and jobs are shown as last seen. {metadata_problem}"
        yield Finding("warn", "The metadata cannot be reached.", detail)
