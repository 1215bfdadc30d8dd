"""`ClaimTable`: the claims of all shards of a node, and the plain writes and reads that wait for them (T4, T5).

Invariants: `queues` has only tablets with a claim, so that one test spares all other requests. A claim ends with the
period in which it was made, and so do the queued writes that rely on it (T8).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import cycle
from time import monotonic
from typing import Protocol

from shardkv.errors import TransactionConflict
from shardkv.metrics import Span
from shardkv.transactions.footprint import contains
from shardkv.transport.loop import tick_of
from shardkv.wire.blocked_errors import still_locked
from shardkv.wire.transactions import Range
from shardkv_node.engine.writes.write_request import WriteRequest, Writes
from shardkv_node.ownership import ServingPeriod
from shardkv_node.writes.claims.queue import Claim, ClaimQueue, Purpose
from shardkv_node.writes.queued_write import QueuedWrite

WAIT_S = 1.5
"""How long a commit waits for its turn, and a plain request for a lock in doubt, or without a deadline."""
BRIEF_WAIT_S = 0.01
"""The wait of rows whose frame has those of other clients. The router then sends the refused ones alone."""
TIMER_ERROR_S = 0.002
"""A timer may fire this much too early."""
WAITS_KEPT = 256


class Groups(Protocol):
    """The committer, as the claims see it."""

    def in_flight_for(self, tablet: int) -> Sequence[Writes]: ...

    def after_group(self, call: Callable[[], None], tablet: int) -> None: ...

    def submit_first(self, items: Sequence[QueuedWrite]) -> None: ...

    def withdraw_queued(self, tablet: int) -> None: ...

    def hurry(self) -> None: ...


class ClaimTable:
    """The claims of one node. `time_ms`: the clock by which rows expire."""

    def __init__(self, groups: Groups, time_ms: Callable[[], int]) -> None:
        self._groups = groups
        self.time_ms = time_ms
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self.queues: dict[int, ClaimQueue] = {}
        """By tablet."""
        self.grants = 0
        self._changed: dict[int, None] = {}
        """Tablets whose queue advances at the end of this tick."""
        self._granted_writes: list[QueuedWrite] = []
        self._in_flight: tuple[Sequence[Writes], dict[int, Claim]] = ((), {})
        """A group, and what it writes in each tablet."""
        self._waits: deque[tuple[int, Span]] = deque(maxlen=WAITS_KEPT)
        """Recent times in which a request waited for a claim, with its tablet."""

    # Claims

    def add(self, period: ServingPeriod, claim: Claim) -> None:
        """Queue a claim. Its `decided` may run before this returns."""
        if not period.is_open:
            claim.decided(False)  # noqa: FBT003 - a callback
            return
        queue = self._queue_of(period.tablet)
        if writes := self._groups.in_flight_for(period.tablet):
            self._wait_for_group(queue, claim, writes)
        decision = queue.add(claim)
        if decision is None:
            self.note_waiter(period.tablet)
        else:
            self._report(claim, granted=decision)

    def note_waiter(self, tablet: int) -> None:
        """Note that a request starts to wait for a claim. Until the queue is empty, no FINISH of it lingers (T21)."""
        self.queues[tablet].has_had_waiters = True
        self._groups.hurry()

    async def acquire(
        self, period: ServingPeriod, claim: Claim, timeout_s: float = WAIT_S, *, is_brief: bool = False
    ) -> None:
        """Wait until a claim is granted. Raises TransactionConflict, and ShardFenced if the period ends.

        `is_brief`: wait only for BRIEF_WAIT_S, and say so in the conflict.
        """
        self.add(period, claim)
        if not claim.is_granted and claim in self.queues.get(period.tablet, ()):
            started, decided = monotonic(), asyncio.Event()
            claim.decided = lambda _: decided.set()
            end_wait = self._limit_wait(claim, min(timeout_s, BRIEF_WAIT_S) if is_brief else timeout_s)
            try:
                await decided.wait()
            finally:
                end_wait()
            self.note_wait(period.tablet, started)
        period.require_open()
        if not claim.is_granted:
            conflict = conflict_of(claim)
            conflict.detail |= {"is_brief": True} if is_brief else {}
            raise conflict

    def _limit_wait(self, claim: Claim, timeout_s: float) -> Callable[[], None]:
        """Refuse a claim after a time, or within WAIT_S if a lock in doubt is in its way. Returns what cancels that."""
        ends_at = self._loop.time() + timeout_s
        timer: asyncio.TimerHandle

        def on_timer() -> None:
            nonlocal timer
            left_s = ends_at - self._loop.time()
            if claim.is_in_doubt or left_s < TIMER_ERROR_S:
                self.refuse(claim)
            else:
                timer = self._loop.call_later(min(left_s, WAIT_S), on_timer)

        timer = self._loop.call_later(min(timeout_s, WAIT_S), on_timer)
        return lambda: timer.cancel()

    def barrier(
        self, period: ServingPeriod, start: bytes, stop: bytes | None, decided: Callable[[bool], None]
    ) -> Claim:
        """Claim a range for a snapshot (T17), as `add` does. Only the end of the period refuses it."""
        claim = Claim(Purpose.BARRIER, period.tablet, ranges=[(start, stop)], decided=decided)
        self.add(period, claim)
        return claim

    def restore(self, lock: Claim) -> None:
        """Hold a lock of an earlier period again (T7)."""
        lock.granted_at = monotonic()
        self._queue_of(lock.tablet).grant(lock)

    def release(self, claim: Claim) -> bool:
        """End a granted or waiting claim, unless it has ended. Returns whether it was held."""
        queue, was_held = self.queues.get(claim.tablet), claim.is_granted
        if queue is not None and claim in queue:
            queue.remove(claim)
            _end(claim)
            self.note_change(claim.tablet)
        return was_held

    def refuse(self, claim: Claim) -> None:
        """Refuse a claim if it still waits."""
        queue = self.queues.get(claim.tablet)
        if queue is not None and claim in queue and not claim.is_granted:
            self.release(claim)
            claim.decided(False)  # noqa: FBT003 - a callback

    def end_period(self, period: ServingPeriod) -> None:
        """End all claims on a shard. It calls nothing at once, because the caller is in the middle of a change."""
        queue = self.queues.pop(period.tablet, None)
        if queue is None:
            return
        self._groups.withdraw_queued(period.tablet)
        for claim in queue:
            claim.is_granted, claim.queue = False, None
            self._loop.call_soon(_end, claim)
        for claim in queue.waiting:
            self._loop.call_soon(claim.decided, False)  # noqa: FBT003 - a callback

    def is_locked(self, tablet: int, key: bytes) -> bool:
        """Return whether a transaction has a key locked exclusively, or keeps it from expiring."""
        queue = self.queues.get(tablet)
        if queue is None:
            return False
        return any(key in lock.exclusive for lock in queue.locks()) or any(key in each.alive for each in queue.holders)

    def set_doubt(self, lock: Claim, *, is_in_doubt: bool) -> None:
        """Note whether a lock may last long. The claims that wait for it then let others pass (T28)."""
        if lock.is_in_doubt != is_in_doubt:
            lock.is_in_doubt = is_in_doubt
            self.reconsider(lock)

    def reconsider(self, lock: Claim) -> None:
        """Decide again about the claims that wait for a lock, since it will last longer or shorter than expected."""
        if lock.queue is not None:
            lock.queue.reconsider(lock)
            self.note_change(lock.tablet)

    # Rows beyond their time (T26)

    def holders_in_range(self, tablet: int, span: Range) -> list[Claim]:
        """Return the claims that keep a row of a range alive beyond its time."""
        queue, now_ms = self.queues.get(tablet), self.time_ms()
        overdue = () if queue is None else queue.overdue(now_ms)
        return [claim for claim in overdue if any(contains(span, key) for key in claim.overdue_keys(now_ms))]

    def holders_of_absent_rows(self, reader: Claim, keys: set[bytes], ranges: Sequence[Range]) -> list[Claim]:
        """Return the claims of other calls that still need a row which `reader` has found expired.

        `keys`, `ranges`: what it has read. Sets its `obstacle`.
        """
        queue = self.queues.get(reader.tablet)
        if queue is None or not queue.keeps_rows_alive:
            return []
        now_ms = self.time_ms()
        holders = []
        for claim in queue.overdue(now_ms):
            if claim is reader or (claim.purpose is Purpose.RESERVATION and claim.owner == reader.owner):
                continue
            for key in claim.overdue_keys(now_ms):
                if key not in reader.alive and (key in keys or any(contains(span, key) for span in ranges)):
                    reader.obstacle = key
                    self.set_doubt(reader, is_in_doubt=claim.is_in_doubt)
                    holders.append(claim)
                    break
        return holders

    def end_later_calls(self, holders: Sequence[Claim], started_at: float) -> list[Claim]:
        """End the reservations of calls that started after a time, and return the other claims.

        So a request waits only for a fixed set of calls, and no two calls wait for each other.
        """
        for claim in holders:
            if claim.purpose is Purpose.RESERVATION and claim.called_at > started_at:
                self.release(claim)
        return [claim for claim in holders if claim.is_granted]

    def note_change(self, tablet: int) -> None:
        """Decide about the waiting claims of a tablet again, at the end of the tick."""
        queue = self.queues.get(tablet)
        if queue is not None and queue.waiting:
            if not self._changed:
                self._tick.defer(self._advance)
            self._changed[tablet] = None
        elif not queue:
            self.queues.pop(tablet, None)

    def _queue_of(self, tablet: int) -> ClaimQueue:
        queue = self.queues.get(tablet)
        if queue is None:
            queue = self.queues[tablet] = ClaimQueue()
        return queue

    def _advance(self) -> None:
        changed, self._changed = self._changed, {}
        for tablet in changed:
            queue = self.queues.get(tablet)
            decided = [] if queue is None else queue.advance()
            if not queue:
                self.queues.pop(tablet, None)
            for claim, granted in decided:
                self._report(claim, granted=granted)
        if self._granted_writes:
            writes, self._granted_writes = self._granted_writes, []
            self._groups.submit_first(writes)

    def _report(self, claim: Claim, *, granted: bool) -> None:
        self.grants += 1
        claim.number, claim.granted_at = self.grants, monotonic()
        claim.decided(granted)

    # Plain writes

    def _wait_for_group(self, queue: ClaimQueue, claim: Claim, writes: Sequence[Writes]) -> None:
        """Let a new claim wait for the group in flight, if they clash. Later groups pass `admit`."""
        if self._in_flight[0] is not writes:
            self._in_flight = writes, _claims_of(writes)
            self._groups.after_group(partial(self._forget_group, writes), claim.tablet)
        written = self._in_flight[1].get(claim.tablet)
        if written is not None and not written.is_granted and claim.clash(written):
            queue.grant(written)
            self._groups.after_group(partial(self._end_write, written), claim.tablet)

    def _forget_group(self, writes: Sequence[Writes]) -> None:
        if self._in_flight[0] is writes:
            self._in_flight = (), {}

    def _end_write(self, written: Claim) -> None:
        self.release(written)

    def admit(self, items: Sequence[QueuedWrite]) -> list[QueuedWrite]:
        """Return the writes that may be in the next group. The others wait, and are submitted again."""
        kept: list[QueuedWrite] = []

        def is_blocked(claim: Claim) -> bool:
            # Writes that are about to be granted keep their turn.
            return self.queues[claim.tablet].blocks_write(claim, behind_writes=claim.tablet in self._changed)

        for batch in items:
            if batch.is_claimed or not any(map(is_blocked, self._claims_needed(batch.write))):
                kept.append(batch)
                continue
            for item in batch.apart():
                claim = next(filter(is_blocked, self._claims_needed(item.write)), None)
                if claim is None:
                    kept.append(item)
                else:
                    self._divert(item, claim)
        return kept

    def _claims_needed(self, write: Writes) -> list[Claim]:
        """Return a claim on all keys of a write or batch, for each of its tablets that has other claims.

        The keys of conditions are exclusive too: a write may find one expired that another claim has found alive.
        """
        tablets = self.queues.keys() & write.tablets
        keys = set(write.touched_keys) if tablets else set()
        return [Claim(Purpose.WRITE, tablet, exclusive=keys) for tablet in tablets]

    def _divert(self, item: QueuedWrite, claim: Claim) -> None:
        """Let a single write wait for its claim."""
        write = item.write
        assert isinstance(write, WriteRequest)
        started, done = monotonic(), write.done
        end_wait = self._limit_wait(claim, self.wait_s(item.deadline, is_brief=item.waits_briefly))

        def on_done(write: WriteRequest) -> None:
            self.release(claim)
            if done is not None:
                done(write)

        def on_decided(granted: bool) -> None:  # noqa: FBT001 - a callback
            claim.decided = lambda _: None  # a cycle would keep the values until the next collection
            end_wait()
            self.note_wait(write.tablet, started)
            if granted:
                item.is_claimed = True
                write.done = on_done
                self._granted_writes.append(item)
            else:
                write.fail(still_locked(claim.obstacle))

        claim.decided = on_decided
        self.queues[write.tablet].add_write(claim)
        self.note_waiter(write.tablet)

    # Plain reads

    def new_wait(self, deadline: float | None = None, *, is_brief: bool = False) -> LockWait:
        """Start the wait of a read. It ignores most locks that are granted from now on."""
        return LockWait(self, self.wait_s(deadline, is_brief=is_brief))

    def wait_s(self, deadline: float | None, *, is_brief: bool = False) -> float:
        """Return how long a request with this deadline may wait for claims."""
        wait_s = WAIT_S if deadline is None else deadline - self._loop.time()
        return min(wait_s, BRIEF_WAIT_S) if is_brief else wait_s

    def note_wait(self, tablet: int, started: float) -> None:
        self._waits.append((tablet, (started, monotonic())))

    def recent_waits(self, tablets: Collection[int]) -> list[Span]:
        """Return the recent times in which some request waited for a claim on these tablets. They do not overlap."""
        spans: list[Span] = []
        for start, stop in sorted(span for tablet, span in self._waits if tablet in tablets):
            if spans and start <= spans[-1][1]:
                spans[-1] = spans[-1][0], max(stop, spans[-1][1])
            else:
                spans.append((start, stop))
        return spans

    def check_invariants(self) -> None:
        """Assert the invariants of each queue, and that there is none without a claim. For tests."""
        for tablet, queue in self.queues.items():
            assert queue, f"tablet {tablet} has an empty queue of claims"
            queue.check_invariants(is_advanced=tablet not in self._changed)


class LockWait:
    """The wait of one read, scan or count for exclusive locks (T5) and for rows beyond their time (T26).

    Check for those after reading: a row may expire in between.
    """

    def __init__(self, table: ClaimTable, wait_s: float) -> None:
        self._table = table
        self._since = table.grants
        self._started_at = asyncio.get_running_loop().time()
        self._left_s = wait_s

    @property
    def is_over(self) -> bool:
        """Whether the request may not wait any longer."""
        return self._left_s <= 0

    def locked_rows(self, tablets: Sequence[int | None], keys: Sequence[bytes]) -> dict[int, Claim]:
        """Return the places of the rows that must wait, each with its lock."""
        queues = self._table.queues
        found: dict[int, Claim] = {}
        for tablet in queues.keys() & tablets:
            queue = queues[tablet]
            for lock in queue.locks_for_reads(self._since, keys):
                if not lock.exclusive.isdisjoint(keys):
                    rows = enumerate(zip(tablets, keys, strict=True))
                    found.update((at, lock) for at, row in rows if row[0] == tablet and row[1] in lock.exclusive)
            if queue.keeps_rows_alive and (overdue := queue.overdue(now_ms := self._table.time_ms())):
                found |= self._overdue_rows(overdue, now_ms, tablets, keys)
        return found

    def _overdue_rows(
        self, claims: Sequence[Claim], now_ms: int, tablets: Sequence[int | None], keys: Sequence[bytes]
    ) -> dict[int, Claim]:
        found: dict[int, Claim] = {}
        for claim in claims:
            met = {key for key in claim.alive.keys() & keys if claim.alive[key][2] <= now_ms}
            places = [at for at, key in enumerate(keys) if key in met and tablets[at] == claim.tablet] if met else []
            if places and self._table.end_later_calls([claim], self._started_at):
                found |= dict.fromkeys(places, claim)
        return found

    def for_range(self, tablets: Sequence[int], start: bytes, stop: bytes | None) -> asyncio.Future[None] | None:
        """Return what to wait for before reading a range again; None: it is not locked. Raises ShardFenced."""
        queues = self._table.queues
        for tablet in queues.keys() & tablets:
            locks = queues[tablet].locks_for_reads(self._since, ranges=[(start, stop)])
            locks = [lock for lock in locks if lock.exclusive_key_in(start, stop)]
            holders = self._table.holders_in_range(tablet, (start, stop))
            if locks := locks or self._table.end_later_calls(holders, self._started_at):
                if self.is_over:
                    raise still_locked()
                return self.for_lock(locks[0])
        return None

    def for_lock(self, lock: Claim) -> asyncio.Future[None]:
        """Return a future that completes when the lock has ended, or the wait is over, or after WAIT_S."""
        loop, started = asyncio.get_running_loop(), monotonic()
        ended: asyncio.Future[None] = loop.create_future()

        def end() -> None:
            timer.cancel()
            self._left_s -= monotonic() - started
            self._table.note_wait(lock.tablet, started)
            if not ended.done():
                ended.set_result(None)

        def give_up() -> None:
            lock.on_end.remove(end)
            if lock.is_in_doubt or self._left_s <= WAIT_S:
                self._left_s = 0
            end()

        timer = loop.call_later(min(self._left_s, WAIT_S), give_up)
        lock.on_end.append(end)
        self._table.note_waiter(lock.tablet)
        return ended


def _end(claim: Claim) -> None:
    calls, claim.on_end = claim.on_end, []
    for call in calls:
        call()


def _claims_of(writes: Sequence[Writes]) -> dict[int, Claim]:
    """Return one claim for each tablet, on the keys of these writes."""
    tablets = {tablet for write in writes for tablet in {*write.tablets}}
    claims = {tablet: Claim(Purpose.WRITE, tablet) for tablet in tablets}
    for write in writes:
        for tablet, key in zip(cycle(write.tablets), write.touched_keys):  # one tablet for all keys, or one for each
            claims[tablet].exclusive.add(key)
    return claims


def conflict_of(claim: Claim) -> TransactionConflict:
    """Return the error for a claim that was refused."""
    cause = "locked by a commit that is in doubt" if claim.is_in_doubt else "in use by another transaction or write"
    return TransactionConflict(
        f"The key {claim.obstacle[:40]!r} is {cause}. Nothing was written.",
        detail={"key": claim.obstacle} | ({"in_doubt": True} if claim.is_in_doubt else {}),
        hint="Run the transaction again.",
    )
