"""Status of jobs, shards, keyspaces and nodes, as `shardkv.Admin` returns it: the topology combined with node reports.

These structs are sent as maps between metadata processes and `shardkv.Admin`, so new fields need a default and no
field is ever removed. Values from reports are hints; sizes are None while the owner of a shard does not report.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from shardkv.control.commands.cluster_replicas import one_copy_notes
from shardkv.control.planning.planner import ASSUMED_BYTES_S
from shardkv.control.shards.node_report import ChangeReport, ReplicationReport, ShardReport
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.balance_holds import pinned_nodes, pinned_shards
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.keyspaces import desired_state, starter_of
from shardkv.control.state.replica_status import (
    Behind,
    ReplicaStatus,
    describe_behind,
    describe_replicas,
    hosts_of,
    is_available,
    is_fully_replicated,
)
from shardkv.control.status.advice import advise
from shardkv.control.status.balance_advice import balance_notes
from shardkv.control.status.copy_advice import disk_problem
from shardkv.control.status.slow_nodes import slow_links, slow_nodes
from shardkv.control.status.zone_status import ZoneSurvival, describe_zones, with_zones
from shardkv.metrics import Latency
from shardkv.topology.documents import (
    SHARD_ID_COUNTER,
    ChangeKind,
    ControllerSettings,
    FollowedDocument,
    JobDocument,
    JobKind,
    JobState,
    LastBackupDocument,
    NodeWish,
    Partition,
    PlannedMove,
    ShardDocument,
    TopologyBound,
)
from shardkv.topology.remedies import Advice, Step

ProcessRole = Literal["meta", "router", "etcd"]
NodeState = Literal["serving", "not answering", "not joined", "removed"]
KeyspaceState = Literal["serving", "being made", "being dropped"]


class Job(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job that a user or the cluster itself has created, and its progress."""

    id: int
    """Its number, as `shardkv job` takes it."""
    kind: JobKind
    """What it does: add or remove a node, rebalance, or move, split or merge shards. See also `title`."""
    state: JobState
    """planned: not started yet. running: changing shards. paused: transfers are suspended. cancelling: its moves are
    being aborted. cancelled, done, failed: it has ended."""
    asked: dict[str, Any] = {}
    """The arguments with which it was created."""
    moves: list[PlannedMove] = []
    """The planned moves; empty before planning."""
    done: list[int] = []
    """Shards that have been moved, or that a split or merge created."""
    skipped: list[int] = []
    """Shards whose move became unnecessary or impossible."""
    problem: str = ""
    """Why it failed, or what it is waiting for."""
    created_ms: int = 0
    """When it was created, in milliseconds since 1970."""
    started_ms: int = 0
    """When it started to run, in milliseconds since 1970; 0 before that."""
    ended_ms: int = 0
    """When it ended, in milliseconds since 1970; 0 before that."""
    rate_bytes_s: int = 0
    """Maximum rate of each of its moves, in bytes per second; 0: the setting `rate_bytes_s` applies."""
    changes: list[ChangeReport] = []
    """Changes in progress, as reported by their nodes."""
    bytes_done: int = 0
    """Bytes moved so far."""
    bytes_total: int = 0
    """Bytes to move in total."""
    bytes_s: float = 0.0
    """Total transfer rate of the changes in progress, in bytes per second."""
    eta_s: float | None = None
    """Estimated seconds until it is done; None: unknown."""
    shards_total: int = 0
    """Number of shards to move, or whose replicas change."""
    steps: list[Step] = []
    """The steps that `problem` advises."""
    reason: str = ""
    """Why the cluster has created it automatically; empty if a user has created it."""

    @property
    def title(self) -> str:
        """Its kind, or for these two forms of a rebalance, "replicas" or "repair"."""
        return next((name for name in ("replicas", "repair") if name in self.asked), self.kind)

    @property
    def ended(self) -> bool:
        """Whether the job is done, failed or cancelled."""
        return self.state in ENDED


class ChangeStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The move, split or merge of a shard that is in progress."""

    id: str
    """The id of the change."""
    kind: ChangeKind
    """What happens to the shard."""
    job: int
    """The id of the job that it belongs to."""
    target: str = ""
    """For a move: the name of the node that receives the shard."""
    phase: str = ""
    """ship: copying its data. tail: catching up with later writes. fence: pausing its requests. commit: switching over.
    Empty until a node reports it."""
    paused: bool = False
    """Whether its transfer is suspended, because its job is paused."""


class Shard(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of a keyspace: a range of keys, or in a hash keyspace a range of their hashes."""

    id: int
    """Its number, as `shardkv shard` takes it."""
    keyspace: str
    """The name of its keyspace."""
    partition: Partition
    """hash: keys are spread over the shards by their hash. range: adjacent keys are in the same shard."""
    start: TopologyBound
    """Where it starts: a key in a range keyspace, and a 64-bit hash in a hash keyspace."""
    stop: TopologyBound | None
    """The key or hash before which it ends; None: the end of the keyspace."""
    node: str
    """The name of the node that serves it, its primary."""
    epoch: int
    """A number that rises when its owner changes, so that nodes can reject requests with outdated routes."""
    bytes: int | None = None
    """Size of its keys and values in one copy, before compression; None if its primary does not report."""
    ops_s: float | None = None
    """Keys read or written per second, recently; None if its primary does not report."""
    change: ChangeStatus | None = None
    """Its move, split or merge in progress, if any."""
    problem: str = ""
    """Why its last change was aborted; empty if it was not."""
    replicas: list[ReplicaStatus] = []
    """All copies. The first is the primary, on `node`."""
    min_isr: int = 1
    """Number of in-sync copies that it needs to be served."""


class Keyspace(msgspec.Struct, frozen=True, omit_defaults=True):
    """A keyspace and its size."""

    name: str
    """Its name."""
    partition: Partition
    """hash: keys are spread over the shards by their hash. range: adjacent keys are in the same shard."""
    state: KeyspaceState
    """serving: it is in use. being made: it is being created or restored. being dropped: its data is being deleted."""
    shards: int
    """Current number of shards."""
    bytes: int | None = None
    """Size of its keys and values in one copy, before compression; None if the size of any shard is unknown."""
    replicas: int = 1
    """Number of copies that each shard should have."""
    fully_replicated: int | None = None
    """Number of shards that are served, with all copies in sync on nodes that answer; None: unknown."""
    behind: list[Behind] = []
    """The nodes whose replicas of it are not in sync, or that do not answer."""
    sharing_hosts: int = 0
    """Number of shards with several copies on one host."""
    unavailable: int | None = None
    """Number of shards that can be neither read nor written; None: unknown."""


class Node(msgspec.Struct, frozen=True, omit_defaults=True):
    """A storage node that is registered or has been added."""

    name: str
    """Its name."""
    state: NodeState
    """serving: it reports to the metadata process. not answering: it has stopped reporting. not joined: it was added,
    but has never started. removed: it was removed, and has stopped."""
    wish: NodeWish
    """Desired state. active: it may own shards; draining: its shards are moved away; removed: it should stop."""
    host: str = ""
    """The name of its machine; empty if it is not known yet."""
    address: str = ""
    """Where it listens: HOST:PORT or unix:PATH; empty before it has joined."""
    started_by: Literal["launcher", "operator"] = "launcher"
    """launcher: `shardkv cluster up` starts and stops it. operator: you do, or a supervisor such as systemd. Unless
    `add_node` has recorded this, it is inferred from the address."""
    incarnation: int = 0
    """The number of its latest start, which rises with each one; 0 before it has joined."""
    shards: int = 0
    """Number of shards it owns, as their primary."""
    bytes: int | None = None
    """Size of the keys and values in all its copies, before compression; None if it does not report."""
    ops_s: float | None = None
    """Keys read or written per second in the shards that it owns, recently; None if it does not report."""
    free_bytes: int | None = None
    """Free space on its file system; None if it does not report."""
    fenced: list[int] = []
    """Shards it does not serve at their current epoch: a change of them is about to finish, or was interrupted."""
    missing: list[int] = []
    """Shards it owns but has no data for, because it runs on a different data directory."""
    kept: list[int] = []
    """Shards it has data for but does not own."""
    latency: Latency | None = None
    """The latency of its reads and writes in about the last 15 seconds; None if it does not report."""
    slow: str = ""
    """Why it counts as slow; empty if it does not."""
    outdated: str = ""
    """What the metadata store lacks, if the node ignores it as outdated."""
    version: str = ""
    """Its version of shardkv; empty if it does not report."""
    replicas: int = 0
    """Number of shards that it has a copy of, as primary or follower."""
    sole_copies: int = 0
    """Number of shards without an in-sync copy on another node."""
    takeovers: int = 0
    """Number of shards that it has taken over from a failed primary since it started."""
    isr_changes: int = 0
    """How often it has marked a follower as behind or in sync since it started."""
    disk_problem: str = ""
    """How its disk is full or slow; empty if it is neither."""
    watches: int = 0
    """Number of watches that wait for changes in its shards."""
    history_bytes: int = 0
    """Size of the changes that it keeps for watches, in all of its replicas."""
    locks_in_doubt: int = 0
    """Number of locks of transactions that it has held for over a second. Their keys wait for the outcome of the
    commit."""
    in_doubt_s: float = 0.0
    """Age of the oldest lock in doubt, in seconds."""
    zone: str = ""
    """Its zone; empty if it was started without one."""


