"""`MemoryBudget`: the memory of a server for large requests and replies. Each gets a `MemoryGrant` before it is kept.

Requests and replies have a `MemoryPool` each, so writes that wait for a flush delay no read. The rest of the budget is
for small calls and the cluster's own traffic, which never wait here, and for copies. `Admission` limits that part.

A pool grants any size while it is below its limit, so the largest call can always proceed. Other calls wait in
turns, and hold nothing meanwhile. When its turn comes, a call is *invited* to ask again.

Memory that does not move must not block a pool. While calls wait, the data of slow peers is moved to a file. Of what
remains, the oldest grants are *set aside*, and no longer count. Beyond that, peers that have all but stopped are
disconnected while they keep others waiting. An *ample* pool only sets aside: `Admission` limits it first.

Invariant: a pool grants nothing beyond its limit plus one call. Unless ample, it sets aside at most its limit, or one
call.
"""

import asyncio
from collections.abc import Callable, Hashable
from math import inf
from typing import Protocol

from shardkv.base.spill import SpillSpace
from shardkv.transport.serving.admission.fair_queue import FairQueue

UNLIMITED_BYTES = 1 << 60
POOL_DIVISOR = 4
"""The limit of each pool is this fraction (1/4) of the budget."""
INVITED_S = 0.5
"""How long memory is kept for an invited call. If it asks later, it still goes before those that wait."""
POLL_S = 0.01
"""Interval at which unread replies are measured while calls wait. No event reports that a peer has read them."""
POLLS_PER_REVIEW = 50
"""Polls between two reviews. They replace a clock, since a pause of this process is not the fault of a peer."""
POLLS_PER_SPILL = 5
SPILL_DIVISOR = 40
"""Data is spilled if less than this fraction of it has moved: the pace of SLOW_DIVISOR, but judged much sooner."""
SLOW_DIVISOR = 4
"""A grant is slow if less than this fraction of it moved between two reviews: it would take over 2 s."""
STEADY_BYTES = 16 * 1024
"""A peer that moves this much for each review is never disconnected."""
SAVED_REVIEWS_MAX = 10
"""What it moves beyond that counts for this many later reviews, since TCP advances in bursts."""


class GrantOwner(Protocol):
    """The connection that a grant belongs to."""

    def measure_unread(self) -> None:
        """Resize the grant of its unread replies."""

    def moved_bytes(self, grant: MemoryGrant) -> int | None:
        """Return a number that grows as its peer sends or reads this memory. None: it does not depend on the peer."""

    def spill(self, grant: MemoryGrant, space: SpillSpace) -> None:
        """Move the data that its peer is sending or reading to a file, if possible, and release the grant."""

    def evict(self, slow_reviews: float) -> bool:
        """Disconnect its peer, if it has been slow for too long. Returns whether it did."""


class MemoryGrant:
    """The memory of one request or reply, or its place among those that wait."""

    __slots__ = (
        "goes_first",
        "is_aside",
        "kept_until",
        "moved_bytes",
        "on_invited",
        "owner",
        "pool",
        "size",
        "slow_reviews",
        "timer",
    )

    def __init__(self, pool: MemoryPool, owner: GrantOwner) -> None:
        self.pool = pool
        self.owner = owner
        self.kept_until: float | None = None
        """The time until which the grant outlasts its connection. None: it ends with the connection."""
        self.size = 0
        self.goes_first = False
        """Whether it goes before those that wait: it was invited, or has got memory already."""
        self.on_invited: list[Callable[[], None]] = []
        """The callbacks for its invitation. Not empty while it waits."""
        self.timer: asyncio.TimerHandle | None = None
        """A timer that the owner may set. It is cancelled when the wait ends."""
        self.is_aside = False
        self.moved_bytes: int | None = None
        """The progress of the peer at the last review."""
        self.slow_reviews = 0.0
        """By how many reviews its peer lags behind one that moves STEADY_BYTES."""

    def take(self, size: int) -> bool:
        """Grow to at least `size`, if the pool allows it. Returns whether it has that size now."""
        if size > self.size:
            if not self.pool.can_grant(self):
                return False
            self.pool.resize(self, size)
        self.goes_first = True
        for on_invited in self.pool.end_wait(self):
            self.pool.loop.call_soon(on_invited)
        return True

    def release(self) -> None:
        """Give up its memory, its invitation and its wait."""
        self.pool.resize(self, 0)
        self.pool.end_wait(self)


