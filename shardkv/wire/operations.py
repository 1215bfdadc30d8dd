"""What each operation is: its right, its keys and shards, its label, and where it waits under load. Pure.

The guard, the meter, the waiting room and the slow log ask this table, so a new operation changes none of them.

Invariant: each `Op` has an entry. One that lacks it, or its `scope`, is denied to users with grants for only some keys.
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.wire import access_scope
from shardkv.wire.access_scope import RoutesOf, ScopeOf, range_in, route_of_frame, shards_in
from shardkv.wire.frames import Call, Read, Request, Values, Write
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Op, Page, ScanRequest
from shardkv.wire.partitions import Divide
from shardkv.wire.scan_many import ManyPages, ScanMany
from shardkv.wire.snapshot import InSnapshot, OpenSnapshot
from shardkv.wire.transactions import ClaimRequest, Range, is_commit
from shardkv.wire.watch import WatchRequest

OWNER = "owner"
"""The right of peers with the cluster's secret or its Unix socket. It cannot be granted."""
RENEWAL_BYTES_MAX = 64
"""A longer request inside IN_SNAPSHOT is a read, and need not be decoded to see that."""
SHORT_ROWS = 64
"""A request for at most this many rows is short."""
RANK_MS = 64
"""Deadlines within this time share a rank, since the parts of a call are not sent in the same millisecond."""
GOLDEN_RATIO = 0.6180339887498949
"""The multiples of this ratio spread the good ranks evenly over time."""

Work = Literal["reads", "writes", "commits", "scans"]
WORKS: tuple[Work, ...] = get_args(Work)


class OperationKind(NamedTuple):
    """The description of one operation."""

    right: str
    scope: ScopeOf | None = None
    """Required with the rights `read` and `write`."""
    routes: RoutesOf = route_of_frame
    """Returns the shards that a node uses for a call, with their epochs."""
    keyspace: Callable[[Call], str] | None = None
    """Returns the keyspace that a node uses, if that does not follow from the shards."""
    other_right: str | None = None
    """A right for the whole cluster that allows it too."""
    label: str | None = None
    """The name in the metrics and the slow log. None: it is not measured, for example because it waits on purpose."""
    work: Work | None = None
    """The queue in which it waits on a server that is behind. None: it goes first."""
    changes_data: bool = False
    """Whether it writes or deletes keys. If it has started and gets no answer, it ends in OutcomeUnknown."""


OPERATIONS: dict[int, OperationKind] = {
    # Applications
    Op.SCAN: OperationKind("read", access_scope.of_scan, shards_in(ScanRequest), label="scan", work="scans"),
    Op.SCAN_MANY: OperationKind("read", access_scope.of_scan_many, shards_in(ScanMany), label="scan", work="scans"),
    Op.COUNT: OperationKind("read", access_scope.of_count, access_scope.routes_of_count, label="count", work="scans"),
    Op.DELETE_RANGE: OperationKind(
        "write", range_in(DeleteRange), label="delete_range", work="scans", changes_data=True
    ),
    Op.DIVIDE: OperationKind("read", range_in(Divide), work="reads"),
    Op.WATCH: OperationKind("read", range_in(WatchRequest), shards_in(WatchRequest), other_right="backup"),
    Op.LOCK_TURN: OperationKind("write", access_scope.of_lock_turn, work="reads"),
    Op.CLAIM: OperationKind("read", access_scope.of_claim, shards_in(ClaimRequest), work="reads"),
    Op.RELEASE: OperationKind("read", access_scope.no_keys),
    Op.ROUTES: OperationKind("read", access_scope.no_keys),
    Op.OPEN_SNAPSHOT: OperationKind("read", range_in(OpenSnapshot), work="reads"),
    Op.IN_SNAPSHOT: OperationKind(
        "read", access_scope.of_snapshot_read, keyspace=access_scope.keyspace_of_snapshot, work="scans"
    ),
    # The connection answers these itself, before it asks for a right
    Op.HELLO: OperationKind(OWNER),
    Op.CONTEXT: OperationKind(OWNER),
    Op.PING: OperationKind(OWNER),
    Op.AUTH: OperationKind(OWNER),
    # Operators
    Op.STATUS: OperationKind("monitor"),
    Op.METRICS: OperationKind("monitor"),
    Op.SAMPLE_KEYS: OperationKind("monitor"),
    Op.CLIENTS: OperationKind("monitor"),
    Op.DISCONNECT: OperationKind("admin"),
    Op.BACKUP_PREPARE: OperationKind("backup"),
    Op.BACKUP_PIN: OperationKind("backup"),
    Op.BACKUP_PIN_FOLLOWER: OperationKind("backup"),
    Op.BACKUP_RESUME: OperationKind("backup"),
    Op.BACKUP_SHARD: OperationKind("backup"),
    Op.BACKUP_TABLES: OperationKind("backup"),
    Op.BACKUP_READ: OperationKind("backup"),
    Op.CONFIRM_HISTORY: OperationKind("backup"),
    Op.RESTORE_BEGIN: OperationKind("admin"),
    Op.RESTORE_WRITE: OperationKind("admin"),
    Op.RESTORE_INSTALL: OperationKind("admin"),
    Op.LIST_HISTORY: OperationKind("admin"),
    Op.END_HISTORY: OperationKind("admin"),
    Op.META_ADMIN: OperationKind(OWNER),  # unless `VERB_RIGHTS` has its command
    # The cluster's own processes
    Op.ACCESS_STATE: OperationKind(OWNER),
    Op.DIAL: OperationKind(OWNER),
    Op.OWN_CLIENTS: OperationKind(OWNER),
    Op.OWN_SLOW: OperationKind(OWNER),
    Op.COMPACT: OperationKind(OWNER),
    Op.CURSOR: OperationKind(OWNER),
    Op.REDIS: OperationKind(OWNER),
    Op.META_READ: OperationKind(OWNER),
    Op.META_TXN: OperationKind(OWNER),
    Op.META_WATCH: OperationKind(OWNER),
    Op.REPLICATE: OperationKind(OWNER),
    Op.SNAPSHOT_BEGIN: OperationKind(OWNER),
    Op.SNAPSHOT_DUMP: OperationKind(OWNER),
    Op.SNAPSHOT_FILE: OperationKind(OWNER),
    Op.SNAPSHOT_CLOCK: OperationKind(OWNER),
    Op.CHANGE_STEP: OperationKind(OWNER),
    Op.COMPARE: OperationKind(OWNER),
    Op.COMPARE_STEP: OperationKind(OWNER),
    Op.LIMIT_HISTORY: OperationKind(OWNER),
    Op.EXCHANGE_SIZES: OperationKind(OWNER),
    Op.REPARTITION_STEP: OperationKind(OWNER),
    Op.COPY_ROWS: OperationKind(OWNER),
    Op.PREPARE: OperationKind(OWNER),
    Op.FINISH: OperationKind(OWNER),
    Op.ASK: OperationKind(OWNER),
    Op.KEEP: OperationKind(OWNER),
    Op.CUT: OperationKind(OWNER),
    Op.PIN_SPARE: OperationKind(OWNER),
    Op.END_CUT: OperationKind(OWNER),
    Op.READ_CUT: OperationKind(OWNER, work="scans"),
}
_UNKNOWN = OperationKind(OWNER)
_IN_SNAPSHOT = int(Op.IN_SNAPSHOT)


