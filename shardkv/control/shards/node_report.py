"""What a node reports about its shards and changes, as part of its status."""

import msgspec

from shardkv.metrics import Latency, Pressure
from shardkv.public import public
from shardkv.topology.documents import TopologyBound
from shardkv.version import __version__

PartBounds = tuple[bytes, bytes]


class ShardReport(msgspec.Struct, frozen=True, array_like=True):
    """One shard that a node serves."""

    shard: int
    bytes: int
    """Estimated size of its live keys and values, before compression. 0 only if it has no rows, not even dead ones."""
    ops_s: float = 0.0
    """Requested keys per second, averaged over the recent past."""
    middle: TopologyBound | None = None
    """A token that splits it in the middle by size; None: unknown."""
    mean_ops_s: float | None = None
    """`ops_s` over about the last 15 seconds."""
    load_middle: TopologyBound | None = None
    """A token that divides its requests. Only known for the busiest shards of a busy node."""
    split_obstacle: str = ""
    """Why no token divides them: see `shardkv.control.balance.load_split`."""
    stored_bytes: int | None = None
    """What a copy of it takes on disk: after compression, and with its hidden rows."""
    live_bytes: int | None = None
    """Size of its live keys and values. None unless its keyspace has a maximum size, and it was counted."""
    has_rows: bool = False
    """Whether a row was seen in it. Only checked while its document `awaits_data`."""
    tail: TopologyBound | None = None
    """The bound that cuts off its outermost key, if its newest keys are at that end, as ascending or descending keys
    are. Only sent with a `middle`."""
    expires: bool = False
    """Whether the newest row has a TTL. Only sent with a `tail`."""
    keys: int = 0
    """About how many keys a range shard has."""
    part_bounds: PartBounds | None = None
    """Bounds near a third and a half of its keys that cut no table, log or tag. Only for a range shard that has no
    `middle`, or whose keyspace is small on this node."""

    @property
    def steady_ops_s(self) -> float:
        """The load by which it is placed, in keys per second."""
        return self.ops_s if self.mean_ops_s is None else self.mean_ops_s


class TabletReport(msgspec.Struct, frozen=True, array_like=True):
    """A tablet that is not in service: the fields of its label, and how far it has come."""

    shard: int
    since: int
    change: str = ""
    end: tuple[int, int] | None = None
    """The epoch and version at the end of its log. None: it does not use the replication log."""
    data_end: tuple[int, int] | None = None
    """The end of its log without pending first batches of epochs. None: as `end`."""


@public("shardkv.admin")
class ChangeReport(msgspec.Struct, frozen=True):
    """A node's progress with the move, split or merge of a shard."""

    id: str
    """The id of the change."""
    shard: int
    """The id of the shard."""
    phase: str
    """ship: copying its data. tail: catching up with later writes. fence: pausing its requests. commit: switching
    over."""
    bytes_done: int = 0
    """Bytes copied so far."""
    bytes_total: int = 0
    """Bytes to copy in total; 0 if unknown."""
    bytes_s: float = 0.0
    """Recent transfer rate, in bytes per second."""
    lag: int = 0
    """Number of writes that the new copy has yet to apply."""


class LagReport(msgspec.Struct, frozen=True):
    """How far the replica on `node` is behind its primary."""

    shard: int
    node: str
    batches: int | None = None
    seconds: float | None = None


class ReplicationReport(msgspec.Struct, frozen=True):
    """The map `replication` in the status of a node. Its counters start with the process."""

    takeovers: int = 0
    handovers: int = 0
    isr_shrinks: int = 0
    isr_expands: int = 0
    lag: list[LagReport] = []
    term: int = 0
    """The node's store term."""
    clock_ms: int = 0
    """The node's expiry clock."""
    clocks: dict[str, int] = {}
    """Peers whose expiry clock is beyond the drift limit, and by how many milliseconds it is ahead."""
    positions: dict[int, tuple[int, int, int]] = {}
    """By shard, for its replicas outside the ISR: `since`, and the epoch and version at the end of the log."""
    checked: dict[int, bool] | None = None
    """By shard that is to lose replicas: whether its replica was read and is intact. None until it is filled in."""
    sick: str = ""
    """Why it gives way to other replicas: what is wrong with its disk, or was a moment ago."""
    sick_by_link: bool = False
    """Whether that is about its link instead."""
    slow_links: dict[str, float] = {}
    """The peers to which its round trip is far longer than to another one, and how many seconds it takes."""
    slow_sync_s: float = 0.0
    """How long its syncs take if they are slow, even if those of other nodes are too."""
    lost: list[int] = []
    """Shards that still list a replica of which it has lost data."""
    awaited: dict[str, list[int]] = {}
    """By node: the shards that it leads, and does not continue with learners before it has heard that member."""
    forked: dict[str, list[int]] = {}
    """By node: the shards that it leads, and that have continued without writes that this node has."""
    unreachable: dict[str, float] = {}
    """The nodes that it needs and cannot reach, and for how many seconds."""
    reached: dict[str, float] = {}
    """The peers that accept its heartbeats, and for how many seconds they have done so without a break."""
    log_bytes: int = 0
    """Size of its replication log."""
    copying: list[int] | None = None
    """The shards of which another node is fetching a full copy from it. None until it is filled in."""
    refills: dict[int, tuple[int, int]] = {}
    """By shard, for the snapshots that it fetches outside of moves: the bytes done, and in total or 0 if that is not
    known yet. Finished ones stay until the last is in sync."""
    refill_bytes_s: float = 0.0
    """The recent rate of these snapshots together."""
    damaged: list[int] = []
    """The shards whose replica here is damaged."""
    read_lease_ms: int | None = None
    """The length of its read leases; 0: it has none."""
    has_own_lease: bool = False
    """Whether that comes from its configuration."""


