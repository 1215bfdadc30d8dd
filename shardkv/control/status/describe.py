"""Builds the results of status.py from the topology and the reports of the nodes. Pure."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

import msgspec

from shardkv.base.units import size_text
from shardkv.control.commands.cluster_replicas import one_copy_notes
from shardkv.control.shards.node_report import ChangeReport, ReplicationReport, ShardReport
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.balance_holds import pinned_nodes, pinned_shards
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.drops import affected_shards
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import desired_state, starter_of
from shardkv.control.state.replica_status import (
    describe_behind,
    describe_replicas,
    hosts_of,
    is_available,
    is_fully_replicated,
    listed,
)
from shardkv.control.status.advice import advise
from shardkv.control.status.balance_advice import balance_notes, gathering_notes
from shardkv.control.status.copy_advice import disk_problem
from shardkv.control.status.damage_advice import damaged_shards
from shardkv.control.status.diagnosis import with_findings
from shardkv.control.status.findings import coded
from shardkv.control.status.job_progress import job_progress, resized_shards
from shardkv.control.status.keyspace_sizes import size_fields
from shardkv.control.status.kind_notes import kind_notes
from shardkv.control.status.launcher_status import LauncherReport
from shardkv.control.status.link_advice import link_problems
from shardkv.control.status.machine_advice import old_access_notes
from shardkv.control.status.machine_names import name_notes
from shardkv.control.status.machine_status import copies_in_state, with_machines
from shardkv.control.status.open_snapshots import describe_snapshots
from shardkv.control.status.read_leases import depends_on_clocks, lease_notes
from shardkv.control.status.repair_advice import repair_notes
from shardkv.control.status.repairs import describe_repairs
from shardkv.control.status.slow_nodes import slow_links, slow_nodes
from shardkv.control.status.status import (
    ChangeStatus,
    Job,
    Keyspace,
    KeyspaceState,
    Node,
    NodeState,
    Process,
    Shard,
    Status,
)
from shardkv.control.status.zone_status import describe_zones, with_zones
from shardkv.limits import MIB
from shardkv.topology.documents import (
    SHARD_ID_COUNTER,
    JobDocument,
    Partition,
    ShardDocument,
)

# Jobs
NOTED_BYTES_MIN = 48 * MIB
"""More than the two segments that a node keeps while all replicas are in sync."""


def describe_job(cluster: ClusterState, job: JobDocument) -> Job:
    """Return the status of a job, including the reported progress of its changes."""
    changing = () if job.state in ENDED else cluster.topology.shards.changing.values()
    ids = {shard.change.id for shard in changing if shard.change and shard.change.job == job.id}
    ids |= {attempt.id for attempt in cluster.topology.repartitions.values() if attempt.job == job.id}
    changes = [change for change in _reported_changes(cluster) if change.id in ids]
    progress = job_progress(cluster, job, [] if "drop" in job.args else changes)  # a drop moves no bytes
    document = msgspec.structs.asdict(job)
    del document["attempts"]
    if job.kind == "add" and job.state == "planned" and cluster.is_up(job.args["node"]):
        document["problem"] = ""  # the node has joined since the controller last looked
    shards_total = len(resized_shards(cluster, job) or {move.shard for move in job.moves})
    if "drop" in job.args and job.state not in ENDED:
        shards = affected_shards(cluster.topology, job)
        shards_total = len(shards)
        document["done"] = [shard.id for shard in shards if shard.last_drop == job.id]
    return Job(
        asked=document.pop("args"),
        **document,
        reason=job.args.get("reason", ""),
        changes=changes,
        bytes_done=progress.bytes_done,
        bytes_total=progress.bytes_total,
        bytes_s=progress.bytes_s,
        shards_total=shards_total,
        eta_s=progress.eta_s,
    )


# Shards, keyspaces, nodes


def describe_shards(cluster: ClusterState, keyspace: str | None = None) -> list[Shard]:
    """Return the shards in order of keyspace and token, without keyspaces that are being dropped."""
    phases = {change.id: change.phase for change in _reported_changes(cluster)}
    return [
        _describe_shard(cluster, shard, view.partition, phases)
        for name, view in sorted(cluster.topology.keyspaces.items())
        if keyspace in (None, name)
        for shard in view.shards
    ]


def _reported_changes(cluster: ClusterState) -> list[ChangeReport]:
    return [change for last in cluster.last_reports.values() if last.report for change in last.report.changes]


def _describe_shard(cluster: ClusterState, shard: ShardDocument, partition: Partition, phases: dict[str, str]) -> Shard:
    report, change = cluster.report_of(shard), shard.change
    status = None
    if change is not None:
        phase = phases.get(change.id, "")
        status = ChangeStatus(change.id, change.kind, change.job, change.target, phase, change.paused)
    return Shard(
        id=shard.id,
        keyspace=shard.keyspace,
        partition=partition,
        start=shard.start,
        stop=shard.stop,
        node=shard.node,
        epoch=shard.epoch,
        bytes=report.bytes if report else None,
        ops_s=report.ops_s if report else None,
        change=status,
        problem=shard.problem,
        min_isr=shard.min_isr,
        replicas=describe_replicas(cluster, shard),
    )


def describe_keyspaces(cluster: ClusterState, only: str | None = None) -> list[Keyspace]:
    """Return the keyspaces, sorted by name. `only`: just this one, if it exists."""
    documents, keyspaces = cluster.topology.keyspace_documents, []
    names = sorted(documents) if only is None else [only] if only in documents else []
    for name in names:
        document, shards = documents[name], cluster.topology.shards.by_keyspace.get(name, {})
        state: KeyspaceState = "being made" if document.placing or document.restoring else "serving"
        reports = [cluster.report_of(shard) for shard in shards.values()]
        size = None if None in reports else sum(report.bytes for report in reports if report)
        complete = sum(is_fully_replicated(cluster, shard, document.replicas) for shard in shards.values())
        keyspaces.append(
            Keyspace(
                name,
                document.partition,
                "being dropped" if document.dropped else state,
                len(shards),
                size,
                replicas=document.replicas,
                fully_replicated=complete if only is None else None,
                behind=describe_behind(cluster, [*shards.values()]) if only is None else [],
                unavailable=sum(not is_available(cluster, each) for each in shards.values()) if only is None else None,
                sharing_hosts=sum(hosts_of(cluster, shard) < copies_of(shard) for shard in shards.values()),
                **size_fields(cluster, document),
            )
        )
    return keyspaces


def describe_nodes(cluster: ClusterState) -> list[Node]:
    """Return all nodes that are registered, added, or own shards, sorted by name."""
    topology = cluster.topology
    owned: dict[str, list[ShardDocument]] = {}
    for shard in topology.shards.values():
        for name in shard.holders:
            owned.setdefault(name, []).append(shard)
    names = {*topology.nodes, *topology.wanted, *owned}
    nodes = [_describe_node(cluster, name, owned.get(name, [])) for name in sorted(names, key=lambda n: (len(n), n))]
    reports = [last.report for name, last in cluster.last_reports.items() if last.report and cluster.is_up(name)]
    latencies = {node.name: node.latency for node in nodes if node.latency is not None}
    slow = slow_nodes(latencies, is_gathered=cluster.is_gathered)
    waiting = {report.name for report in reports if report.replication.slow_links}  # for a slow follower
    slow = {name: reason for name, reason in slow.items() if name not in waiting} | slow_links(reports)
    slow |= link_problems(cluster)
    return [msgspec.structs.replace(node, slow=slow.get(node.name, "")) for node in nodes]


def _describe_node(cluster: ClusterState, name: str, held: list[ShardDocument]) -> Node:
    owned = [shard for shard in held if shard.node == name]
    registered, wanted = cluster.topology.nodes.get(name), cluster.topology.wanted.get(name)
    last = cluster.last_reports.get(name)
    report = last.report if last is not None and cluster.is_up(name) else None
    reports: list[ShardReport] = (
        [shard_report for shard in owned if (shard_report := cluster.report_of(shard))] if report else []
    )
    counters = report.replication if report else ReplicationReport()
    desired = desired_state(cluster.topology, name)
    return Node(
        name=name,
        state=_node_state(up=report is not None, joined=registered is not None, wish=desired),
        wish=desired,  # type: ignore[arg-type]
        host=(registered.host if registered else "") or (wanted.host if wanted else ""),
        zone=registered.zone if registered else "",
        address=registered.address if registered else "",
        started_by=starter_of(cluster.topology, name),
        incarnation=registered.incarnation if registered else 0,
        shards=len(owned),
        replicas=len(held),
        sole_copies=sum(shard.isr == [name] for shard in owned),
        read_lease_ms=counters.read_lease_ms,
        has_own_lease=counters.has_own_lease,
        takeovers=counters.takeovers,
        isr_changes=counters.isr_shrinks + counters.isr_expands,
        bytes=sum(cluster.bytes_of(shard.id) for shard in held) if report else None,
        ops_s=sum(each.ops_s for each in reports) if report else None,
        free_bytes=report.free_bytes if report else None,
        disk_size_bytes=report.disk_bytes if report else None,
        disk_data_bytes=report.disk_data_bytes if report else None,
        disk_log_bytes=report.disk_log_bytes if report else None,
        disk_snapshot_bytes=report.disk_snapshot_bytes if report else None,
        disk_history_bytes=report.disk_history_bytes if report else None,
        fenced=report.fenced if report else [],
        missing=report.missing if report else [],
        kept=report.kept if report else [],
        latency=report.latency if report else None,
        outdated=report.outdated if report else "",
        version=report.version if report else "",
        disk_problem=disk_problem(report) if report else "",
        watches=report.watches if report else 0,
        history_bytes=report.history_bytes if report else 0,
        locks_in_doubt=report.locks_in_doubt if report else 0,
        in_doubt_s=report.in_doubt_s if report else 0.0,
        damaged=[shard.id for shard in damaged_shards(cluster, name)],
    )


def _node_state(*, up: bool, joined: bool, wish: str) -> NodeState:
    if up:
        return "serving"
    if wish == "removed":
        return "removed"
    return "not answering" if joined else "not joined"


# The whole cluster


def describe_status(
    cluster: ClusterState,
    processes: Sequence[Process] = (),
    *,
    seen_by: str = "",
    store_problem: str = "",
    launcher: LauncherReport | None = None,
) -> Status:
    """Return the status of the cluster. `launcher`: None unless `cluster up` runs it. See `Status` for the others."""
    topology = cluster.topology
    nodes = describe_nodes(cluster)
    processes = with_zones(topology, processes)
    jobs = [describe_job(cluster, job) for _, job in sorted(topology.jobs.items()) if job.state not in ENDED]
    starting = [node.name for node in nodes if launcher is not None and launcher.starts(node)]
    jobs = [  # it is normal that a job waits for the node that it adds
        msgspec.structs.replace(job, problem="", steps=[])
        if job.kind == "add" and job.asked["node"] in starting
        else job
        for job in jobs
    ]
    resized = {shard.id for job in topology.jobs.values() for shard in resized_shards(cluster, job)}
    ended = [job for job in topology.jobs.values() if job.state in ENDED]
    notable = [job for job in ended if job.state != "done" or "reason" not in job.args]
    cluster_id = topology.cluster.cluster_id if topology.cluster else ""
    status = Status(
        cluster_id,
        topology.revision,
        nodes,
        describe_keyspaces(cluster),
        jobs,
        processes=[*processes],
        seen_by=seen_by,
        by_host_up=topology.by_host_up,
        placing=not topology.shards and SHARD_ID_COUNTER not in topology.counters,
        store_problem=store_problem,
        default_replicas=topology.cluster.replicas if topology.cluster else None,
        lacks_launcher=launcher is not None and not launcher.is_running,
        reads_depend_on_clocks=depends_on_clocks(nodes, is_on=cluster.settings.read_leases),
        primaries_gathered=cluster.is_gathered if cluster.settings.gather_primaries else None,
        pinned_shards=sorted(pinned_shards(topology)),
        pinned_nodes=sorted(pinned_nodes(topology)),
        zone_survival=describe_zones(cluster, processes, store_problem),
        snapshots=describe_snapshots(cluster),
        repairs=describe_repairs(cluster, resized),
        last_job=describe_job(cluster, max(notable, key=lambda job: job.ended_ms)) if notable else None,
    )
    notes = [
        *repair_notes(cluster),
        *log_notes(cluster),
        *balance_notes(cluster),
        *gathering_notes(topology),
        *name_notes(nodes),
        *slowdown_notes(cluster),
        *kind_notes(cluster),
        *lease_notes(nodes, is_on=cluster.settings.read_leases),
    ]
    findings = [
        *advise(cluster, status, launcher),
        *coded("note", old_access_notes(topology)),
        *coded("one_copy", one_copy_notes(topology)),
        *coded("note", notes),
    ]
    status = with_findings(status, findings)
    return with_machines(status, copies_in_state(cluster), auto_balance=cluster.settings.auto_balance)


def log_notes(cluster: ClusterState) -> Iterator[str]:
    """Yield a sentence for each node that keeps a long log for replicas that are behind."""
    for name in sorted(filter(cluster.is_up, cluster.topology.nodes)):
        log_bytes = cluster.replication_of(name).log_bytes
        if log_bytes < NOTED_BYTES_MIN:
            continue
        shards_by_holder: dict[str, list[int]] = defaultdict(list)
        for shard in cluster.topology.shards.held_by(name):
            for replica in shard.replicas:
                if not replica.in_sync:
                    shards_by_holder[_holder(cluster, shard, replica.node)].append(shard.id)
        holders = [f"{holder} ({listed(sorted(shards))})" for holder, shards in sorted(shards_by_holder.items())]
        if holders:
            yield f"Node {name} keeps {size_text(log_bytes)} of replication log for {', and for '.join(holders)}."


def _holder(cluster: ClusterState, shard: ShardDocument, learner: str) -> str:
    change = shard.change
    if change is not None and change.target == learner:
        return f"the {'paused ' if change.paused else ''}move to {learner} in job {change.job}"
    return f"the catch-up of {learner}" if cluster.is_up(learner) else f"the return of {learner}"


def slowdown_notes(cluster: ClusterState) -> Iterator[str]:
    """Name the nodes that run without their compiled modules, or must block on their file system.

    Each slowdown gets one note, since nodes are usually installed alike.
    """
    nodes_by_text: dict[str, list[str]] = defaultdict(list)
    for name, last in sorted(cluster.last_reports.items()):
        if last.report is not None and cluster.is_up(name):
            for text in last.report.slowdowns:
                nodes_by_text[text].append(name)
    for text, nodes in nodes_by_text.items():
        yield f"On {', '.join(nodes)}: {text}"
