"""`LeasedClaims`: the checks and reservations that a node holds for clients and routers (T16, T19, T20).

Invariant: they are only in memory, and each ends by itself. A waiting one ends with its request.
"""

from __future__ import annotations

import asyncio
import os

from shardkv.errors import InvalidArgument, StaleEpoch
from shardkv.topology.parts import by_shard
from shardkv.transport.server_connection import ServerConnection
from shardkv.wire.frames import route_of
from shardkv.wire.transactions import CLIENT_BYTES, Claimed, ClaimKind, ClaimRequest, Part, Release
from shardkv_node.claims.queue import Claim, Purpose
from shardkv_node.ownership import Period
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import Locker
from shardkv_node.transactions.parts import TICKET_BYTES
from shardkv_node.transactions.shards import Shards


class LeasedClaims:
    """The leased claims of one node."""

    def __init__(self, context: NodeContext, shards: Shards, locker: Locker) -> None:
        self._ownership = context.ownership
        self._claims = context.committer.claims
        self._shards = shards
        self._locker = locker
        self._loop = asyncio.get_running_loop()
        self._held: dict[bytes, tuple[Period, Claim]] = {}
        """By ticket."""
        self._waiting: dict[Claim, ServerConnection] = {}

    async def claim(self, connection: ServerConnection, request: ClaimRequest, deadline: float | None) -> Claimed:
        """Take the claims of a request, shard by shard. If one is refused, none is held."""
        parts, claims, tickets = self._parts_of(request), list[Claim](), list[tuple[int, bytes]]()
        is_brief = request.kind is ClaimKind.CHECK and not request.lease_ms
        try:
            for period, part in parts:
                if request.kind is ClaimKind.CHECK:
                    claims.append((await self._locker.lock(period, part, request.owner)).lock)
                else:
                    claims.append(await self._reserve(connection, period, part, request.owner, deadline))
                if not is_brief:
                    tickets.append((period.route, self._lease(period, claims[-1], request.lease_ms)))
        finally:
            if len(tickets) < len(parts):
                for claim in claims:
                    self._claims.release(claim)
        if is_brief:
            await self._shards.confirm([period for period, _ in parts])
        return Claimed(tickets)

    def _parts_of(self, request: ClaimRequest) -> list[tuple[Period, Part]]:
        if not request.shards:
            raise InvalidArgument("A claim sent to a node must name its shards.", hint="Send it to a router.")
        periods = {shard: self._ownership.period_at(route_of(shard, epoch)) for shard, epoch in request.shards}
        view = self._shards.view_of(next(iter(periods.values())))
        for period in periods.values():
            if self._shards.view_of(period) is not view:
                raise StaleEpoch("The shards of a claim are not in one keyspace.")
        return [(periods[shard.id], part) for shard, part in by_shard(view, request.part()) if shard.id in periods]

    async def _reserve(
        self, connection: ServerConnection, period: Period, part: Part, owner: bytes, deadline: float | None
    ) -> Claim:
        claim = Claim(Purpose.RESERVATION, period.tablet, {*part.read_keys}, {*part.keys}, part.ranges, owner)
        self._waiting[claim] = connection
        try:
            timeout_s = 0 if connection.closed else None if deadline is None else deadline - self._loop.time()
            await self._claims.acquire(period, claim, timeout_s)
        finally:
            del self._waiting[claim]
        return claim

    def _lease(self, period: Period, claim: Claim, lease_ms: int) -> bytes:
        ticket = os.urandom(TICKET_BYTES)
        self._held[ticket] = period, claim
        timer = self._loop.call_later(lease_ms / 1000, self._run_out, claim)

        def on_end() -> None:
            timer.cancel()
            del self._held[ticket]

        claim.on_end.append(on_end)
        return ticket

    def _run_out(self, claim: Claim) -> None:
        """A client that lets a reservation run out may be frozen. Each of its others would block the keys again."""
        if claim.purpose is Purpose.RESERVATION:
            for waiting in [each for each in self._waiting if each.owner[:CLIENT_BYTES] == claim.owner[:CLIENT_BYTES]]:
                self._claims.refuse(waiting)
        self._claims.release(claim)

    async def release(self, request: Release) -> bool:
        """End claims. Returns whether all were still held, which for a check the followers confirm."""
        found = [self._held[ticket] for _, ticket in request.tickets if ticket in self._held]
        were_held = all([self._claims.release(claim) for _, claim in found]) and len(found) == len(request.tickets)  # noqa: C419 - each is released
        if request.owner:
            reservations = [*self._waiting, *(claim for _, claim in self._held.values())]
            for claim in reservations:
                if claim.owner == request.owner and claim.purpose is Purpose.RESERVATION:
                    self._claims.refuse(claim)
                    self._claims.release(claim)
        if were_held and (checked := [period for period, claim in found if claim.purpose is Purpose.LOCK]):
            await self._shards.confirm(checked)
        return were_held

    def on_gone(self, connection: ServerConnection) -> None:
        """End the waiting reservations of a connection."""
        for claim in [claim for claim, sender in self._waiting.items() if sender is connection]:
            self._claims.refuse(claim)
