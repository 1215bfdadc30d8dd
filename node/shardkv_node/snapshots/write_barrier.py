"""`WriteBarrier`: keeps writes away from some shards of this node, so that several nodes can show one moment.

T17  A barrier is a shared claim on a range. It waits for the locks of transactions, so none is half applied under it.
T18  The caller releases the barriers only when all nodes hold theirs. Together they are then the cluster at the moment
     of the last one, if each node confirms that it has held its claims, and was the primary, throughout.

Invariant: writes are held for at most the hold that the caller has named, whatever it does afterward.
"""

import asyncio
from collections.abc import Callable
from math import inf

from shardkv.errors import ShardUnavailable
from shardkv.wire.barrier_timeouts import HOLD_S, HOLD_SHARE, bounded_hold_s
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.writes.claims.queue import Claim


class HoldBudget:
    """Counts the time in which at least one barrier is held. Up to HOLD_S can be saved up. Pure."""

    def __init__(self, now: float) -> None:
        self._left_s, self._counted_at, self._barriers = HOLD_S, now, 0
        self._ends_at = now
        """When the last hold runs out. If a barrier lasts longer, the node was paused, which is not counted."""

    def add(self, barriers: int, now: float, hold_s: float = HOLD_S) -> None:
        """Note that barriers with this hold have started or, if negative, ended."""
        held_s = max(0.0, min(now, self._ends_at) - self._counted_at) if self._barriers else 0.0
        earned_s = HOLD_SHARE * (now - self._counted_at)
        self._left_s = min(HOLD_S, self._left_s + earned_s - held_s)
        self._counted_at, self._barriers = now, self._barriers + barriers
        if barriers > 0:
            self._ends_at = max(self._ends_at, now + hold_s)
        elif not self._barriers:
            self._ends_at = now

    def wait_s(self, now: float) -> float:
        """Return how long a new barrier has to wait."""
        self.add(0, now)
        return max(0.0, -self._left_s / HOLD_SHARE)


class WriteBarrier:
    """Call `take`, and then `release` or `abandon`. Raises the error that a request for one of the routes would get."""

    def __init__(
        self,
        context: NodeContext,
        routes: list[int],
        start: bytes,
        stop: bytes | None,
        budget: HoldBudget | None = None,
        *,
        hold_ms: int = 0,
        checks_moment: bool = False,
    ) -> None:
        if context.views.newest.role.is_standby and not checks_moment:  # Y4
            raise ShardUnavailable(
                "This cluster is a standby, but the router or command that takes this barrier does not know that.",
                hint="Retry.",
            )
        self._context = context
        self._periods = [context.ownership.period_at(route) for route in routes]
        self._range = start, stop
        self._budget = budget
        self._hold_s = bounded_hold_s(hold_ms / 1000)
        self._loop = asyncio.get_running_loop()
        self._claims: list[Claim] = []
        self._undecided = len(routes)
        self._decided = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._is_taken = self.is_confirmed = False
        self.failure = ""
        """Why it was abandoned."""

    async def take[T](self, pin: Callable[[dict[int, int]], T]) -> T:
        """Claim the shards, and then call `pin` with the tablet of each, between two groups of writes."""
        self._require_open()
        self._timer = self._loop.call_later(HOLD_S, self._extend, self._hold_s - HOLD_S)
        if self._budget is not None:
            self._budget.add(1, self._loop.time(), self._hold_s)
        claims = self._context.committer.claims
        self._claims = [claims.barrier(period, *self._range, self._on_decided) for period in self._periods]
        if self._undecided:
            await self._decided.wait()
        wait = claims.new_wait(self._loop.time() + self._hold_s)
        while not (self.failure or wait.is_over) and (locks := self._locks_on_overdue_rows()):
            await wait.for_lock(locks[0])

        def pin_held() -> T:
            self._require_open()
            self._is_taken = True
            pinned = pin({period.shard: period.tablet for period in self._periods})
            if self._locks_on_overdue_rows():
                self.abandon("a transaction depends on a key that has just expired")
            return pinned

        return await self._context.between_groups(pin_held)

    def _locks_on_overdue_rows(self) -> list[Claim]:
        """Return the locks that need a row which the pins show as expired, and end such reservations (T26)."""
        claims = self._context.committer.claims
        holders = [claim for period in self._periods for claim in claims.holders_in_range(period.tablet, self._range)]
        return claims.end_later_calls(holders, -inf)

    def _on_decided(self, granted: bool) -> None:  # noqa: FBT001 - a callback
        self._undecided -= 1
        if not (granted and self._undecided):
            self._decided.set()

    def _extend(self, left_s: float) -> None:
        """Hold for longer, unless it waits for a commit in doubt: that is not slow, but stuck."""
        if left_s <= 0:
            self._time_out()
        elif not self._is_taken and any(claim.is_in_doubt for claim in self._claims):
            self.abandon("it waits for a commit that is in doubt")
        else:
            self._timer = self._loop.call_later(min(HOLD_S, left_s), self._extend, left_s - HOLD_S)

    def _time_out(self) -> None:
        reason = "not all nodes were pinned" if self._is_taken else "a transaction did not release its locks"
        self.abandon(f"{reason} within {self._hold_s:.2g} s")

    async def release(self) -> None:
        """Resume the writes, and confirm, as for a read, that no other node has served the shards in the meantime."""
        self._require_open()
        if not self._is_taken or self._timer is None:
            raise ShardUnavailable("This barrier is not held.")
        self._resume_writes()
        committer = self._context.committer
        if replicated := committer.replicated.intersection(period.tablet for period in self._periods):
            confirmed: asyncio.Future[bool] = self._loop.create_future()
            committer.replicas.confirm(replicated, confirmed.set_result)
            if not await asyncio.shield(confirmed):
                self.abandon("its followers did not confirm that it is the primary")
        self._require_not_abandoned()
        self.is_confirmed = True

    def abandon(self, reason: str) -> None:
        self.failure = self.failure or reason
        self._resume_writes()
        self._decided.set()

    def _resume_writes(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            for claim in self._claims:
                self._context.committer.claims.release(claim)
            if self._budget is not None:
                self._budget.add(-1, self._loop.time())

    def _require_open(self) -> None:
        if not all(period.is_open for period in self._periods):
            self.abandon("it has stopped serving one of the shards")
        self._require_not_abandoned()

    def _require_not_abandoned(self) -> None:
        if self.failure:
            raise ShardUnavailable(f"Node {self._context.me().name} has given up the barrier: {self.failure}.")
