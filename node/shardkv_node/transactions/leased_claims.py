"""`LeasedClaims`: the checks and reservations that a node holds for clients and routers (T16, T19, T20).

Invariant: they are only in memory, and each ends by itself. A waiting one ends with its request.
"""

from __future__ import annotations

import asyncio
import os

from shardkv.errors import InvalidArgument, StaleEpoch
from shardkv.topology.parts import by_shard
from shardkv.transactions.footprint import changed
from shardkv.transport.server_connection import ServerConnection
from shardkv.wire.frames import route_of
from shardkv.wire.transactions import CLIENT_BYTES, Claimed, ClaimKind, ClaimRequest, Part, Release
from shardkv_node.claims.queue import Claim, Purpose
from shardkv_node.ownership import Period
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import LockedPart, Locker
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
        self._held: dict[bytes, tuple[Claim, LockedPart | None]] = {}
        """By ticket: a claim, and for a check its part."""
        self._waiting: dict[Claim, ServerConnection] = {}

    async def claim(self, connection: ServerConnection, request: ClaimRequest, deadline: float | None) -> Claimed:
        """Take the claims of a request, shard by shard. If one is refused, none is held."""
        parts, claims, tickets = self._parts_of(request), list[Claim](), list[tuple[int, bytes]]()
        is_brief = request.kind is ClaimKind.CHECK and not request.lease_ms
        checks: list[LockedPart] = []
        try:
            for period, part in parts:
                if request.kind is ClaimKind.CHECK:
                    checks.append(await self._locker.lock(period, part, request.owner, is_check=True))
                    claims.append(checks[-1].lock)
                else:
                    claims.append(await self._reserve(connection, period, part, request, deadline))
                if not is_brief:
                    ticket = self._lease(claims[-1], checks[-1] if checks else None, request.lease_ms)
                    tickets.append((period.route, ticket))
        finally:
            if len(tickets) < len(parts):
                for claim in claims:
                    self._claims.release(claim)
        if is_brief:
            if key := self._expired_key(checks):
                raise changed(key)
            await self._shards.confirm([period for period, _ in parts])
        return Claimed(tickets)

    def _expired_key(self, checks: list[LockedPart]) -> bytes | None:
        return next(filter(None, map(self._locker.expired_key, checks)), None)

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
        self, connection: ServerConnection, period: Period, part: Part, request: ClaimRequest, deadline: float | None
    ) -> Claim:
        exclusive = {*part.keys}
        if request.writes:
            exclusive |= await self._locker.keys_with_ttl(period, part.read_keys)
        claim = Claim(Purpose.RESERVATION, period.tablet, {*part.read_keys}, exclusive, part.ranges, request.owner)
        claim.called_at = self._loop.time() - request.age_ms / 1000
        self._waiting[claim] = connection
        try:
            timeout_s = 0 if connection.closed else None if deadline is None else deadline - self._loop.time()
            await self._claims.acquire(period, claim, timeout_s)
        finally:
            del self._waiting[claim]
        return claim

    def _lease(self, claim: Claim, check: LockedPart | None, lease_ms: int) -> bytes:
        ticket = os.urandom(TICKET_BYTES)
        self._held[ticket] = claim, check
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
        """End claims. Returns whether all were still held; for a check, confirmed and with no row expired."""
        found = [self._held[ticket] for _, ticket in request.tickets if ticket in self._held]
        were_held = all([self._claims.release(claim) for claim, _ in found]) and len(found) == len(request.tickets)  # noqa: C419 - each is released
        if request.owner:
            reservations = [*self._waiting, *(claim for claim, _ in self._held.values())]
            for claim in reservations:
                if claim.owner == request.owner and claim.purpose is Purpose.RESERVATION:
                    self._claims.refuse(claim)
                    self._claims.release(claim)
        checks = [check for _, check in found if check is not None]
        were_held = were_held and not self._expired_key(checks)
        if were_held and (checked := [check.period for check in checks]):
            await self._shards.confirm(checked)
        return were_held

    def on_gone(self, connection: ServerConnection) -> None:
        """End the waiting reservations of a connection."""
        for claim in [claim for claim, sender in self._waiting.items() if sender is connection]:
            self._claims.refuse(claim)
