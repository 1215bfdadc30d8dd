"""The status of jobs, shards, keyspaces and nodes, as `shardkv.Admin` returns it. describe.py builds it.

These structs are sent as maps between metadata processes and `shardkv.Admin`, so new fields need a default and no
field is ever removed. Values from reports are hints; sizes are None while the owner of a shard does not report.
"""

from typing import Any, Literal

import msgspec

from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.replica_status import (
    Behind,
    ReplicaStatus,
)
from shardkv.control.status.findings import Finding
from shardkv.control.status.machine_status import MachineSurvival
from shardkv.control.status.old_access_uses import OldAccessUse
from shardkv.control.status.open_snapshots import SnapshotStatus
from shardkv.control.status.repairs import Repair
from shardkv.control.status.zone_status import ZoneSurvival
from shardkv.metrics import Latency, Pressure
from shardkv.public import public
from shardkv.topology.documents import (
    ChangeKind,
    ControllerSettings,
    FollowedDocument,
    JobKind,
    JobState,
    LastBackupDocument,
    NodeWish,
    Partition,
    PlannedMove,
    TopologyBound,
    WhenFull,
)
from shardkv.topology.remedies import Advice, Step
from shardkv.topology.role import RoleState

ProcessRole = Literal["meta", "router", "etcd"]
NodeState = Literal["serving", "not answering", "not joined", "removed"]
KeyspaceState = Literal["serving", "being made", "being dropped"]


