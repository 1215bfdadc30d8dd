"""`Claims`: takes the checks and reservations of transactions on the nodes, for clients: CLAIM and RELEASE.

The router keeps nothing between two calls. What it fails to release ends with its lease. The rules are T16, T19 and T20
of node/shardkv_node/transactions/TRANSACTIONS.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain, groupby

from msgspec.structs import replace

from shardkv.errors import FINAL_REFUSALS, ShardKVError, TransactionConflict
from shardkv.topology.documents import ShardDocument
from shardkv.topology.parts import Placed, by_node, by_shard
from shardkv.topology.scatter import as_read
from shardkv.topology.view import KeyspaceView
from shardkv.transport.loop import Tasks
from shardkv.wire.frames import shard_of
from shardkv.wire.messages import Op, decode_any
from shardkv.wire.transactions import LEASE_MS_MAX, Claimed, ClaimKind, ClaimRequest, Release
from shardkv_router.node_calls import NodeCalls
from shardkv_router.retry import Retry, Wait, draining_error, latest_answer_time, when_to_retry

CHECK_LEASE_MS = 500
KEYS_PER_LEASE_MS = 5
"""The lease of a check grows with its size, so that a large one can succeed on a busy node."""
RELEASE_TIMEOUT_S = 1.0

_Tickets = list[tuple[int, bytes]]


class Claims:
    """The claims that one router takes."""

    def __init__(self, calls: NodeCalls) -> None:
        self._calls = calls
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()

    async def claim(
        self,
        view: Callable[[], KeyspaceView],
        request: ClaimRequest,
        deadline: float | None,
        is_gone: Callable[[], bool],
    ) -> Claimed:
        """Check or reserve, through changes of shards. `is_gone`: returns whether the client has disconnected."""
        now = self._loop.time()
        answer_by = None if deadline is None else latest_answer_time(deadline, now)
        wait: Wait | None = None
        while True:
            parts = by_shard(view(), request.part())
            try:
                if request.kind is ClaimKind.CHECK:
                    await self._check(parts, request, answer_by)
                    return Claimed([])
                aged = replace(request, age_ms=request.age_ms + int(1000 * (self._loop.time() - now)))
                return Claimed(await self._reserve(parts, aged, answer_by, is_gone))
            except ShardKVError as error:
                if when_to_retry(error, repeatable=True, may_park=True) is Retry.NEVER:
                    raise
                if self._calls.draining:
                    raise draining_error() from None
                wait = wait or self._calls.new_wait(answer_by)
                if not await self._calls.pause(wait) or is_gone():
                    raise as_read(error) from None

    async def _check(self, parts: Sequence[Placed], request: ClaimRequest, answer_by: float | None) -> None:
        """Lock all parts, then release them. If each was held until then, all were current at one moment (T16)."""
        nodes = by_node(parts).values()
        lease_ms = min(CHECK_LEASE_MS + len(request.keys) // KEYS_PER_LEASE_MS, LEASE_MS_MAX) if len(nodes) > 1 else 0
        calls = (self._take(placed, request, lease_ms, answer_by) for placed in nodes)
        answers = await asyncio.gather(*calls, return_exceptions=True)
        tickets = [ticket for answer in answers if isinstance(answer, list) for ticket in answer]
        if errors := [answer for answer in answers if isinstance(answer, BaseException)]:
            self._release_later(Release(b"", tickets))
            raise min(errors, key=lambda error: not isinstance(error, FINAL_REFUSALS))
        if tickets and not await self._release(Release(b"", tickets), self._shards_of(tickets)):
            message = "A shard did not hold its lock until the reads of the transaction were checked."
            key = request.keys[0] if request.keys else request.ranges[0][0]
            raise TransactionConflict(message, detail={"key": key}, hint="Run the transaction again.")

    async def _reserve(
        self, parts: Sequence[Placed], request: ClaimRequest, answer_by: float | None, is_gone: Callable[[], bool]
    ) -> _Tickets:
        """Reserve shard by shard in token order, so that no two owners wait for each other (T20)."""
        tickets: _Tickets = []
        try:
            for _, placed in groupby(parts, key=lambda each: each[0].node):
                tickets += await self._take([*placed], request, request.lease_ms, answer_by)
                if is_gone():
                    raise TransactionConflict("The client of a reservation has disconnected.")
        except ShardKVError:
            await self._release(Release(b"", tickets), self._shards_of(tickets))
            raise
        return tickets

    async def _take(
        self, placed: Sequence[Placed], request: ClaimRequest, lease_ms: int, answer_by: float | None
    ) -> _Tickets:
        """Claim parts that are all on one node."""
        shards, parts = zip(*placed, strict=True)
        message = ClaimRequest(
            request.kind,
            request.owner,
            keys=[*chain.from_iterable(part.read_keys for part in parts)],
            expected=[*chain.from_iterable(part.expected for part in parts)],
            exclusive=[*chain.from_iterable(part.keys for part in parts)],
            ranges=[*dict.fromkeys(chain.from_iterable(part.ranges for part in parts))],
            lease_ms=lease_ms,
            shards=[(shard.id, shard.epoch) for shard in shards],
            writes=bool(request.exclusive),
            age_ms=request.age_ms,
        )
        return Claimed.decode(await self._calls.call_once(shards, Op.CLAIM, message, answer_by)).tickets

    async def release(self, view: KeyspaceView, request: Release) -> bool:
        """Answer a client's RELEASE."""
        return await self._release(request, self._shards_of(request.tickets) if request.tickets else view.shards)

    def _release_later(self, request: Release) -> None:
        self._tasks.start(self._release(request, self._shards_of(request.tickets)))

    def _shards_of(self, tickets: _Tickets) -> list[ShardDocument]:
        return [*filter(None, (self._calls.topology.shards.get(shard_of(route)) for route, _ in tickets))]

    async def _release(self, request: Release, shards: Sequence[ShardDocument]) -> bool:
        """Send a release to the nodes of these shards, once. Returns whether all its tickets were held."""
        nodes = {shard.node: (shard, Release(request.owner, [])) for shard in shards}
        node_of = {shard.id: shard.node for shard in shards}
        known = [(route, ticket) for route, ticket in request.tickets if shard_of(route) in node_of]
        for route, ticket in known:
            nodes[node_of[shard_of(route)]][1].tickets.append((route, ticket))
        answer_by = self._loop.time() + RELEASE_TIMEOUT_S
        calls = (self._calls.call_once([shard], Op.RELEASE, message, answer_by) for shard, message in nodes.values())
        answers = await asyncio.gather(*calls, return_exceptions=True)
        were_held = all(not isinstance(answer, BaseException) and decode_any(answer) is True for answer in answers)
        return were_held and len(known) == len(request.tickets)