class Compaction(msgspec.Struct, frozen=True, omit_defaults=True):
    """The compaction of one node, which frees disk space, and its progress."""

    node: str
    """The name of the node."""
    state: Literal["running", "done", "not answering"]
    """Whether the node is still compacting, has finished, or cannot be reached."""
    bytes_before: int = 0
    """Size of the node's files when the compaction started."""
    bytes_after: int = 0
    """Size of the node's files now."""
    merged: int = 0
    """Bytes merged so far."""
    total: int = 0
    """Bytes to merge in total."""
    problem: str = ""
    """Why the node does not answer, or why its compaction fails at the moment."""


class Process(msgspec.Struct, frozen=True, omit_defaults=True):
    """A metadata process, a router or a member of etcd."""

    name: str
    """Its name."""
    role: ProcessRole
    """meta: a metadata process. router: a router. etcd: a member of etcd."""
    address: str
    """Where it listens."""
    state: Literal["serving", "no majority", "not answering"]
    """Whether it answers. no majority: a member of etcd that runs, but cannot work without the others."""
    problem: str = ""
    """Why it does not answer; empty if it does."""
    version: str = ""
    """Its version of shardkv, or of etcd; empty if it does not answer."""
    alarm: str = ""
    """Why a member of etcd refuses writes, and what to do."""
    zone: str = ""
    """Its zone; empty if that is not known."""
    host: str = ""
    """For a member of etcd: the host at which the other members reach it."""
    is_learner: bool = False
    """Whether it is a member of etcd without a vote."""


class Status(msgspec.Struct, frozen=True, omit_defaults=True):
    """The status of the whole cluster."""

    cluster_id: str
    """The random id that the cluster got when it was created."""
    revision: int
    """The revision of the metadata that this status shows. It rises with each change."""
    nodes: list[Node]
    """All nodes, including those that have not joined yet."""
    keyspaces: list[Keyspace]
    """All keyspaces, sorted by name."""
    jobs: list[Job]
    """Jobs that have not finished."""
    meta: list[str] = []
    """Addresses of the metadata processes."""
    advice: list[str] = []
    """Problems, each with what to do about it."""
    processes: list[Process] = []
    """Metadata processes, routers and members of etcd."""
    seen_by: str = ""
    """The metadata process that checked the others. Results may differ from another machine."""
    store_problem: str = ""
    """Why the metadata store is unreachable; the rest of the status is then from before that."""
    last_backup: LastBackupDocument | None = None
    """The newest complete backup of all keyspaces; None if there has been none."""
    placing: bool = False
    """Whether the cluster is new, and still waits for the nodes of its first keyspace."""
    certificates: dict[str, int] = {}
    """For each process with TLS: the Unix time at which its certificate or its CA expires."""
    remedies: list[Advice] = []
    """The entries of `advice`, each with its steps as data."""
    certificate_problems: dict[str, str] = {}
    """For each process that has not loaded its changed TLS files: the reason."""
    refused_scripts: dict[str, int] = {}
    """For each router that has refused Lua scripts since its start: the number of refusals."""
    followed: FollowedDocument | None = None
    """The progress of `backup follow`; None if it has never run, or after `backup unfollow`."""
    default_replicas: int | None = None
    """The number of replicas of new keyspaces. None if the cluster runs 0.3.0 or earlier."""
    notes: list[str] = []
    """Facts that may be intended, and so are not problems, such as a keyspace with one copy beside replicated ones."""
    zone_survival: ZoneSurvival | None = None
    """The zones, and whether the loss of any one is survived. None if no process has a zone."""
    pinned_shards: list[int] = []
    """Shards that were moved by hand. Automatic balance skips them until the next rebalance."""
    pinned_nodes: list[str] = []
    """Nodes that were added with `rebalance=False`. Automatic balance skips them until the next rebalance."""


Settings = ControllerSettings


# Jobs


def describe_job(cluster: ClusterState, job: JobDocument) -> Job:
    """Return the status of a job, including the reported progress of its changes."""
    changing = () if job.state in ENDED else cluster.topology.shards.changing.values()
    ids = {shard.change.id for shard in changing if shard.change and shard.change.job == job.id}
    changes = [change for change in _reported_changes(cluster) if change.id in ids]
    bytes_done, bytes_total = _bytes_of(cluster, job, changes)
    bytes_s = sum(change.bytes_s for change in changes)
    document = msgspec.structs.asdict(job)
    del document["attempts"]
    if job.kind == "add" and job.state == "planned" and cluster.is_up(job.args["node"]):
        document["problem"] = ""  # the node has joined since the controller last looked
    return Job(
        asked=document.pop("args"),
        **document,
        reason=job.args.get("reason", ""),
        changes=changes,
        bytes_done=bytes_done,
        bytes_total=bytes_total,
        bytes_s=bytes_s,
        shards_total=len(_resized(cluster, job) or {move.shard for move in job.moves}),
        eta_s=_eta_s(cluster, job, bytes_total - bytes_done, bytes_s),
    )