def operation_of(call: Call) -> OperationKind:
    return OPERATIONS.get(call.op, _UNKNOWN)


def routes_of(request: Request) -> list[int]:
    """Return the shards of a request to a node, with their epochs. Raises InvalidArgument."""
    if isinstance(request, Call):
        return operation_of(request).routes(request)
    return request.routes or []


def range_of(request: Request, limits: Limits) -> Range | None:
    """Return the smallest range that has all keys of a request. None: it has none. Raises RequestError."""
    ranges: list[Range] = []
    if not isinstance(request, Call):
        keys = request.keys
    elif (scope_of := operation_of(request).scope) is None:
        return None
    else:
        found = scope_of(request, limits)
        keys, ranges = [*found.keys, *found.written], [*found.ranges]
    if keys:
        ranges.append((min(keys), max(keys) + b"\0"))
    if not ranges:
        return None
    starts, stops = zip(*ranges, strict=True)
    return min(starts), None if None in stops else max(stops)


def rows_in(call: Call, answer: object) -> int:
    """Return the number of rows that a call has read or deleted, given the payload of its answer."""
    if isinstance(answer, Page):
        return len(answer.keys) + len(answer.targets or ())
    if isinstance(answer, ManyPages):
        return sum(rows_in(call, page) for page in answer.pages)
    if isinstance(answer, CountReply):
        inner = InSnapshot.decode(call.payload).decode_request() if call.op == _IN_SNAPSHOT else call
        before = Count.decode(inner.payload).so_far if isinstance(inner, Call) and inner.op == Op.COUNT else None
        return max(0, answer.count - (before.count if before else 0))
    if isinstance(answer, DeleteRangeReply):
        return answer.deleted
    return len(answer.values) if isinstance(answer, Values) else 0


def changes_data(request: Request) -> bool:
    """Return whether a request may write or delete keys."""
    return operation_of(request).changes_data if isinstance(request, Call) else isinstance(request, Write)


def work_of(request: Request) -> Work | None:
    """Return the line in which a request waits on a server that is behind. None: it goes first."""
    if type(request) is Read:
        return "reads"
    if type(request) is Write:
        return "commits" if is_commit(request) else "writes"
    if request.op == _IN_SNAPSHOT and _renews_or_closes(request):
        return None  # or an overload would end the snapshots that are in use, and keep the others
    return OPERATIONS.get(request.op, _UNKNOWN).work


def rank_of(request: Request) -> float:
    """Return a number from 0 to 1, the same on every node. Under a lasting overload, the lowest starts first (O6)."""
    deadline_ms = (request.clock >> COUNTER_BITS) + (request.deadline_ms or 0)
    return deadline_ms // RANK_MS * GOLDEN_RATIO % 1


def is_short(request: Request) -> bool:
    """Return whether a request is known to need only a few rows. On a busy server, it passes its caller's others."""
    if not isinstance(request, Call):
        return len(request.keys) <= SHORT_ROWS
    if request.op != Op.SCAN:
        return operation_of(request).work != "scans"
    payload: Any = request.payload  # a client has not encoded it yet
    try:
        return (payload if isinstance(payload, ScanRequest) else ScanRequest.decode(payload)).limit <= SHORT_ROWS
    except InvalidArgument:
        return True  # its handler reports that


def _renews_or_closes(call: Call) -> bool:
    payload: Any = call.payload  # a client has not encoded it yet
    try:
        outer = payload if isinstance(payload, InSnapshot) else InSnapshot.decode(payload)
        if len(outer.request) > RENEWAL_BYTES_MAX:
            return False
        inner = outer.decode_request()
    except InvalidArgument:
        return False  # its handler reports that
    return inner is None or (type(inner) is Call and inner.op == Op.PING)
