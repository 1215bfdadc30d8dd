"""The administration API: `from shardkv import Admin`. Any router forwards its requests to a metadata process.

    admin             `Admin`, with the methods for nodes, shards, keyspaces and jobs
    replica_calls, resize_calls, size_calls, user_calls, backup_calls, history_calls, hot_key_calls, client_calls,
    partition_calls   its other methods
    admin_connection  sends a request, and retries it
    read_leases       the warnings of the commands that change that setting
    switches          the options --read-leases and --gather-primaries

Invariant: each change has a token, and the cluster applies it at most once, so a retry is always safe.

A new command needs:

  1. its function in `shardkv.control.commands`, or for a query, a handler in servers/metadata/admin_handlers.py;
  2. its right in shardkv/transport/security/access.py, and a line in tests/security/test_every_right.py;
  3. a method here. Its docstring becomes docs/admin.md, by `python -m tests.make_reference`;
  4. an operation in tests/simulation/workloads/operations.py, or for a query, its name in `CHANGE_NOTHING` of
     test_simulation.py.
"""

from shardkv.admin.admin import Added, Admin
from shardkv.admin.resize_calls import Resize
from shardkv.control.commands.users import User
from shardkv.control.planning.planner import Plan
from shardkv.control.recovery.recovery import Recovered
from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.replica_status import Behind, ReplicaStatus
from shardkv.control.status.comparison import Comparison, ReplicaDigest
from shardkv.control.status.findings import Finding
from shardkv.control.status.hot_keys import HotKey, HotKeys, KeyConflicts
from shardkv.control.status.machine_status import MachineStatus, MachineSurvival
from shardkv.control.status.old_access_uses import OldAccessUse
from shardkv.control.status.open_snapshots import SnapshotStatus
from shardkv.control.status.recorded_range import RecordedRange
from shardkv.control.status.repairs import Repair
from shardkv.control.status.status import Compaction, Job, Keyspace, Node, Process, Settings, Shard, SiteStatus, Status
from shardkv.control.status.zone_status import Zone, ZoneSurvival
from shardkv.metrics import Latency, Pressure, SlowRequest, SlowRequests
from shardkv.standby.results import Promotion, SiteChange, StandbyCheck, StandbyProblem
from shardkv.topology.documents import PlannedMove
from shardkv.topology.remedies import Advice, Step, advice_of
from shardkv.topology.users import Grant
from shardkv.wire.clients import Clients, ClientStatus, HeldSnapshot, OpenCall

__all__ = [
    "Added",
    "Admin",
    "Advice",
    "Behind",
    "ChangeReport",
    "ClientStatus",
    "Clients",
    "Compaction",
    "Comparison",
    "Finding",
    "Grant",
    "HeldSnapshot",
    "HotKey",
    "HotKeys",
    "Job",
    "KeyConflicts",
    "Keyspace",
    "Latency",
    "MachineStatus",
    "MachineSurvival",
    "Node",
    "OldAccessUse",
    "OpenCall",
    "Plan",
    "PlannedMove",
    "Pressure",
    "Process",
    "Promotion",
    "RecordedRange",
    "Recovered",
    "Repair",
    "ReplicaDigest",
    "ReplicaStatus",
    "Resize",
    "Settings",
    "Shard",
    "SiteChange",
    "SiteStatus",
    "SlowRequest",
    "SlowRequests",
    "SnapshotStatus",
    "StandbyCheck",
    "StandbyProblem",
    "Status",
    "Step",
    "User",
    "Zone",
    "ZoneSurvival",
    "advice_of",
]
