"""Group commit on the event loop: writes that arrive while a group is synced form the next group.

Invariants: at most one group is between log and apply; groups are applied in the order they were logged; a write is
acknowledged only after its group was applied, and with durability `always` only after it was synced. A barrier is
reached when all writes submitted before it are answered.

While the store is stalled or slows down writers, writes wait in a queue of bounded size. If the queue makes no progress
for STALLED_AFTER_S, the newest writes are refused, before they had any effect, until it is much shorter than the limit
on unanswered requests of a connection. Otherwise the server would stop reading the connections of routers, and reads
could not be served.

A failed write or sync of the log is fatal: `on_fatal` runs, and the affected writes end in OutcomeUnknown. It is also
fatal if a logged group cannot be applied: memory and log then differ, and only recovery can fix that.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from shardkv.errors import DeadlineExceeded, InvalidArgument, OutcomeUnknown, Overloaded, ShardKVError, StorageError
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.transport.admission import overloaded
from shardkv.transport.loop import tick_of
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup, WriteRequest

log = logging.getLogger(__name__)

QUEUED_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of the queue. Further writes are refused."""
WRITE_BYTES = 512
OPERATION_BYTES = 64
"""Approximate memory for a queued write and for each of its operations, in addition to keys and values."""
STALLED_AFTER_S = 0.25
"""Time without progress after which the queue counts as stalled."""
STALLED_QUEUE_DIVISOR = 4
"""A stalled queue may hold this fraction (1/4) of the unanswered requests allowed on a connection."""
GROUP_REQUESTS_DIVISOR = 2
"""A group may hold this fraction (1/2) of the unanswered requests allowed on a connection, because its sync may be
slow."""
GROUP_BYTES = 8 * 1024 * 1024
"""Approximate maximum size of a group. It bounds the duration of a sync, for which all later writes wait."""

_Queued = tuple["WriteRequest | PlainWrites | _Barrier", int, int]
"""A queued item, its number of writes, and its size in bytes."""


class _Barrier:
    """Separates the writes before and after it in the queue, so that they are never in the same group."""

    __slots__ = ("reached",)

    def __init__(self, reached: Callable[[], None]) -> None:
        self.reached = reached


