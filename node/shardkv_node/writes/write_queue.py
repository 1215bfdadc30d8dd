"""`WriteQueue`: the writes of a node that wait for their group.

Ordinary writes are first come, first served. Those of bulk callers take turns, and fill up the groups. While there are
both, groups are small, since an ordinary write waits for the group in flight.

`LaneStages` keeps the queue short. If it makes no progress for STALLED_AFTER_S, the last writes are refused, before
they had any effect, until it is much shorter than the limit on unanswered requests of a connection. Otherwise the
server would stop reading the connections of routers, and reads could not be served.

Invariants: the writes of one caller leave in order; no write is in one group with a write from the other side of a
barrier; ordinary writes cannot starve bulk callers: for each group without a bulk write, one becomes ordinary. A write
that is in no group by its deadline is refused then.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from math import inf
from time import monotonic

from shardkv.errors import DeadlineExceeded, Overloaded, ShardFenced, ShardKVError, TryAgain
from shardkv.limits import Limits
from shardkv.transport.loop import Alarm
from shardkv.transport.serving.admission.fair_queue import FairQueue
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.stages import ROW_BYTES
from shardkv_node.writes.queued_write import QueuedWrite

WRITE_BYTES = 512
OPERATION_BYTES = 64
"""Approximate memory for a queued write and for each of its operations, in addition to keys and values."""
STALLED_AFTER_S = 0.25
"""Time without progress after which the queue counts as stalled."""
BULK_PATIENCE = 4
"""Factor by which that time is longer while bulk writes wait: they fill the queue of a healthy node too."""
STALLED_QUEUE_DIVISOR = 4
"""A stalled queue may hold this fraction (1/4) of the unanswered requests allowed on a connection."""
GROUP_REQUESTS_DIVISOR = 2
"""A group may hold this fraction (1/2) of the unanswered requests allowed on a connection, because its sync may be
slow."""
GROUP_BYTES = 8 * 1024 * 1024
"""Approximate maximum size of a group. It bounds the duration of a sync, for which all later writes wait."""
SHARED_GROUP_BYTES = 128 * 1024
"""The size up to which bulk writes fill a group, for SHARED_FOR_S after an ordinary write has met them. A single write
may be larger."""
SHARED_FOR_S = 10.0
EARLY_S = 0.002
EARLY_S_PER_WRITE = 1e-5
"""Writes are refused up to this much before their deadlines, so that a long queue is not searched for each one."""


class _Barrier:
    """Separates the writes before and after it in the queue, so that they are never in the same group."""

    __slots__ = ("reached",)

    def __init__(self, reached: Callable[[], None]) -> None:
        self.reached = reached


class WriteQueue:
    """The waiting writes of one store. `value_bytes`: returns the size of the value of a key in a tablet.

    `store_refusal`: returns why the store takes no writes now, if there is such a reason.
    """

    def __init__(
        self,
        limits: Limits,
        value_bytes: Callable[[int, bytes], int],
        store_refusal: Callable[[], ShardKVError | None] = lambda: None,
    ) -> None:
        self._store_refusal = store_refusal
        self._stalled_writes_max = limits.requests_in_flight_max // STALLED_QUEUE_DIVISOR
        self._stalled_bytes_max = limits.bytes_in_flight_max // STALLED_QUEUE_DIVISOR
        self._group_writes_max = max(1, limits.requests_in_flight_max // GROUP_REQUESTS_DIVISOR)
        self._backlogged_since = 0.0
        self._backlogged_group = -1
        """Number of groups when the queue was first seen over its limits. While it is unchanged, there is no
        progress. Each way into an empty queue resets it, since idle time is no stall."""
        self._shed_scheduled = False
        self._value_bytes = value_bytes
        self._loop = asyncio.get_running_loop()
        self._items: deque[QueuedWrite | _Barrier] = deque()
        """The ordinary writes and the barriers."""
        self.bulk = FairQueue[QueuedWrite]()
        """The writes of bulk callers. Only this class changes it."""
        self._bulk_bytes = 0
        self._shared_until = 0.0
        self._round: dict[Hashable, None] = {}
        """The bulk callers of `_merge_turns`, the next one first."""
        self.length = 0
        """Number of writes and barriers, including `bulk`."""
        self._queued_bytes = self._claimed_bytes = 0
        self._groups = 0
        self._withdrawn: set[int] = set()
        self._alarm = Alarm(self._refuse_late)

    def rows(self) -> int:
        """Return the size of the waiting writes, as a stage counts it."""
        return self._queued_bytes // ROW_BYTES

    def claimed_rows(self) -> int:
        """Return the size of the waiting writes that have a claim, as all steps of commits do."""
        return self._claimed_bytes // ROW_BYTES

    def add(self, item: QueuedWrite) -> None:
        """Queue a write or a batch. Raises Overloaded."""
        if not self.length:
            self._backlogged_group = -1
        item.size = size = queued_size(item)
        count = item.write.count
        if self._queued_bytes >= self._stalled_bytes_max or self.length + count > self._stalled_writes_max:
            self._check_backlog()
        if item.bulk_caller is None:
            self._items.append(item)
            if self._bulk_bytes:
                self._shared_until = self._loop.time() + SHARED_FOR_S
        else:
            self.bulk.add(item.bulk_caller, size, item)
            self._bulk_bytes += size
        self.length += count
        self._queued_bytes += size
        if item.is_claimed:
            self._claimed_bytes += size
        self._alarm.set(item.deadline or inf)

    def add_first(self, items: Sequence[QueuedWrite]) -> None:
        """Queue writes again that have waited elsewhere, ahead of all others. They are never refused for their size."""
        if not self.length:
            self._backlogged_group = -1
        for item in reversed(items):
            item.size = queued_size(item)
            self._items.appendleft(item)
            self.length += item.write.count
            self._queued_bytes += item.size
            if item.is_claimed:
                self._claimed_bytes += item.size
            self._alarm.set(item.deadline or inf)

    def take_back(self, other: WriteQueue) -> None:
        """Move all items of another queue ahead of those here. They are never refused for their size."""
        if not self.length:
            self._backlogged_group = -1
        while other._withdrawn:
            other._refuse_withdrawn()
        if any(isinstance(item, _Barrier) for item in self._items):
            other._end_turns()  # its bulk writes must stay ahead of the barrier
        elif other.bulk:
            self._merge_turns(other)
        self._shared_until = max(self._shared_until, other._shared_until)
        self._items.extendleft(reversed(other._items))
        self.length += other.length
        self._queued_bytes += other._queued_bytes
        self._claimed_bytes += other._claimed_bytes
        other._items, other.length, other._queued_bytes, other._claimed_bytes = deque(), 0, 0, 0
        self._alarm.set(other._alarm.at)
        other._alarm.cancel()

    def _merge_turns(self, other: WriteQueue) -> None:
        """Move the bulk writes of another queue ahead of those here.

        That forgets whose turn it was, which favors small writes. So one write becomes ordinary, by round robin.
        """
        waiting = other.bulk.callers
        self._round = {caller: None for caller in (*self._round, *waiting) if caller in waiting}
        chosen = next(iter(self._round))
        del self._round[chosen]
        returned = other.bulk.pop_all()
        first = next(place for place, item in enumerate(returned) if item.bulk_caller == chosen)
        other._items.append(returned.pop(first))
        writes = [item for item in self._items if isinstance(item, QueuedWrite)]
        assert len(writes) == len(self._items), "bulk writes would pass a barrier"
        promoted = [item for item in writes if item.bulk_caller is not None]
        self._items = deque(item for item in writes if item.bulk_caller is None)
        merged = returned + promoted + self.bulk.pop_all()
        for item in merged:
            self.bulk.add(item.bulk_caller, item.size, item)
        self._bulk_bytes, other._bulk_bytes = sum(item.size for item in merged), 0

    def add_barrier(self, reached: Callable[[], None]) -> None:
        """Call `reached` when the group after all writes so far is taken."""
        self._end_turns()
        self._items.append(_Barrier(reached))
        self.length += 1

    def _end_turns(self) -> None:
        """Queue all bulk writes as ordinary ones."""
        self._items += self.bulk.pop_all()
        self._bulk_bytes = 0

    def withdraw(self, tablet: int) -> None:
        """Refuse the queued writes to a tablet. One pass handles all tablets of a tick, before the next group."""
        if self.length:
            if not self._withdrawn:
                self._loop.call_soon(self._refuse_withdrawn)
            self._withdrawn.add(tablet)

    def _refuse_withdrawn(self) -> None:
        tablets, self._withdrawn = self._withdrawn, set()
        self._end_turns()
        for item in self._pop_if(lambda item: not tablets.isdisjoint(item.write.tablets)):
            item.write.fail(ShardFenced("The node stopped serving the shard while the write waited."))

    def _refuse_late(self) -> None:
        soon = self._loop.time() + EARLY_S + EARLY_S_PER_WRITE * (len(self._items) + len(self.bulk))

        def is_late(item: QueuedWrite) -> bool:
            return (item.deadline or inf) <= soon

        late_bulk = self.bulk.pop_if(is_late)  # some of their rows may have time left, and become ordinary
        self._bulk_bytes -= sum(item.size for item in late_bulk)
        self._items += late_bulk
        late = self._pop_if(is_late)
        self._alarm.set(min((item.deadline or inf for item in self.writes()), default=inf))
        cause = self._store_refusal() if late else None
        for item in late:
            item.write.fail(cause if isinstance(cause, TryAgain) else _too_late())

    def _pop_if(self, is_chosen: Callable[[QueuedWrite], bool]) -> list[QueuedWrite]:
        """Remove and return some of the ordinary writes. A chosen batch is split, and each write is judged alone."""
        kept = deque[QueuedWrite | _Barrier]()
        chosen = []
        for item in self._items:
            if isinstance(item, _Barrier) or not is_chosen(item):
                kept.append(item)
                continue
            for single in self._split(item):
                if is_chosen(single):
                    chosen.append(single)
                    self._count_out(single)
                else:
                    kept.append(single)
        self._items = kept
        return chosen

    def take(self) -> list[QueuedWrite]:
        """Take the writes of the next group from the queue. Writes past their deadline fail."""
        while self._withdrawn:
            self._refuse_withdrawn()
        now, remaining_bytes, remaining_writes = self._loop.time(), GROUP_BYTES, self._group_writes_max
        queue = self._items
        taken: list[QueuedWrite] = []
        unused_bytes = GROUP_BYTES - SHARED_GROUP_BYTES if now < self._shared_until else 0
        has_bulk = False
        while self.length and remaining_bytes > 0 and remaining_writes > 0:
            if not queue:
                if taken and self.bulk.next_size > remaining_bytes - unused_bytes:
                    break
                self._promote()
            item = queue.popleft()
            if isinstance(item, _Barrier):
                if taken:
                    queue.appendleft(item)
                    break
                self.length -= 1
                item.reached()
                continue
            write = item.write
            is_late = item.deadline is not None and item.deadline <= now
            if is_late and item.patience_of_rows:  # the other rows may have time left
                queue.extendleft(reversed(self._split(item)))
                continue
            remaining_writes -= self._count_out(item)
            remaining_bytes -= item.size
            if is_late:
                write.fail(_too_late())
                continue
            taken.append(item)
            has_bulk = has_bulk or item.bulk_caller is not None
            if write.logs_value:
                remaining_bytes -= self._value_bytes(write.tablets[0], write.keys[0])
        if self._bulk_bytes and not has_bulk:
            self._promote()
        self._groups += bool(taken)
        return taken

    def _count_out(self, item: QueuedWrite) -> int:
        """Subtract an item that has left the queue. Returns its number of writes."""
        count = item.write.count
        self.length -= count
        self._queued_bytes -= item.size
        if item.is_claimed:
            self._claimed_bytes -= item.size
        return count

    def _promote(self) -> None:
        """Queue the bulk write whose turn it is as an ordinary one, so that no later write passes it."""
        self._bulk_bytes -= self.bulk.next_size
        self._items.append(self.bulk.pop())

    @property
    def _is_backlogged(self) -> bool:
        """Whether the queue is over the limits for a stalled queue. A single write is always allowed."""
        waiting = self.length
        return waiting > self._stalled_writes_max or (waiting > 1 and self._queued_bytes > self._stalled_bytes_max)

    @property
    def _patience_s(self) -> float:
        """Time without progress after which writes are refused."""
        return STALLED_AFTER_S * (BULK_PATIENCE if self._bulk_bytes else 1)

    def _check_backlog(self) -> None:
        """Raise Overloaded if the long queue is stalled."""
        stalled_s = self._stalled_s()
        if stalled_s >= self._patience_s:
            raise self._overloaded(stalled_s)
        if not self._shed_scheduled:
            self._shed_scheduled = True
            self._loop.call_later(STALLED_AFTER_S, self._shed)

    def _stalled_s(self) -> float:
        """Return for how many seconds the long queue has made no progress."""
        now = monotonic()
        if self._backlogged_group != self._groups:
            self._backlogged_group, self._backlogged_since = self._groups, now
        return now - self._backlogged_since

    def _shed(self) -> None:
        """Refuse the last writes of a stalled queue, down to its limits. If it is not stalled yet, check again
        later."""
        self._shed_scheduled = False
        stalled_s = self._stalled_s()
        if stalled_s < self._patience_s:
            if self._is_backlogged:
                self._shed_scheduled = True
                self._loop.call_later(self._patience_s - stalled_s, self._shed)
            return
        refusal = self._overloaded(stalled_s)
        barriers: list[_Barrier] = []
        self._end_turns()
        while self._is_backlogged and self._items:
            item = self._items.pop()
            if isinstance(item, _Barrier):
                barriers.append(item)
            elif item.write.count > 1:  # its first writes may fit
                self._items += self._split(item)
            else:
                self._count_out(item)
                item.write.fail(refusal)
        self._items.extend(reversed(barriers))

    def _overloaded(self, stalled_s: float) -> Overloaded:
        """Return the refusal. It suggests to retry after the time for which the queue has been stalled so far."""
        return overloaded(
            f"{self.length} writes of {self._queued_bytes} bytes are waiting for the disk on this node.",
            retry_after_s=max(STALLED_AFTER_S, stalled_s),
        )

    def writes(self) -> list[QueuedWrite]:
        """Return the waiting writes, in no particular order."""
        return [item for item in (*self._items, *self.bulk) if isinstance(item, QueuedWrite)]

    def check_invariants(self) -> None:
        """Assert that the counters agree with the items. If they drift, writes are refused or never taken."""
        sizes = self._queued_bytes or self._claimed_bytes or self._bulk_bytes
        if not (self.length or sizes or self._items or self.bulk.callers):
            return
        writes = self.writes()
        barriers = len(self._items) + len(self.bulk) - len(writes)
        assert self.length == barriers + sum(item.write.count for item in writes), "a queue has a wrong length"
        assert self._queued_bytes == sum(item.size for item in writes), "a queue has a wrong size"
        assert self._bulk_bytes == sum(item.size for item in self.bulk), "bulk writes have a wrong size"
        assert self._claimed_bytes == sum(item.size for item in writes if item.is_claimed), "commits have a wrong size"

    def _split(self, item: QueuedWrite) -> list[QueuedWrite]:
        """Split a queued batch into single queued writes, with the same total size."""
        singles = item.apart()  # a write to several tablets becomes one for each
        self.length += len(singles) - item.write.count
        share, rest = divmod(item.size, len(singles))
        for single in singles:
            single.size = share
        singles[0].size += rest
        return singles


def _too_late() -> DeadlineExceeded:
    return DeadlineExceeded("The deadline passed while the write waited on its node.")


def queued_size(item: QueuedWrite) -> int:
    write = item.write
    return write.size + OPERATION_BYTES * len(write.keys) + WRITE_BYTES * write.count