class MemoryPool:
    """One part of a budget."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.limit = UNLIMITED_BYTES
        self.used_bytes = 0
        self.is_short = False
        """Whether a new call may find no memory."""
        self.waits = 0
        """Number of waits so far that more memory would have shortened."""
        self.is_capped = False
        """Whether an option sets its limit, and not the size of the memory."""
        self.is_ample = False
        """Whether the process has the memory for all that its limits admit."""
        self.spill_space: SpillSpace | None = None
        self.waiting: dict[MemoryGrant, int] = {}
        """The waiting grants, each with the size that it needs."""
        self.unread: dict[GrantOwner, None] = {}
        """The owners whose grants shrink without an event."""
        self._holders: dict[MemoryGrant, None] = {}
        self._aside_bytes = 0
        self._fair_queue = FairQueue[MemoryGrant]()
        self._invited: dict[MemoryGrant, tuple[int, float]] = {}
        """The invited grants, each with its size and the time until which that is kept."""
        self._invited_bytes = 0
        self._polls = 0
        self._moved_bytes: dict[MemoryGrant, int | None] = {}
        """The progress of each grant's peer at the last `spill_slow`."""
        self._measured_at = -inf
        self._is_polling = self._is_inviting = False

    def can_grant(self, grant: MemoryGrant) -> bool:
        if self.is_short and self.loop.time() > self._measured_at:
            self._measure()
        if not grant.goes_first:
            return not self.is_short
        own_bytes = 0 if grant.is_aside else grant.size
        return self.used_bytes - self._aside_bytes - own_bytes < self.limit

    def resize(self, grant: MemoryGrant, size: int) -> None:
        """Set the size of a grant, even beyond the limit: for memory that is in use already."""
        if grant.is_aside:
            grant.is_aside = 0 < size <= grant.size
            self._aside_bytes += (size if grant.is_aside else 0) - grant.size
        self.used_bytes += size - grant.size
        grant.size = size
        if size:
            self._holders[grant] = None
        else:
            self._holders.pop(grant, None)
            self._moved_bytes.pop(grant, None)
            grant.moved_bytes, grant.slow_reviews = None, 0
        self._update()

    def wait(self, grant: MemoryGrant, size: int, caller: Hashable, on_invited: Callable[[], None]) -> None:
        """Release a grant that found no memory, and call `on_invited` when it should ask again."""
        if not grant.on_invited:
            if grant.goes_first:
                self._fair_queue.add(grant, 1, grant)
            else:
                self._fair_queue.add(caller, size, grant)
            grant.release()
            self.waiting[grant] = size
            self.waits += not self.is_capped
        grant.on_invited.append(on_invited)
        self._update()

    def end_wait(self, grant: MemoryGrant) -> list[Callable[[], None]]:
        """End the wait or the invitation of a grant, and return the callbacks that have not run."""
        callbacks, grant.on_invited = grant.on_invited, []
        if grant.timer is not None:
            grant.timer.cancel()
            grant.timer = None
        if callbacks or grant in self._invited:
            self.waiting.pop(grant, None)
            self._invited_bytes -= self._invited.pop(grant, (0, 0.0))[0]
            self._update()
        return callbacks

    @property
    def _is_full(self) -> bool:
        return self.used_bytes - self._aside_bytes + self._invited_bytes >= self.limit

    def _update(self) -> None:
        self.is_short = bool(self.waiting) or self._is_full
        if self.waiting and not self._is_inviting and not self._is_full:
            self._is_inviting = True
            self.loop.call_soon(self._invite)
        if not self._is_polling and (self.is_short or self._invited):
            self._is_polling = True
            self.loop.call_later(POLL_S, self._poll)

    def _invite(self) -> None:
        self._is_inviting = False
        while self.waiting and not self._is_full:
            grant = self._fair_queue.pop()
            if (size := self.waiting.get(grant)) is None:
                continue
            callbacks = self.end_wait(grant)
            grant.goes_first = True
            self._invited[grant] = size, self.loop.time() + INVITED_S
            self._invited_bytes += size
            self._update()
            for on_invited in callbacks:
                on_invited()

    def _measure(self) -> None:
        self._measured_at = self.loop.time()
        for owner in [*self.unread]:
            owner.measure_unread()

    def _poll(self) -> None:
        self._is_polling = False
        self._measure()
        for grant, (_, kept_until) in [*self._invited.items()]:
            if kept_until <= self._measured_at:
                self.end_wait(grant)
        if not self.waiting:
            self._fair_queue = FairQueue()  # without those whose wait has ended early
        self._polls += 1
        if not self._polls % POLLS_PER_SPILL:
            self.spill_slow()
        if not self._polls % POLLS_PER_REVIEW:
            self.review()
        self._update()

    def spill_slow(self) -> None:
        """Move the data of slow peers out of memory, if calls wait."""
        if self.spill_space is None:
            return
        earlier = self._moved_bytes
        self._moved_bytes = {each: each.owner.moved_bytes(each) for each in self._holders}
        for grant, now in [*self._moved_bytes.items()] if self.waiting else ():
            before = earlier.get(grant)
            if before is not None and now is not None and abs(now - before) * SPILL_DIVISOR < grant.size:
                grant.owner.spill(grant, self.spill_space)

    def review(self) -> None:
        """Set slow grants aside. If the rest of them fills half of the pool while others wait, evict some."""
        blocking = []
        for grant in self._holders:
            before, now = grant.moved_bytes, grant.owner.moved_bytes(grant)
            grant.moved_bytes = now or 0
            if before is None:
                continue
            moved = abs((now or 0) - before)
            if now is not None:
                grant.slow_reviews = max(grant.slow_reviews + 1 - moved / STEADY_BYTES, -SAVED_REVIEWS_MAX)
            if moved * SLOW_DIVISOR < grant.size and not self._set_aside(grant) and now is not None:
                blocking.append(grant)
        blocking_bytes = sum(each.size for each in blocking)
        for grant in reversed(blocking):
            size, owner = grant.size, grant.owner
            is_harmful = 2 * blocking_bytes > self.limit and any(each.owner is not owner for each in self.waiting)
            if is_harmful and not self.is_ample and owner.evict(grant.slow_reviews):
                blocking_bytes -= size
        self._update()

    def may_stall(self, grant: MemoryGrant) -> bool:
        """Set a grant aside that will not move for a while. False: it does not fit, and would be in the way."""
        if not grant.size or self._set_aside(grant, is_forced=self.is_ample):
            self._update()
            return True
        return 2 * (self.used_bytes - self._aside_bytes) <= self.limit

    def fits_aside(self, size: int) -> bool:
        return not self._aside_bytes or self._aside_bytes + size <= self.limit

    def _set_aside(self, grant: MemoryGrant, *, is_forced: bool = False) -> bool:
        if not grant.is_aside and (is_forced or self.fits_aside(grant.size)):
            grant.is_aside = True
            self._aside_bytes += grant.size
        return grant.is_aside


