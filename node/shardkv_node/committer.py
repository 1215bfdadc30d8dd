"""Group commit on the event loop: writes that arrive while a group is synced form the next group.

Invariants: at most one group is between log and apply; groups are applied in the order they were logged; a write is
acknowledged only after its group was applied, and with durability `always` only after it was synced. A barrier is
reached when all writes submitted before it are answered.

While the store is stalled or slows down writers, writes wait in a `WriteQueue`.

A failed write or sync of the log is fatal: `on_fatal` runs, and the affected writes end in OutcomeUnknown. It is also
fatal if a logged group cannot be applied: memory and log then differ, and only recovery can fix that.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial

from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardKVError, StorageError
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.transport.loop import tick_of
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup, WriteRequest
from shardkv_node.write_queue import WriteQueue, complete

log = logging.getLogger(__name__)


class Committer:
    """Commits the writes of a store. `on_fatal` runs when the store can accept no more writes."""

    def __init__(
        self, store: Store, *, on_fatal: Callable[[StorageError], None], limits: Limits = DEFAULT_LIMITS
    ) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._on_fatal = on_fatal
        self._queue = WriteQueue(limits, store.value_bytes)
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
        return not self._busy and not self._queue.items

    def submit(self, write: WriteRequest, deadline: float | None) -> None:
        """Queue a write. Its `done` runs when it was applied or has failed. `deadline` is an absolute `loop.time()`.

        Raises Overloaded, and the errors with which the store refuses writes.
        """
        write.deadline = deadline
        self._submit(write, 1)

    def submit_plain(self, writes: PlainWrites) -> None:
        """Queue plain writes. If nothing is waiting and the store is ready, they are committed immediately.

        A failure is reported for each write that `apart` returns. Raises the errors of `submit`; then none is queued.
        """
        if not self._busy and not self._queue.items and self._store.admission.ready():
            self._commit([writes], is_ready=True)
        else:
            self._submit(writes, writes.count)

    def barrier(self, reached: Callable[[], None]) -> None:
        """Call `reached` when the `done` of every write submitted before has run. This may be immediately."""
        if self.idle:
            reached()
        else:
            self._queue.add_barrier(reached)

    def _submit(self, write: WriteRequest | PlainWrites, count: int) -> None:
        refusal = self._store.admission.refusal(deletes_only=True)  # puts are checked when their group is formed
        if refusal is not None:
            if self._store.health.poisoned:
                self._on_fatal(refusal)
            raise refusal
        self._queue.add(write, count)
        self._schedule()

    def _schedule(self) -> None:
        if not self._form_scheduled and not self._busy and self._queue.items:
            self._form_scheduled = True
            self._tick.defer(self._form_group)

    def _form_group(self) -> None:
        """Form a group from the queue and commit it."""
        self._form_scheduled = False
        if self._busy or not self._queue.items or self._store.admission.stalled:
            return
        delay_s = self._store.admission.delay_s()
        if delay_s:
            self._form_scheduled = True
            self._loop.call_later(delay_s, self._form_group)
            return
        writes = self._queue.take()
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
        if self._queue.items:
            self._schedule()

    def _fail_writes(self, writes: Sequence[WriteRequest | PlainWrites], error: ShardKVError) -> None:
        """Fail the writes of a group that was not logged or not synced."""
        for write in writes:
            complete(write, error)
        if self._store.health.poisoned and isinstance(error, StorageError):
            self._on_fatal(error)
        else:
            self._schedule()
