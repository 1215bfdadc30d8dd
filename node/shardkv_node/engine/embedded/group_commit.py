"""Group commit for threads: concurrent writes share one log write and one sync.

One thread leads: it logs, syncs and applies all queued writes, then passes the lead to the first thread that has queued
in the meantime. The mutex is free during the sync, so that others can read and queue. Each waiting write has its own
lock, its gate. When a group finishes, its threads are woken one by one, each by the previous one: the interpreter runs
only one at a time, so threads that woke together would only wait for it again.

Invariants:
  - at most one thread leads; while writes are queued, a thread leads, or the end of a pause will pass on the lead;
  - every write taken from the queue gets its result, `applied` or `error`, before its gate opens;
  - a thread that leaves `submit`, even by an exception, opens the gate it is responsible for.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

from shardkv.errors import ShardKVError, StorageError
from shardkv_node.engine.embedded.expiry_guard import ExpiryGuard
from shardkv_node.engine.embedded.fast_path import FastPutPath, StoreGate
from shardkv_node.engine.embedded.reservations import Reservations
from shardkv_node.engine.log.syncer import attempt
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest

GROUP_BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of a group, unless a single write is larger."""
WAIT_S = 0.5
"""Interval at which a thread that waits for a flush or compaction checks whether it can still finish."""


class _QueuedWrite:
    """A write in the queue, and how its thread waits."""

    __slots__ = ("gate", "leads", "opens", "write")

    def __init__(self, write: WriteRequest) -> None:
        self.write = write
        self.gate: threading.Lock | None = None
        """Locked while the thread waits. None: it is not waiting yet, or was interrupted."""
        self.opens: threading.Lock | None = None
        """The gate of the next write, which this thread opens when it leaves."""
        self.leads = False
        """Whether it was given the lead but has not started."""