def _resized(cluster: ClusterState, job: JobDocument) -> list[ShardDocument]:
    """The shards whose number of replicas a job sets."""
    view = cluster.topology.keyspaces.get(job.args.get("keyspace", ""))
    return view.shards if view is not None and job.state not in ENDED else []


def _bytes_of(cluster: ClusterState, job: JobDocument, changes: list[ChangeReport]) -> tuple[int, int]:
    """(bytes moved, bytes to move) of the whole job, including the progress of current changes."""
    finished = {*job.done, *job.skipped}
    in_progress = {change.shard: change for change in changes}
    sizes: dict[int, list[int]] = {}  # by shard: the copies that are still to come, in order
    done = 0
    for move in job.moves:
        shard = cluster.topology.shards.get(move.shard)
        if move.shard in finished or (shard and move.target in shard.isr and move.source not in shard.holders):
            done += move.bytes
        else:
            sizes.setdefault(move.shard, []).append(move.bytes)
    sizes |= {shard.id: [cluster.bytes_of(shard.id)] for shard in _resized(cluster, job)}
    total = done
    for number in sizes.keys() | in_progress.keys():
        size, *later = sizes.get(number, [0])
        if number in finished:
            done += size
        elif change := in_progress.get(number):
            size = max(size, change.bytes_total, cluster.bytes_of(number))
            fraction = change.bytes_done / change.bytes_total if change.bytes_total else 0.0
            done += min(size, int(size * fraction) or change.bytes_done)
        total += size + sum(later)
    return done, total


def _eta_s(cluster: ClusterState, job: JobDocument, left: int, bytes_s: float) -> float | None:
    if job.state in ENDED:
        return 0.0
    if job.state != "running" or not left:
        return None
    limit = cluster.settings.refill_bytes_s if "replicas" in job.args else cluster.rate_of(job)
    rate = bytes_s or limit or ASSUMED_BYTES_S
    return left / rate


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
    slow = slow_nodes({node.name: node.latency for node in nodes if node.latency is not None})
    waiting = {report.name for report in reports if report.replication.slow_links}  # for a slow follower
    slow = {name: reason for name, reason in slow.items() if name not in waiting} | slow_links(reports)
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
        takeovers=counters.takeovers,
        isr_changes=counters.isr_shrinks + counters.isr_expands,
        bytes=sum(cluster.bytes_of(shard.id) for shard in held) if report else None,
        ops_s=sum(each.ops_s for each in reports) if report else None,
        free_bytes=report.free_bytes if report else None,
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
    )


def _node_state(*, up: bool, joined: bool, wish: str) -> NodeState:
    if up:
        return "serving"
    if wish == "removed":
        return "removed"
    return "not answering" if joined else "not joined"


# The whole cluster


def describe_status(
    cluster: ClusterState, processes: Sequence[Process] = (), *, seen_by: str = "", store_problem: str = ""
) -> Status:
    """Return the status of the cluster. See `Status` for the arguments."""
    topology = cluster.topology
    nodes = describe_nodes(cluster)
    processes = with_zones(topology, processes)
    jobs = [describe_job(cluster, job) for _, job in sorted(topology.jobs.items()) if job.state not in ENDED]
    cluster_id = topology.cluster.cluster_id if topology.cluster else ""
    status = Status(
        cluster_id,
        topology.revision,
        nodes,
        describe_keyspaces(cluster),
        jobs,
        processes=[*processes],
        seen_by=seen_by,
        placing=not topology.shards and SHARD_ID_COUNTER not in topology.counters,
        store_problem=store_problem,
        default_replicas=topology.cluster.replicas if topology.cluster else None,
        notes=[*one_copy_notes(topology), *balance_notes(cluster)],
        pinned_shards=sorted(pinned_shards(topology)),
        pinned_nodes=sorted(pinned_nodes(topology)),
        zone_survival=describe_zones(cluster, processes, store_problem),
    )
    return with_advice(status, advise(cluster, nodes, jobs, processes, store_problem))


def with_advice(status: Status, more: Sequence[Advice]) -> Status:
    """Add advice to a status, as text and as data."""
    texts = [*status.advice, *(each.text for each in more)]
    return msgspec.structs.replace(status, advice=texts, remedies=[*status.remedies, *more])