class Committer:
    """Commits the writes of a store. `on_fatal` runs when the store can accept no more writes."""

    def __init__(
        self, store: Store, *, on_fatal: Callable[[StorageError], None], limits: Limits = DEFAULT_LIMITS
    ) -> None:
        self._stalled_writes_max = limits.requests_in_flight_max // STALLED_QUEUE_DIVISOR
        self._stalled_bytes_max = min(limits.bytes_in_flight_max, QUEUED_BYTES_MAX) // STALLED_QUEUE_DIVISOR
        self._group_writes_max = max(1, limits.requests_in_flight_max // GROUP_REQUESTS_DIVISOR)
        self._backlogged_since = 0.0
        self._backlogged_group = -1
        """Number of groups when the queue was first seen over its limits. While it is unchanged, there is no
        progress."""
        self._shed_scheduled = False
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._on_fatal = on_fatal
        self._queue: deque[_Queued] = deque()
        self._queued = 0
        """Number of writes in the queue."""
        self._queued_bytes = 0
        self._busy = False
        """Whether a group is between log and apply."""
        self._must_sync = store.options.durability == "always"
        self._form_scheduled = False
        store.maintenance.on_progress = self._schedule
        self.groups = 0
        self.writes = 0

    @property
    def idle(self) -> bool:
        """Whether no write is queued or between log and apply."""
        return not self._busy and not self._queue

    def submit(self, write: WriteRequest, deadline: float | None) -> None:
        """Queue a write. Its `done` runs when it was applied or has failed. `deadline` is an absolute `loop.time()`.

        Raises Overloaded, and the errors with which the store refuses writes.
        """
        write.deadline = deadline
        self._submit(write, 1, _size_of(write.keys, write.values) + WRITE_BYTES)

    def submit_plain(self, writes: PlainWrites) -> None:
        """Queue plain writes. If nothing is waiting and the store is ready, they are committed immediately.

        A failure is reported for each write that `apart` returns. Raises the errors of `submit`; then none is queued.
        """
        if not self._busy and not self._queue and self._store.admission.ready():
            self._commit([writes], is_ready=True)
        else:
            count = writes.count
            self._submit(writes, count, _size_of(writes.keys, writes.values) + WRITE_BYTES * count)

    def barrier(self, reached: Callable[[], None]) -> None:
        """Call `reached` when the `done` of every write submitted before has run. This may be immediately."""
        if self.idle:
            reached()
        else:
            self._queue.append((_Barrier(reached), 0, 0))

    def _submit(self, write: WriteRequest | PlainWrites, count: int, size: int) -> None:
        refusal = self._store.admission.refusal(deletes_only=True)  # puts are checked when their group is formed
        if refusal is not None:
            if self._store.health.poisoned:
                self._on_fatal(refusal)
            raise refusal
        if self._queued_bytes >= self._stalled_bytes_max or self._queued + count > self._stalled_writes_max:
            self._check_backlog(size)
        self._queue.append((write, count, size))
        self._queued += count
        self._queued_bytes += size
        self._schedule()

    @property
    def _is_backlogged(self) -> bool:
        """Whether the queue is over the limits for a stalled queue. A single write is always allowed."""
        waiting = self._queued
        return waiting > self._stalled_writes_max or (waiting > 1 and self._queued_bytes > self._stalled_bytes_max)

    def _check_backlog(self, size: int) -> None:
        """Raise Overloaded if the long queue is stalled, or has no room for `size` more bytes."""
        stalled_s = self._stalled_s()
        if stalled_s >= STALLED_AFTER_S or self._queued_bytes + size > QUEUED_BYTES_MAX:
            raise self._overloaded(stalled_s)
        if not self._shed_scheduled:
            self._shed_scheduled = True
            self._loop.call_later(STALLED_AFTER_S, self._shed)

    def _stalled_s(self) -> float:
        """Return for how many seconds the long queue has made no progress."""
        now = monotonic()
        if self._backlogged_group != self.groups:
            self._backlogged_group, self._backlogged_since = self.groups, now
        return now - self._backlogged_since

    def _shed(self) -> None:
        """Refuse the newest writes of a stalled queue, down to its limits. If it is not stalled yet, check again
        later."""
        self._shed_scheduled = False
        stalled_s = self._stalled_s()
        if stalled_s < STALLED_AFTER_S:
            if self._is_backlogged:
                self._shed_scheduled = True
                self._loop.call_later(STALLED_AFTER_S - stalled_s, self._shed)
            return
        refusal = self._overloaded(stalled_s)
        barriers: list[_Queued] = []
        while self._is_backlogged:
            write, count, size = self._queue.pop()
            if isinstance(write, _Barrier):
                barriers.append((write, count, size))
            elif isinstance(write, PlainWrites):
                self._queue += self._split(write, count, size)
            else:
                self._queued -= 1
                self._queued_bytes -= size
                _complete(write, refusal)
        self._queue.extend(reversed(barriers))

    def _overloaded(self, stalled_s: float) -> Overloaded:
        """Return the refusal. It suggests to retry after the time for which the queue has been stalled so far."""
        return overloaded(
            f"{self._queued} writes of {self._queued_bytes} bytes are waiting for the disk on this node.",
            retry_after_s=max(STALLED_AFTER_S, stalled_s),
        )

    def _schedule(self) -> None:
        if not self._form_scheduled and not self._busy and self._queue:
            self._form_scheduled = True
            self._tick.defer(self._form_group)

    def _form_group(self) -> None:
        """Form a group from the queue and commit it."""
        self._form_scheduled = False
        if self._busy or not self._queue or self._store.admission.stalled:
            return
        delay_s = self._store.admission.delay_s()
        if delay_s:
            self._form_scheduled = True
            self._loop.call_later(delay_s, self._form_group)
            return
        writes = self._take_writes()
        if writes:
            self._commit(writes)
        else:
            self._schedule()

    def _commit(self, writes: list[WriteRequest | PlainWrites], *, is_ready: bool = False) -> None:
        """Log these writes as one group, then sync and apply it. `is_ready`: the store is known to be ready."""
        try:
            group = self._store.writer.log_group(writes, is_ready=is_ready)
        except (StorageError, InvalidArgument) as error:
            self._fail_writes(writes, error)
            return
        except Exception as error:
            log.exception("group_failed writes=%d", len(writes))
            self._fail_writes(writes, OutcomeUnknown(f"The write failed inside the node: {error!r}."))
            return
        self.groups += 1
        self.writes += group.made
        self._busy = True
        if self._must_sync and group.rows:
            self._store.log.start_sync(partial(self._synced, group), may_block=True)
        else:
            self._apply(group)

    def _take_writes(self) -> list[WriteRequest | PlainWrites]:
        """Take the writes of the next group from the queue. Writes past their deadline fail."""
        now, remaining_bytes, remaining_writes = self._loop.time(), GROUP_BYTES, self._group_writes_max
        queue = self._queue
        writes: list[WriteRequest | PlainWrites] = []
        while queue and remaining_bytes > 0 and remaining_writes > 0:
            write, count, size = queue.popleft()
            if isinstance(write, _Barrier):
                if writes:
                    queue.appendleft((write, count, size))
                    break
                write.reached()
                continue
            is_late = write.deadline is not None and write.deadline <= now
            if is_late and isinstance(write, PlainWrites):
                queue.extendleft(reversed(self._split(write, count, size)))
                continue
            remaining_writes -= count
            remaining_bytes -= size
            self._queued -= count
            self._queued_bytes -= size
            if isinstance(write, WriteRequest) and is_late:
                _complete(write, DeadlineExceeded("The deadline passed while the write waited on its node."))
            else:
                writes.append(write)
                if isinstance(write, WriteRequest) and write.logs_value:
                    remaining_bytes -= self._store.value_bytes(write.tablet, write.keys[0])
        if not self._queue:
            self._backlogged_group = -1
        return writes

    def _synced(self, group: WriteGroup, error: StorageError | None) -> None:
        if error is None:
            self._apply(group)
        else:
            self._busy = False
            self._fail_writes(group.writes, error)

    def _apply(self, group: WriteGroup) -> None:
        """Apply a logged group. Writes that its callbacks submit are queued."""
        try:
            self._store.writer.apply_group(group)
        except Exception as error:  # noqa: BLE001 - after any error, the node must not continue
            self._on_fatal(StorageError(f"A group that was logged could not be applied: {error!r}."))
            return
        finally:
            self._busy = False
        if self._queue:
            self._schedule()

    def _fail_writes(self, writes: Sequence[WriteRequest | PlainWrites], error: ShardKVError) -> None:
        """Fail the writes of a group that was not logged or not synced."""
        for write in writes:
            _complete(write, error)
        if self._store.health.poisoned and isinstance(error, StorageError):
            self._on_fatal(error)
        else:
            self._schedule()

    def _split(self, writes: PlainWrites, count: int, size: int) -> list[_Queued]:
        """Split plain writes into single queued writes, with the same total size."""
        single_writes = writes.apart()  # a write to several tablets becomes one for each
        self._queued += len(single_writes) - count
        share, rest = divmod(size, len(single_writes))
        return [(write, 1, share + rest * (place == 0)) for place, write in enumerate(single_writes)]


def _size_of(keys: Sequence[bytes], values: Sequence[bytes]) -> int:
    return sum(map(len, keys)) + sum(map(len, values)) + OPERATION_BYTES * len(keys)


def _complete(write: WriteRequest | PlainWrites, error: ShardKVError) -> None:
    for one in write.apart() if isinstance(write, PlainWrites) else (write,):
        one.error = error
        if one.done is not None:
            one.done(one)
