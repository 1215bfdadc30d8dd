"""`LeasedClaims`: the checks and reservations that a node holds for clients and routers (T16, T19, T20, T23).

Invariant: they are only in memory, and each ends by itself. A waiting one ends with its request.
"""

import asyncio
import os
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from shardkv.errors import InvalidArgument, StaleEpoch
from shardkv.topology.participants import by_shard
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import route_of
from shardkv.wire.transactions import (
    CLIENT_BYTES,
    Claimed,
    ClaimedRows,
    ClaimKind,
    ClaimRequest,
    ReadWriteSet,
    Release,
    fit_into_frame,
    keyspace_replaced,
)
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import Locker
from shardkv_node.transactions.participants import TICKET_BYTES
from shardkv_node.transactions.reserved_reads import ReservedRead
from shardkv_node.transactions.shards import Shards
from shardkv_node.writes.claims.queue import Claim, Purpose

SILENT_AFTER_S = 0.25
"""A client that has sent no claim or release for this long may be frozen. One that is only busy sends many."""


@dataclass(slots=True)
class _Lease:
    claim: Claim
    period: ServingPeriod
    timer: asyncio.TimerHandle
    is_renewed: bool = False


class LeasedClaims:
    """The leased claims of one node."""

    def __init__(self, context: NodeContext, shards: Shards, locker: Locker) -> None:
        self._context = context
        self._ownership = context.ownership
        self._claims = context.committer.claims
        self._shards = shards
        self._locker = locker
        self._loop = asyncio.get_running_loop()
        self._held: dict[bytes, _Lease] = {}
        """By ticket."""
        self._waiting: dict[Claim, ServerConnection] = {}
        self._reservations: dict[bytes, list[Claim]] = {}
        """The waiting and the leased reservations of each owner."""
        self._last_requests: OrderedDict[bytes, float] = OrderedDict()
        """The time of the last request of each recent client, oldest first."""

    async def claim(self, connection: ServerConnection, request: ClaimRequest, deadline: float | None) -> Claimed:
        """Take the claims of a request, shard by shard. If one is refused, none is held."""
        participants, claims, tickets = self._participants_of(request), list[Claim](), list[tuple[int, bytes]]()
        self._note_request(request.owner)
        is_brief = request.kind is ClaimKind.CHECK and not request.lease_ms
        try:
            for period, participant in participants:
                if request.kind is ClaimKind.CHECK:
                    claims.append((await self._locker.lock(period, participant, request.owner)).lock)
                else:
                    claims.append(await self._reserve(connection, period, participant, request, deadline))
                if not is_brief:
                    tickets.append((period.route, self._lease(claims[-1], period, request.lease_ms)))
            for period, _ in participants if is_brief else ():
                period.require_open()
        finally:
            if len(tickets) < len(participants):
                for claim in claims:
                    self._claims.release(claim)
        if is_brief:
            await self._shards.confirm([period for period, _ in participants])
        return Claimed(tickets)

    async def read(
        self, request: ClaimRequest, deadline: float | None, take_memory: Callable[[int], bool]
    ) -> ClaimedRows:
        """Return the rows of reservations, if they have been held ever since they got their tickets (T23)."""
        self._note_request(request.owner)
        leases = [self._held[ticket] for _, ticket in request.tickets if ticket in self._held]
        reservations = {lease.period: lease.claim for lease in leases if lease.claim.purpose is Purpose.RESERVATION}
        participants = self._participants_of(request)
        if len(leases) < len(request.tickets) or not all(
            _covers(reservations.get(at), participant) for at, participant in participants
        ):
            return ClaimedRows(is_held=False)
        for lease in leases:
            self._renew(lease, request.lease_ms)
        read = ReservedRead(self._context, request.value_bytes, take_memory)
        read.rows.first_id = self._shards.view_of(leases[0].period).first_id if leases else None
        await read.add([(period, participant, reservations[period]) for period, participant in participants], deadline)
        if not all(lease.claim.is_granted for lease in leases):
            return ClaimedRows(is_held=False)
        await self._shards.confirm([period for period, _ in participants] or reservations)
        return fit_into_frame(read.rows, self._context.limits)

    def _renew(self, lease: _Lease, lease_ms: int) -> None:
        """Start a lease again, since its owner may have waited for other shards. Only once, so that it ends."""
        if not lease.is_renewed:
            lease.is_renewed = True
            lease.timer.cancel()
            lease.timer = self._loop.call_later(lease_ms / 1000, self._run_out, lease.claim)

    def _participants_of(self, request: ClaimRequest) -> list[tuple[ServingPeriod, ReadWriteSet]]:
        if not request.shards:
            raise InvalidArgument("A claim sent to a node must name its shards.", hint="Send it to a router.")
        periods = {shard: self._ownership.period_at(route_of(shard, epoch)) for shard, epoch in request.shards}
        view = self._shards.view_of(next(iter(periods.values())))
        if request.first_id not in (None, view.first_id):  # T37
            raise keyspace_replaced()
        for period in periods.values():
            if self._shards.view_of(period) is not view:
                raise StaleEpoch("The shards of a claim are not in one keyspace.")
        return [
            (periods[shard.id], participant)
            for shard, participant in by_shard(view, request.read_write_set())
            if shard.id in periods
        ]

    async def _reserve(
        self,
        connection: ServerConnection,
        period: ServingPeriod,
        participant: ReadWriteSet,
        request: ClaimRequest,
        deadline: float | None,
    ) -> Claim:
        # Calls that would keep the same row alive take turns here, where they hold nothing, instead of by T26.
        exclusive = {*participant.keys} | await self._locker.keys_expiring_soon(period, participant.read_keys)
        claim = Claim(
            Purpose.RESERVATION, period.tablet, {*participant.read_keys}, exclusive, participant.ranges, request.owner
        )
        claim.called_at = self._loop.time() - request.age_ms / 1000
        self._waiting[claim] = connection
        self._remember(claim)
        try:
            timeout_s = 0 if connection.closed else inf if deadline is None else deadline - self._loop.time()
            await self._claims.acquire(period, claim, timeout_s)
        finally:
            del self._waiting[claim]
            self._forget(claim)
        return claim

    def _remember(self, claim: Claim) -> None:
        if claim.purpose is Purpose.RESERVATION:
            self._reservations.setdefault(claim.owner, []).append(claim)

    def _forget(self, claim: Claim) -> None:
        if claim.purpose is Purpose.RESERVATION:
            self._reservations[claim.owner].remove(claim)
            if not self._reservations[claim.owner]:
                del self._reservations[claim.owner]

    def _lease(self, claim: Claim, period: ServingPeriod, lease_ms: int) -> bytes:
        ticket = os.urandom(TICKET_BYTES)
        self._held[ticket] = _Lease(claim, period, self._loop.call_later(lease_ms / 1000, self._run_out, claim))

        def on_end() -> None:
            self._held.pop(ticket).timer.cancel()
            self._forget(claim)

        self._remember(claim)
        claim.on_end.append(on_end)
        return ticket

    def _note_request(self, owner: bytes) -> None:
        now, client = self._loop.time(), owner[:CLIENT_BYTES]
        self._last_requests[client] = now
        self._last_requests.move_to_end(client)
        while next(iter(self._last_requests.values())) < now - SILENT_AFTER_S:
            self._last_requests.popitem(last=False)

    def _run_out(self, claim: Claim) -> None:
        """A silent client that lets a reservation run out may be frozen. Each of its others would block the keys again.

        A busy client keeps its others. It would ask for them all again, and so be too busy for the next lease too.
        """
        client = claim.owner[:CLIENT_BYTES]
        is_silent = self._last_requests.get(client, -inf) < self._loop.time() - SILENT_AFTER_S
        if claim.purpose is Purpose.RESERVATION and is_silent:
            for waiting in [each for each in self._waiting if each.owner.startswith(client)]:
                self._claims.refuse(waiting)
        self._claims.release(claim)

    async def release(self, request: Release) -> bool:
        """End claims. Returns whether all were still held; for a check, that is confirmed."""
        self._note_request(request.owner)
        found = [self._held[ticket] for _, ticket in request.tickets if ticket in self._held]
        were_held = all([self._claims.release(lease.claim) for lease in found]) and len(found) == len(request.tickets)  # noqa: C419 - each is released
        for claim in [*self._reservations.get(request.owner, ())] if request.owner else ():
            self._claims.refuse(claim)
            self._claims.release(claim)
        if were_held and (checked := [lease.period for lease in found if lease.claim.purpose is Purpose.LOCK]):
            await self._shards.confirm(checked)
        return were_held

    def on_gone(self, connection: ServerConnection) -> None:
        """End the waiting reservations of a connection."""
        for claim in [claim for claim, sender in self._waiting.items() if sender is connection]:
            self._claims.refuse(claim)


def _covers(reservation: Claim | None, participant: ReadWriteSet) -> bool:
    if reservation is None:
        return False
    return {*participant.read_keys} <= reservation.shared | reservation.exclusive and {*participant.ranges} <= {
        *reservation.ranges
    }
