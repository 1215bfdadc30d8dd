"""COUNT and DELETE_RANGE over the shards of a keyspace, in steps of one shard each.

COUNT continues until every shard is counted to its end. In a hash keyspace, its first step covers all shards of a node.
If the client can continue a count, it gets the progress every second, and so can distinguish a long count from a
stalled one. DELETE_RANGE runs one step and returns its frontier, so the client knows what was deleted, whatever happens
next.

Invariants: a frontier is returned only for a range that every shard has covered; every step makes progress, so both
operations end. `NodeCalls` retries steps through restarts and changes of owner, until the deadline. If a shard is
split or merged, its part starts over on its successors.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, cast

from msgspec.structs import replace

from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardKVError, ShardUnavailable
from shardkv.topology.counts import added_up, node_count, with_left
from shardkv.topology.coverage import check_progress
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import shards_by_node
from shardkv.topology.scatter import DISPENSABLE, missing_shard
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import SESSION_ID_BYTES
from shardkv.wire.messages import Count, CountReply, CountSoFar, DeletePlace, DeleteRange, DeleteRangeReply, Op
from shardkv_router.node_calls import NodeCalls, ShardReplaced, obstacle_in
from shardkv_router.retry import Retry, latest_answer_time, when_to_retry
from shardkv_router.scanner import gather_all

COUNT_ANSWER_S = 1.0
"""Time after which a continuable count is answered, or half of its timeout if that is less."""
SHARDS_AT_ONCE = 16
"""Maximum number of shards that one request queries concurrently."""
STEP_KEYS = 1000
"""Number of deleted keys after which a step ends instead of continuing with the next shard of a range keyspace."""
ATTEMPT_BITS = 32
"""In the number of a delete that a node gets, the low bits count the router's retries, and the others the client's."""


class Ranges:
    """Counts and deletes ranges, for all requests of a router."""

    def __init__(self, calls: NodeCalls) -> None:
        self._calls = calls

    async def count(
        self, view: Callable[[], KeyspaceView], request: Count, deadline: float | None, is_cancelled: Callable[[], bool]
    ) -> CountReply:
        """Count the keys of a range. A partial count skips unavailable shards, and keys whose commit is in doubt.

        `view` returns the newest view of the keyspace. `is_cancelled` returns whether the client has disconnected; the
        count then ends early, with an error.
        """
        while True:
            with suppress(ShardReplaced):
                return await self._count(await self._after_swap(view, deadline), request, deadline, is_cancelled)
            if request.so_far is not None:
                request = replace(request, so_far=CountSoFar(0, None))

    async def _count(
        self, view: KeyspaceView, request: Count, deadline: float | None, is_cancelled: Callable[[], bool]
    ) -> CountReply:
        so_far = request.so_far or CountSoFar(0, None)
        is_due = self._answer_timer(deadline, request.answer_ms) if request.so_far is not None else lambda: False
        shards = {shard.id: shard for shard in view.shards_in(request.start, request.stop)}
        if view.partition == "hash" and len(shards) > 1 and not (so_far.left or request.partial):
            by_node = shards_by_node([*shards.values()]).values()
            first = added_up(await gather_all([self._count_on_node(request, owned, deadline) for owned in by_node]))
            if not first.left:
                return first
            so_far = CountSoFar.of(first)
        starts = dict(so_far.left) or dict.fromkeys(shards, request.start)
        if not shards.keys() >= starts.keys():
            raise ShardReplaced("A shard was split or merged while it was counted.")
        waiting, remaining = iter(starts.items()), list[tuple[int, bytes]]()
        problems: list[Any] = [*so_far.problems]  # these are still encoded
        finished = 0

        async def count_one(shard: ShardDocument, start: bytes) -> int:
            """Count the keys of a shard from `start` until it is time to answer."""
            total, frontier = 0, start
            try:
                while not is_cancelled():
                    step, may_park = Count(frontier, request.stop, request.partial), not request.partial
                    reply = await self._calls.call(Op.COUNT, step, shard.id, deadline, CountReply, may_park=may_park)
                    total += reply.count
                    problems.extend(reply.problems)
                    if reply.frontier is None:
                        return total
                    check_progress(frontier, reply.frontier, shard.id)
                    frontier = reply.frontier
                    if is_due():
                        remaining.append((shard.id, frontier))
                        return total
                raise ShardUnavailable("The client that requested the count has disconnected.")
            except DISPENSABLE as error:
                if not request.partial or isinstance(error, ShardReplaced):
                    raise
                problems.append(missing_shard(shard, error))
                return 0

        async def count_some() -> int:
            nonlocal finished
            total = 0
            for number, start in waiting:
                if finished and is_due():
                    remaining.append((number, start))
                else:
                    total += await count_one(shards[number], start)
                    finished += 1
            return total

        total = sum(await gather_all([count_some() for _ in range(min(len(starts), SHARDS_AT_ONCE))]))
        return CountReply(so_far.count + total, None, problems, remaining)

    async def _count_on_node(self, request: Count, shards: list[ShardDocument], deadline: float | None) -> CountReply:
        """Count the first keys of these shards together. If a retry may help, leave that to the steps of each shard."""
        answer_by = None if deadline is None else latest_answer_time(deadline, asyncio.get_running_loop().time())
        step, route = node_count(request, shards)
        try:
            payload = await self._calls.call_once(shards, Op.COUNT, step, answer_by, route=route)
        except ShardKVError as error:
            if when_to_retry(obstacle_in(error) or error, repeatable=True, may_park=True) is Retry.NEVER:
                raise
            return CountReply(0, None, [], [(shard.id, request.start) for shard in shards])
        return with_left(CountReply.decode(payload), request, shards)

    async def _after_swap(self, view: Callable[[], KeyspaceView], deadline: float | None) -> KeyspaceView:
        """Return the newest view. While a restore replaces the keyspace, wait as for an unavailable shard."""
        wait = None
        while True:
            try:
                return view()
            except ShardUnavailable:
                now = asyncio.get_running_loop().time()
                wait = wait or self._calls.new_wait(None if deadline is None else latest_answer_time(deadline, now))
                if self._calls.draining or not await self._calls.pause(wait):
                    raise

    def _answer_timer(self, deadline: float | None, answer_ms: int | None) -> Callable[[], bool]:
        """Return a function that tells whether it is time to answer."""
        time = asyncio.get_running_loop().time
        now = time()
        after_s = COUNT_ANSWER_S if answer_ms is None else min(COUNT_ANSWER_S, answer_ms / 1000)
        answer_at = now + (after_s if deadline is None else min(after_s, (deadline - now) / 2))
        return lambda: time() >= answer_at

    async def delete(
        self, view: Callable[[], KeyspaceView], request: DeleteRange, deadline: float | None
    ) -> DeleteRangeReply:
        """Delete one step of a range. `view` returns the newest view of the keyspace.

        The detail of every error has the number of keys `deleted` before it. If there may be more, the error is
        OutcomeUnknown.
        """
        if request.number << ATTEMPT_BITS >= 1 << 63:
            raise InvalidArgument(f"The number of a range delete must be below 2^31, got {request.number}.")
        deletion = _Deletion(self._calls, request, deadline, request.session or os.urandom(SESSION_ID_BYTES))
        if deadline is not None:
            deletion.drops_until = (asyncio.get_running_loop().time() + deadline) / 2
        while deletion.remaining != 0:
            try:
                frontier = await deletion.run(await self._after_swap(view, deadline))
            except ShardReplaced:
                continue
            except ShardKVError as error:
                error.detail = {**error.detail, "deleted": deletion.deleted}
                if deletion.lost and not isinstance(error, OutcomeUnknown):
                    message = f"{error.message} The answer to an earlier part of the delete was lost."
                    raise OutcomeUnknown(message, detail=error.detail) from None
                raise
            return DeleteRangeReply(deletion.deleted, frontier, deletion.place)
        return DeleteRangeReply(deletion.deleted, request.start)


@dataclass(slots=True)
class _Deletion:
    """One step of a delete. Its methods return the frontier: None is the end of the range."""

    _calls: NodeCalls
    _request: DeleteRange
    _deadline: float | None
    _session: bytes
    lost: int = 0
    """Number of requests to nodes whose outcome is unknown."""
    deleted: int = 0
    """Number of keys deleted so far."""
    place: DeletePlace | None = None
    """How far `_from_place` has come."""
    drops_until: float = inf
    """A drop takes longer than a delete of some keys. Shards that get their turn later wait for the next step."""

    @property
    def remaining(self) -> int | None:
        """How many more keys may be deleted; None: any number."""
        return None if self._request.limit is None else self._request.limit - self.deleted

    async def run(self, view: KeyspaceView) -> bytes | None:
        shards = view.shards_in(self._request.start, self._request.stop)
        if view.partition == "range":
            return await self._in_order(shards)
        place = self.place or self._request.place
        return await (self._everywhere(shards) if place is None else self._from_place(shards, place))

    async def _in_order(self, shards: list[ShardDocument]) -> bytes | None:
        """Delete from adjacent shards, in order, until the step has deleted enough keys."""
        for shard in shards:
            frontier = await self._delete_from(shard)
            if frontier is None and shard is not shards[-1] and isinstance(shard.stop, bytes):
                if self.deleted < STEP_KEYS and self.remaining != 0:
                    continue
                frontier = shard.stop
            return frontier
        return None

    async def _everywhere(self, shards: list[ShardDocument]) -> bytes | None:
        """Delete from shards that all have keys of the range: several concurrently, or one at a time if there is a
        limit."""
        waiting = iter(shards)
        frontiers: list[bytes | None] = []
        errors: list[ShardKVError] = []

        async def delete_some() -> None:
            for shard in waiting:
                try:
                    frontiers.append(self._request.start if self.remaining == 0 else await self._delete_from(shard))
                except ShardKVError as error:
                    errors.append(error)
                    if self.remaining is not None:
                        return

        await gather_all([delete_some() for _ in range(SHARDS_AT_ONCE if self.remaining is None else 1)])
        if errors:
            raise min(errors, key=lambda error: (error.retriable, isinstance(error, ShardReplaced)))
        return min((frontier for frontier in frontiers if frontier is not None), default=None)

    async def _from_place(self, shards: list[ShardDocument], place: DeletePlace) -> bytes | None:
        """Delete from one hash shard after another, until the step has deleted enough keys."""
        start, stop = self._request.start, self._request.stop
        finished = sum(isinstance(shard.stop, int) and shard.stop <= place.token for shard in shards)
        for shard in shards[finished:]:
            token = cast(int, shard.start)
            # The successors of a shard that was split or merged start over. No place leads out of the range.
            key = max(start, place.key) if shard.id == place.shard else start
            self.place = DeletePlace(token, shard.id, key)
            if self.remaining == 0 or self.deleted >= STEP_KEYS:
                return start
            frontier = await self._delete_from(shard, (key, stop))
            if frontier is not None:
                self.place = DeletePlace(token, shard.id, frontier)
                return start
        return None

    async def _delete_from(self, shard: ShardDocument, span: tuple[bytes, bytes | None] | None = None) -> bytes | None:
        """Delete the first keys of `span` in one shard; by default, of the whole range."""
        request = self._request
        start, stop = span or (request.start, request.stop)
        step, repeatable = self._step(start, stop), request.limit is None
        reply = await self._calls.call(
            Op.DELETE_RANGE,
            step,
            shard.id,
            self._deadline,
            DeleteRangeReply,
            repeatable=repeatable,
            on_unknown=lambda: self._retry(start, stop),
        )
        self.deleted += reply.deleted
        if reply.frontier is not None:
            check_progress(start, reply.frontier, shard.id)
        return reply.frontier

    def _step(self, start: bytes, stop: bytes | None) -> DeleteRange:
        request = self._request
        number, again = request.number << ATTEMPT_BITS | self.lost, request.again or self.lost > 0
        limit = None if start == stop else self.remaining  # a node refuses a limit of 0
        may_drop = request.may_drop and asyncio.get_running_loop().time() < self.drops_until
        return DeleteRange(
            start, stop, limit, self._session, number, again, may_drop=may_drop, is_paced=request.is_paced
        )

    def _retry(self, start: bytes, stop: bytes | None) -> DeleteRange:
        """Return a step that supersedes all earlier ones."""
        self.lost += 1
        return self._step(start, stop)