class SnapshotReport(msgspec.Struct, frozen=True):
    """One node's part of a `SnapshotStatus`."""

    id: str
    keyspace: str
    age_s: float
    ends_in_s: float
    kept_bytes: int
    client: str = ""
    client_id: str = ""


class NodeReport(msgspec.Struct, frozen=True):
    """The state of a node at one moment."""

    name: str
    incarnation: int
    revision: int
    """Revision of the newest topology that it has carried out."""
    shards: list[ShardReport] = []
    changes: list[ChangeReport] = []
    kept: list[int] = []
    """Shards with orphaned tablets: it has them and does not serve them. Without stagings."""
    fenced: list[int] = []
    """Shards it owns or owned, and does not serve until their epoch rises."""
    missing: list[int] = []
    """Shards it owns and whose tablet is lost."""
    free_bytes: int | None = None
    """Free space on its disk."""
    wall_ms: int | None = None
    """Wall-clock time of its machine, in milliseconds since 1970."""
    only: list[int] | None = None
    """If set, `shards` has only those of these shards that it serves, and says nothing about others."""
    last_version: int | None = None
    """With `only`: the highest version in `shards`, including deletes."""
    replication: ReplicationReport = ReplicationReport()
    """Filled in by the receiver, from the rest of the status."""
    outdated: str = ""
    """What the metadata store lacks, if the node ignores it as outdated."""
    version: str = __version__
    """The node's version of shardkv."""
    latency: Latency | None = None
    pressure: Pressure | None = None
    history: int | None = None
    """The rebuild counter in the topology that it has carried out. None: there is none yet."""
    tablets: list[TabletReport] = []
    """The node's tablets of shards that are in doubt, `kept` or lost."""
    disk_full: str = ""
    """Why its store refuses writes, if it does."""
    watches: int = 0
    history_bytes: int = 0
    """The node's waiting watches, and the size of the changes that it keeps for them."""
    shedding_history: list[int] = []
    """The shards that are still deleting inherited changes of other keys, which a move would copy."""
    locks_in_doubt: int = 0
    in_doubt_s: float = 0.0
    """The node's locks of transactions whose commit is overdue, and the age of the oldest one."""
    disk_bytes: int | None = None
    """Size of its file system: what is used, and `free_bytes`."""
    reserve_bytes: int = 0
    """The node refuses writes while `free_bytes` is below this."""
    file_system: str = ""
    """Equal for the nodes of a host that share a file system."""
    stored_bytes: int | None = None
    """Size of its tables on disk, after compression."""
    disk_data_bytes: int | None = None
    disk_log_bytes: int | None = None
    disk_history_bytes: int | None = None
    """Size of its files, as in `Node`."""
    busy: float | None = None
    """Share of the last seconds in which its event loop used a core, or its smaller CPU quota; from 0 to 1."""
    evicted_keys: dict[str, int] = {}
    """By keyspace: the keys that it has evicted since its start."""
    damaged: list[int] = []
    """The shards that it serves, and in whose tables it has found damage."""
    slowdowns: list[str] = []
    """What its installation or its file system lacks for full speed, as sentences."""
    disk_snapshot_bytes: int | None = None
    open_snapshots: list[SnapshotReport] = []
    load: float | None = None
    """The share of its core or CPU quota that its event loop used in the last second, or its disk reads as such a
    share, whichever is higher. Only measured with the setting `gather_primaries`."""
    mean_load: float | None = None
    """`load` over about the last 15 seconds."""
    hash_scans: dict[str, float] = {}
    """By hash keyspace: the part of `busy` that went to scans of all its shards."""
    full_keyspaces: list[str] = []
    """The keyspaces in which it has refused the last write that needed room, and would again."""
    parted_commits: dict[str, float] = {}
    """By range keyspace: its commits per second across shards, whose keys a hash keyspace would keep in one."""
