"""The calls that send the requests of `shardkv.transactions.cluster`. Without I/O.

Invariant: a TransactionConflict ends a call. Only a new attempt can overcome it.
"""

import itertools
import os

from msgspec.structs import replace

from shardkv.base.forks import SAME_PROCESS, call_on_fork, notice_fork
from shardkv.client.core.calls import CallState, ClientCall, NodeRequest, PageCall, ReadCall, WriteCall, call_frame
from shardkv.client.core.scan_many import ManyPagesCall
from shardkv.client.core.snapshot_calls import SnapshotPage, close_call, reads_in
from shardkv.errors import ShardKVError, TransactionConflict
from shardkv.topology.coverage import with_epochs
from shardkv.topology.participants import by_shard
from shardkv.topology.view import KeyspaceView
from shardkv.transactions.pinned_rows import PinnedRequest
from shardkv.wire.checks import DELETE, INCR, PUT
from shardkv.wire.frames import Message, Problem, Read, Write
from shardkv.wire.messages import Op, ScanRequest, decode_any
from shardkv.wire.rows import Gathered
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.snapshot import OpenedSnapshot, OpenSnapshot
from shardkv.wire.transactions import (
    APPEND,
    CLIENT_BYTES,
    OWNER_BYTES,
    Claimed,
    ClaimedRows,
    ClaimKind,
    ClaimRequest,
    rows_of,
)


class Owners:
    """Names the calls of one client, for their reservations. A forked child is another client."""

    def __init__(self) -> None:
        self.on_fork()
        call_on_fork(self)

    def on_fork(self) -> None:
        self._client, self._numbers = os.urandom(CLIENT_BYTES), itertools.count()

    def new(self) -> bytes:
        """Return the owner for a new call."""
        if not SAME_PROCESS[0]:
            notice_fork()
        return self._client + next(self._numbers).to_bytes(OWNER_BYTES - CLIENT_BYTES, "big")


class _EndsWithConflict(ClientCall):
    def on_refusal(self, error: ShardKVError) -> None:
        super().on_refusal(error)
        self._end_after_conflict()

    def _end_after_conflict(self) -> None:
        if isinstance(self.error, TransactionConflict):
            self.state = CallState.FAILED


class ClaimCall(_EndsWithConflict):
    """A CLAIM. A check (T16), or the read of a reservation (T23), needs no router if it concerns only one node.

    A reservation always goes through a router: it may wait long, and must not hold a connection to a node (T30).
    """

    _message: ClaimRequest

    def __init__(self, claim: ClaimRequest) -> None:
        super().__init__(Op.CLAIM, claim, (ClaimedRows if claim.kind is ClaimKind.READ else Claimed).decode)
        self.may_go_direct = claim.kind is not ClaimKind.RESERVATION

    def request_to_node(self, view: KeyspaceView) -> NodeRequest | None:
        claim = self._message
        participants = by_shard(view, claim.read_write_set())
        shards = [shard for shard, _ in participants]
        if len({shard.node for shard in shards}) != 1:
            return None
        if not {route for route, _ in claim.tickets} <= {participant.route for _, participant in participants}:
            return None  # the leases of other shards must start again too
        return shards[0].node, call_frame(Op.CLAIM, replace(claim, shards=with_epochs(shards)))


class AttemptReadCall(ReadCall):
    """A read of a transaction. It has a permit already in the asyncio client, unlike a plain read of one key."""


class CommitCall(_EndsWithConflict, WriteCall):
    """The commit of a transaction. All its rows have one outcome."""

    def _on_problems(self, problems: list[Problem], gathered: Gathered) -> None:
        super()._on_problems(problems, gathered)
        self._end_after_conflict()

    def counts(self) -> tuple[int, int, int]:
        writes = sum(row[0] in (PUT, DELETE, INCR, APPEND) for row in rows_of(self.rows))
        return (writes, 0, 0) if self.state is CallState.DONE else (0, 0, writes) if self.unknown else (0, writes, 0)


def call_for(request: Message) -> ClientCall:
    """Return the call that sends a request. Its `result` is the answer."""
    if isinstance(request, Read):
        return AttemptReadCall(request)
    if isinstance(request, Write):
        return CommitCall(request)
    if isinstance(request, ScanRequest):
        return PageCall(request)
    if isinstance(request, ScanMany):
        return ManyPagesCall(request)
    if isinstance(request, ClaimRequest):
        return ClaimCall(request)
    if isinstance(request, OpenSnapshot):
        return ClientCall(Op.OPEN_SNAPSHOT, request, OpenedSnapshot.decode)
    if isinstance(request, PinnedRequest):
        return _call_in_snapshot(request)
    return ClientCall(Op.RELEASE, request, decode_any)


def _call_in_snapshot(pinned: PinnedRequest) -> ClientCall:
    if isinstance(pinned.request, Read):
        return reads_in(pinned.name, [ReadCall(pinned.request)])[0]
    if isinstance(pinned.request, ScanRequest):
        return SnapshotPage(pinned.name, pinned.request)
    return close_call(pinned.name)