@public("shardkv.admin")
class Job(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job that a user or the cluster itself has created, and its progress."""

    id: int
    """The job's number, as `shardkv job` takes it."""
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
    """Shards that have been moved, or that a split, merge or drop created."""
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
    """Bytes to move in total, before compression."""
    bytes_s: float = 0.0
    """Total transfer rate of the changes in progress, in bytes per second, after compression."""
    eta_s: float | None = None
    """Estimated seconds until it is done; None: unknown, as while it does not advance."""
    shards_total: int = 0
    """Number of shards to move, to drop a range from, or whose replicas change."""
    steps: list[Step] = []
    """The steps that `problem` advises."""
    reason: str = ""
    """Why the cluster has created it automatically; empty if a user has created it."""

    @property
    def title(self) -> str:
        """The kind; or "replicas" or "repair", forms of a rebalance; or "drop" or "partition", forms of a split."""
        return next((name for name in ("replicas", "repair", "drop", "partition") if name in self.asked), self.kind)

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


@public("shardkv.admin")
class Shard(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of a keyspace: a range of keys, or in a hash keyspace a range of their hashes."""

    id: int
    """The shard's number, as `shardkv shard` takes it."""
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
    """The shard's move, split or merge in progress, if any."""
    problem: str = ""
    """Why its last change was aborted; empty if it was not."""
    replicas: list[ReplicaStatus] = []
    """All copies. The first is the primary, on `node`."""
    min_isr: int = 1
    """Number of in-sync copies that it needs to be served."""


@public("shardkv.admin")
class Keyspace(msgspec.Struct, frozen=True, omit_defaults=True):
    """A keyspace and its size."""

    name: str
    """The keyspace's name."""
    partition: Partition
    """hash: keys are spread over the shards by their hash. range: adjacent keys are in the same shard."""
    state: KeyspaceState
    """serving: it is in use. being made: it is being created or restored, or is the copy for a change of kind.
    being dropped: its data is being deleted."""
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
    max_bytes: int | None = None
    """The limit on its keys and values; None: it has none, and the next fields do not apply."""
    when_full: WhenFull | None = None
    """refuse: writes beyond `max_bytes` raise `KeyspaceFull`. evict: keys that were not used recently are deleted."""
    cache: bool = False
    """Whether it is a cache, which evicts, and which backups leave out until it has a table, queue or log."""
    used_bytes: int | None = None
    """What counts towards `max_bytes`: its live keys and values; None while the size of any shard is unknown."""
    evicted_keys: int = 0
    """Number of its keys that the nodes have evicted, each since its start."""
    is_full: bool = False
    """Whether it refuses writes for lack of room."""


@public("shardkv.admin")
class Node(msgspec.Struct, frozen=True, omit_defaults=True):
    """A storage node that is registered or has been added."""

    name: str
    """The node's name."""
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
    """The node's version of shardkv; empty if it does not report."""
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
    """The node's zone; empty if it was started without one."""
    disk_size_bytes: int | None = None
    """Size of its file system. This and the next three fields are None if it does not report them."""
    disk_data_bytes: int | None = None
    """Size of the files with its keys and values."""
    disk_log_bytes: int | None = None
    """Size of its write-ahead log and its replication log."""
    disk_history_bytes: int | None = None
    """Size of the files with its history for watches, its write ids and the state of its transactions."""
    damaged: list[int] = []
    """The shards in whose copy it has found damage. The advice of the status has the remedy."""
    disk_snapshot_bytes: int | None = None
    """Size of the files that it keeps only for open snapshots."""
    read_lease_ms: int | None = None
    """The length of its read leases; 0: it uses none. None if it does not report."""
    has_own_lease: bool = False
    """Whether its configuration sets `read_lease_ms`, so that it ignores the setting `read_leases`."""


@public("shardkv.admin")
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


@public("shardkv.admin")
class Process(msgspec.Struct, frozen=True, omit_defaults=True):
    """A metadata process, a router or a member of etcd."""

    name: str
    """The name of the process."""
    role: ProcessRole
    """meta: a metadata process. router: a router. etcd: a member of etcd."""
    address: str
    """Where it listens."""
    state: Literal["serving", "no majority", "not answering"]
    """Whether it answers. no majority: a member of etcd that runs, but cannot work without the others."""
    problem: str = ""
    """Why it does not answer; empty if it does."""
    version: str = ""
    """The version of shardkv, or of etcd, that the process runs; empty if it does not answer."""
    alarm: str = ""
    """Why a member of etcd refuses writes, and what to do."""
    zone: str = ""
    """The zone of the process; empty if that is not known."""
    host: str = ""
    """For a member of etcd: the host at which the other members reach it."""
    is_learner: bool = False
    """Whether it is a member of etcd without a vote."""
    machine: str = ""
    """For a router or metadata process: the machine that its variable SHARDKV_MACHINE names, if any."""


@public("shardkv.admin")
class SiteStatus(msgspec.Struct, frozen=True):
    """The role of a cluster that is or has been read-only."""

    role: RoleState
    """writable, standby, frozen (within `standby create` or `switch`) or superseded (its standby was promoted, or
    its writes were stopped by hand)."""
    peer: str
    """The id of the cluster that takes the writes instead. Empty if this one does, or was stopped by hand."""
    location: str
    """The location that a standby reads."""
    is_rehearsal: bool
    """Whether it was promoted only as a rehearsal."""
    taken_ms: int | None
    """The source's time up to which a standby has all keyspaces. 0: its first copy is not complete. None: it is no
    standby, or its position cannot be read."""
    copying: list[str]
    """The keyspaces that a standby is copying from a backup."""
    age_ms: int | None = None
    """How old the data of a standby is. Wrong clocks cannot make this too low, unlike an age from `taken_ms`. None: it
    is no standby, or the age is unknown."""
    rivals: list[str] = []
    """The ids of other sites that take writes, or may, beside this cluster or its source."""
    untold: list[str] = []
    """After its promotion: the ids of the sources that it has not notified yet, and that may still take writes."""
    expired_early: list[str] = []
    """The keyspaces in which a standby may have expired keys that its source still has, since its clock was ahead."""
    is_paused: bool = False
    """Whether a standby keeps its data, because its source was emptied or has another history now."""


@public("shardkv.admin")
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
    """For each process with TLS: the Unix time at which its certificate or its CA expires. The certificates for
    etcd are under "etcd at ADDRESS" and "NAME for etcd"."""
    remedies: list[Advice] = []
    """The entries of `advice`, each with its steps as data."""
    certificate_problems: dict[str, str] = {}
    """For each process that has not loaded its changed TLS files: the reason."""
    refused_scripts: dict[str, int] = {}
    """For each router that has refused Lua scripts since its start: the number of refusals."""
    followed: FollowedDocument | None = None
    """The progress of `backup follow`; None if it has never run, or after `backup unfollow`."""
    default_replicas: int | None = None
    """The number of replicas of new keyspaces."""
    notes: list[str] = []
    """Facts that may be intended, and so are not problems, such as a keyspace with one copy beside replicated ones."""
    zone_survival: ZoneSurvival | None = None
    """The zones, and whether the loss of any one is survived. None if no process has a zone."""
    pinned_shards: list[int] = []
    """Shards that were moved by hand. Automatic balance skips them until the next rebalance."""
    pinned_nodes: list[str] = []
    """Nodes that were added with `rebalance=False`. Automatic balance skips them until the next rebalance."""
    repairs: list[Repair] = []
    """The nodes that fetch whole copies of their shards again, and how far they are."""
    machine_survival: MachineSurvival | None = None
    """The machines, and whether the loss of any one is survived. None if all nodes are on one machine."""
    snapshots: list[SnapshotStatus] = []
    """The open snapshots, the oldest first."""
    pressure: dict[str, Pressure] = {}
    """The nodes and routers that are overloaded or short of memory."""
    site: SiteStatus | None = None
    """Whether it is a standby, and how far behind. None if it has never been read-only."""
    secret_ids: dict[str, list[str]] = {}
    """With TLS or during a change of the secret, for each process: short hashes of the secrets that it accepts, the
    newest last. The list is empty if it does not answer."""
    by_host_up: bool = False
    """Whether `host up` has set up the cluster."""
    old_access_uses: list[OldAccessUse] = []
    """After an adoption: the clients that have used the old access, the latest first."""
    old_access_since_ms: int | None = None
    """Since when `old_access_uses` is complete, in milliseconds since 1970. A router forgets them when it restarts.
    None if there is no old access, or if one of its routers does not report."""
    reads_depend_on_clocks: bool | None = None
    """Whether read leases are on for any node. They matter only in replicated keyspaces. None: unknown."""
    primaries_gathered: bool | None = None
    """Whether the primaries are kept on few nodes now. None: the setting `gather_primaries` is off."""
    lacks_launcher: bool = False
    """Whether `cluster up` has started the cluster, and its launcher is gone, so that nothing is restarted."""
    last_job: Job | None = None
    """The job that has ended last, apart from automatic ones that succeeded."""
    findings: list[Finding] = []
    """All problems, work in progress and notes. The verdict, `advice`, `remedies` and `notes` derive from them."""


Settings = ControllerSettings