class MemoryBudget:
    """The memory budget of one server. It is unlimited until `resize`."""

    def __init__(self) -> None:
        self.bytes_max = UNLIMITED_BYTES
        self.requests = MemoryPool()
        self.replies = MemoryPool()
        self.expected_frames: dict[Hashable, MemoryGrant] = {}
        """The invitations for skipped frames, by what a frame keeps when it is sent again. See `FrameGate`."""

    def resize(self, bytes_max: int, pool_bytes_max: int = UNLIMITED_BYTES, *, request_copies: int = 1) -> None:
        """`request_copies`: how many times its size a request takes while it is served."""
        self.bytes_max = bytes_max
        self.requests.limit = min(bytes_max // POOL_DIVISOR // request_copies, pool_bytes_max)
        self.replies.limit = min(bytes_max // POOL_DIVISOR, pool_bytes_max)
        for pool in (self.requests, self.replies):
            pool.is_capped = pool.limit == pool_bytes_max

    @property
    def used_bytes(self) -> int:
        return self.requests.used_bytes + self.replies.used_bytes

    @property
    def waiting(self) -> int:
        """Number of calls that wait for memory now."""
        return len(self.requests.waiting) + len(self.replies.waiting)

    @property
    def waits(self) -> int:
        """How often a call has had to wait because the process has too little memory."""
        return self.requests.waits + self.replies.waits
