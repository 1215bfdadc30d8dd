"""`Claims`: takes the checks and reservations of transactions on the nodes, for clients: CLAIM and RELEASE.

The router keeps nothing between two calls. What it fails to release ends with its lease. The rules are T16, T19, T20
and T23 of node/shardkv_node/transactions/TRANSACTIONS.md.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain, groupby

from msgspec.structs import replace

from shardkv.errors import FINAL_REFUSALS, ShardKVError, TransactionConflict
from shardkv.limits import Limits, for_redis_transactions
from shardkv.topology.coverage import with_epochs
from shardkv.topology.documents import ShardDocument
from shardkv.topology.participants import Placed, by_node, by_shard
from shardkv.topology.scatter import as_read
from shardkv.topology.view import KeyspaceView
from shardkv.transport.loop import Tasks
from shardkv.wire.frames import shard_of
from shardkv.wire.messages import Op, decode_any
from shardkv.wire.transactions import (
    LEASE_MS_MAX,
    Claimed,
    ClaimedRows,
    ClaimKind,
    ClaimRequest,
    ReadWriteSet,
    Release,
    check_key_count,
    fit_into_frame,
)
from shardkv_router.node_calls import NodeCalls
from shardkv_router.retry import Retry, Wait, draining_error, latest_answer_time, when_to_retry
from shardkv_router.scanner import gather_all

CHECK_LEASE_MS = 500
KEYS_PER_LEASE_MS = 5
"""The lease of a check grows with its size, so that a large one can succeed on a busy node."""
RELEASE_TIMEOUT_S = 1.0

_Tickets = list[tuple[int, bytes]]


class Claims:
    """The claims that one router takes."""

    def __init__(self, calls: NodeCalls, limits: Limits) -> None:
        self._limits = limits
        self._calls = calls
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._reserving: dict[bytes, _Tickets] = {}
        """By owner: the tickets so far of a reservation in progress. A RELEASE removes it, which ends that."""

    async def claim(
        self,
        view: Callable[[], KeyspaceView],
        request: ClaimRequest,
        deadline: float | None,
        is_gone: Callable[[], bool],
    ) -> Claimed | ClaimedRows:
        """Check, reserve or read, through changes of shards. `is_gone`: returns whether the client has disconnected."""
        now = self._loop.time()
        answer_by = None if deadline is None else latest_answer_time(deadline, now)
        wait: Wait | None = None
        while True:
            try:
                participants = by_shard(view(), request.read_write_set())
                if request.kind is ClaimKind.CHECK:
                    await self._check(participants, request, answer_by)
                    return Claimed([])
                if request.kind is ClaimKind.READ:
                    return await self._read(participants, request, answer_by)
                aged = replace(request, age_ms=request.age_ms + int(1000 * (self._loop.time() - now)))
                return Claimed(await self._reserve(participants, aged, answer_by, is_gone))
            except ShardKVError as error:
                if when_to_retry(error, repeatable=True, may_park=True) is Retry.NEVER:
                    raise
                if self._calls.draining:
                    raise draining_error() from None
                wait = wait or self._calls.new_wait(answer_by)
                if not await self._calls.pause(wait) or is_gone():
                    raise as_read(error) from None

    async def _check(self, participants: Sequence[Placed], request: ClaimRequest, answer_by: float | None) -> None:
        """Lock all participants, then release them. If each lock has lasted, all were current at one moment (T16)."""
        nodes = by_node(participants).values()
        lease_ms = min(CHECK_LEASE_MS + len(request.keys) // KEYS_PER_LEASE_MS, LEASE_MS_MAX) if len(nodes) > 1 else 0
        ends_at = self._loop.time() + lease_ms / 1000
        calls = (self._take(placed, request, lease_ms, answer_by) for placed in nodes)
        answers = await asyncio.gather(*calls, return_exceptions=True)
        tickets = [ticket for answer in answers if isinstance(answer, list) for ticket in answer]
        if errors := [answer for answer in answers if isinstance(answer, BaseException)]:
            self._release_later(Release(b"", tickets))
            raise min(errors, key=lambda error: not isinstance(error, FINAL_REFUSALS))
        if tickets and not await self._release(Release(b"", tickets), self._shards_of(tickets)):
            message = "A shard did not hold its lock until the reads of the transaction were checked."
            key = request.keys[0] if request.keys else request.ranges[0][0]
            detail = {"key": key, "is_late": True} if self._loop.time() >= ends_at else {"key": key}
            raise TransactionConflict(message, detail=detail, hint="Run the transaction again.")

    async def _reserve(
        self,
        participants: Sequence[Placed],
        request: ClaimRequest,
        answer_by: float | None,
        is_gone: Callable[[], bool],
    ) -> _Tickets:
        """Reserve shard by shard in token order, so that no two owners wait for each other (T20)."""
        tickets: _Tickets = []
        self._reserving[request.owner] = tickets
        try:
            for _, placed in groupby(participants, key=lambda each: each[0].node):
                tickets += await self._take([*placed], request, request.lease_ms, answer_by)
                if is_gone() or self._reserving.get(request.owner) is not tickets:
                    raise TransactionConflict("The client of a reservation no longer waits for it.")
        except ShardKVError:
            await self._release(Release(b"", tickets), self._shards_of(tickets))
            raise
        finally:
            if self._reserving.get(request.owner) is tickets:
                del self._reserving[request.owner]
        return tickets

    async def _take(
        self, placed: Sequence[Placed], request: ClaimRequest, lease_ms: int, answer_by: float | None
    ) -> _Tickets:
        """Claim participants that are all on one node."""
        shards = [shard for shard, _ in placed]
        message = _to_node(request, shards, [participant for _, participant in placed], lease_ms)
        return Claimed.decode(await self._calls.call_once(shards, Op.CLAIM, message, answer_by)).tickets

    async def _read(
        self, participants: Sequence[Placed], request: ClaimRequest, answer_by: float | None
    ) -> ClaimedRows:
        """Read the rows of reservations on all their nodes at once, so that they stop their clocks together (T23)."""
        reserved = self._shards_of(request.tickets)
        if len(reserved) < len(request.tickets) or not {shard.id for shard, _ in participants} <= {
            one.id for one in reserved
        }:
            return ClaimedRows(is_held=False)
        answers = await self._read_on_nodes(reserved, participants, request, answer_by)
        if not all(answer.is_held for answer in answers):
            return ClaimedRows(is_held=False)
        rows = self._joined(answers)
        # A key may be absent because it expired after another node had answered. That node's rows must be as they were.
        if len(by_node(participants)) > 1 and (request.ranges or len(rows.keys) < len(request.keys)):
            answers = await self._read_on_nodes([shard for shard, _ in participants], [], request, answer_by)
        return rows if all(answer.is_held for answer in answers) else ClaimedRows(is_held=False)

    async def _read_on_nodes(
        self,
        shards: Sequence[ShardDocument],
        participants: Sequence[Placed],
        request: ClaimRequest,
        answer_by: float | None,
    ) -> list[ClaimedRows]:
        placed, calls = by_node(participants), []
        for node in dict.fromkeys(shard.node for shard in shards):
            own = {shard.id: shard for shard in shards if shard.node == node}
            message = _to_node(
                request, [*own.values()], [participant for _, participant in placed.get(node, ())], request.lease_ms
            )
            message.tickets = [(route, ticket) for route, ticket in request.tickets if shard_of(route) in own]
            calls.append(self._calls.call_once([*own.values()], Op.CLAIM, message, answer_by))
        return [*map(ClaimedRows.decode, await gather_all(calls))]

    def _joined(self, answers: Sequence[ClaimedRows]) -> ClaimedRows:
        """Join the answers of nodes, without the values that a frame has no room for. Raises BatchTooLarge."""
        rows = ClaimedRows(is_held=True, keys=[], values=[], versions=[], ttls=[])
        for answer in answers:
            rows.keys += answer.keys
            rows.values += answer.values
            rows.versions += answer.versions
            rows.ttls += answer.ttls
            rows.first_id = answer.first_id
        check_key_count(len(rows.keys), for_redis_transactions(self._limits))
        return fit_into_frame(rows, self._limits)

    async def release(self, view: KeyspaceView, request: Release) -> bool:
        """Answer a client's RELEASE."""
        if not request.tickets:
            self._reserving.pop(request.owner, None)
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


def _to_node(
    request: ClaimRequest, shards: Sequence[ShardDocument], participants: Sequence[ReadWriteSet], lease_ms: int
) -> ClaimRequest:
    """Return the request for participants that are all on one node."""
    return ClaimRequest(
        request.kind,
        request.owner,
        keys=[*chain.from_iterable(participant.read_keys for participant in participants)],
        expected=[*chain.from_iterable(participant.expected for participant in participants)],
        exclusive=[*chain.from_iterable(participant.keys for participant in participants)],
        ranges=[*dict.fromkeys(chain.from_iterable(participant.ranges for participant in participants))],
        lease_ms=lease_ms,
        shards=with_epochs(shards),
        age_ms=request.age_ms,
        value_bytes=request.value_bytes,
        first_id=request.first_id,
        conflict_key=request.conflict_key,
    )