class GroupCommit:
    """Group commit for one store.

    `tablet`: the target of `put`. `gate` protects the store. `progress`, a condition on its mutex, is notified when
    background work finishes.
    """

    def __init__(self, store: Store, tablet: int, gate: StoreGate, progress: threading.Condition) -> None:
        self._store = store
        self._fast_path = gate.fast_path = FastPutPath(store, tablet)
        self._store_gate = gate
        self._mutex = gate.mutex
        self._progress = progress
        self._idle = threading.Condition(gate.mutex)
        self._queue: list[_QueuedWrite] = []
        self._leading = False
        self._pauses = 0
        self._closed = False
        self._synced = store.options.durability == "always"
        self.reservations = Reservations(gate)
        self.guard = ExpiryGuard(store, gate, self.reservations, self.paused)
        self._reservations = self.reservations.queue

    def put(self, key: bytes, value: bytes) -> int:
        """Write one row immediately and without a group, if possible. Returns its version, or 0: then use `submit`.

        Requires: the mutex is not held; key and value have valid sizes. Raises `StorePoisoned`.
        """
        with self._mutex:
            if self._leading or self._pauses or self._closed or self._reservations:
                return 0
            if self._synced:
                return self._put_synced(key, value)
            self._leading = True
            try:
                return self._fast_path.put(key, value)
            finally:
                self._leading = False

    def _put_synced(self, key: bytes, value: bytes) -> int:
        version = 0
        try:
            self._leading = True
            version = self._fast_path.log(key, value)
            if version:
                self._sync()
                self._fast_path.apply(key, value, version)
        except StorageError:
            raise
        except BaseException as error:  # an interrupt: the log may hold writes that were not applied
            if version:
                self._store.writer.fail(error)
            raise
        finally:
            self._pass_on()
        return version

    def _sync(self) -> None:
        """Sync the log, releasing the mutex in the meantime. Raises `StorePoisoned`."""
        store = self._store
        target = store.log.sync_target()
        try:
            self._mutex.release()
            problem = attempt(target.sync)
        finally:
            self._mutex.acquire()
        if problem is not None:
            raise store.writer.fail(problem)
        store.log.synced(target)

    def submit(self, write: WriteRequest) -> None:
        """Complete the write, as leader or by waiting for one. Raises its error. Requires: the mutex is not held."""
        queued = _QueuedWrite(write)
        try:
            with self._mutex, self._store_gate:
                if self._reservations:
                    self.reservations.wait_to_write()
                self._queue.append(queued)
                if not (self._leading or self._pauses):
                    self._lead(queued)
                if not (write.applied or write.error):
                    queued.gate = gate = threading.Lock()
                    gate.acquire()
            while queued.gate is not None:
                gate.acquire()
                if queued.leads:
                    with self._mutex, self._store_gate:
                        self._lead(queued)
                if write.applied or write.error:  # only after the gate opened: this thread must open the next one
                    break
        except BaseException:  # interrupted: withdraw the write if no group has taken it
            with self._mutex, self._store_gate:
                queued.gate = None
                self._withdraw(queued)
            raise
        finally:
            if queued.opens is not None:
                queued.opens.release()
        if write.error is not None:
            raise write.error

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep groups from running inside the block while the mutex is held. Requires: the mutex is held."""
        self._pauses += 1
        try:
            while self._leading:
                self._store_gate.wait(self._idle)
            yield
        finally:
            self._pauses -= 1
            if not self._leading:
                self._pass_on()

    def wait_until_idle(self, deadline: float) -> None:
        """Wait until all queued writes are complete. Requires: the mutex and a reservation are held."""
        while (self._leading or self._queue) and (left_s := deadline - time.monotonic()) > 0:
            self._store_gate.wait(self._idle, left_s)

    def close(self) -> None:
        """Finish the current group. Queued and later writes get `StoreClosed`. Requires: the mutex is held."""
        self._closed = True
        self._progress.notify_all()
        with self.paused():
            pass

    def _lead(self, queued: _QueuedWrite) -> None:
        """Log, sync and apply the queued writes, up to the maximum size of a group."""
        taken: list[_QueuedWrite] = []
        try:
            self._leading = True
            queued.leads = False
            self._wait_for_store()
            taken = self._take_group()
            self._commit([one.write for one in taken])
        except ShardKVError as error:
            taken = taken or self._take_group()
            for one in taken:
                one.write.error = error
        except BaseException as error:  # an interrupt: the log may hold writes that were not applied
            for one in taken:
                one.write.error = one.write.error or self._store.writer.fail(error)
            self._withdraw(queued)
            raise
        finally:
            if self.guard.stopped_by is None:
                self.guard.finished = self.guard.started
            self._wake(taken)
            self._pass_on()

    def _wake(self, taken: list[_QueuedWrite]) -> None:
        """Wake the threads of these writes, each by the previous one."""
        waiting = [(one, one.gate) for one in taken if one.gate is not None]
        for (one, _), (_, gate) in pairwise(waiting):
            one.opens = gate
        if waiting:
            waiting[0][1].release()

    def _pass_on(self) -> None:
        """Pass the lead to the first write in the queue, unless a pause needs the store."""
        self._leading = bool(self._queue) and not self._pauses
        if self._leading:
            next_leader = self._queue[0]
            next_leader.leads = True
            if next_leader.gate is not None:
                next_leader.gate.release()
        elif self._pauses or self._reservations:
            self._idle.notify_all()

    def _withdraw(self, queued: _QueuedWrite) -> None:
        if queued in self._queue:
            self._queue.remove(queued)
        if queued.leads:
            queued.leads = False
            self._pass_on()

    def _wait_for_store(self) -> None:
        """Wait while the store stalls or slows down writes. Raises an error if that cannot end."""
        store = self._store
        while not self._closed and store.admission.stalled:
            refusal = store.admission.refusal()
            if refusal is not None:
                raise refusal
            self._store_gate.wait(self._progress, WAIT_S)
        delay_s = store.admission.delay_s()
        if delay_s and not self._closed:
            self._store_gate.wait(self._progress, min(delay_s, WAIT_S))
        if self._closed:
            raise store.health.closed_error()

    def _take_group(self) -> list[_QueuedWrite]:
        queue = self._queue
        if len(queue) > 1:
            size = 0
            for count, queued in enumerate(queue):
                size += sum(map(len, queued.write.keys)) + sum(map(len, queued.write.values))
                if count and size > GROUP_BYTES_MAX:
                    self._queue = queue[count:]
                    return queue[:count]
        self._queue = []
        return queue

    def _commit(self, writes: list[WriteRequest]) -> None:
        """Log, sync and apply these writes as one group."""
        store = self._store
        self.guard.writes_since_stop += len(writes)
        for write in writes:
            if write.conditions or write.expiries or (write.want_existed and write.needs_value):
                self.guard.started += 1
                break
        group = store.writer.log_group(writes)
        if store.log.sync_due():
            self._sync()
        store.writer.apply_group(group)
        if len(writes) == 1 == len(writes[0].keys):
            self._fast_path.grant()
