"""Flushes, compactions and figures that a program requests from an embedded engine.

Invariant: a wait for background work releases the mutex, and ends with an error if that work cannot finish.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from shardkv_node.engine.embedded.fast_path import StoreGate
from shardkv_node.engine.embedded.group_commit import WAIT_S, GroupCommit
from shardkv_node.engine.manifest.recovery import RecoveryReport
from shardkv_node.engine.store import Store
from shardkv_node.engine.store_health import COMPACTION, FLUSH

SYNCS_BEFORE_FREEZE = 4
"""Maximum number of syncs before a freeze. Each covers the writes during the previous one; on a disk slower than the
writers, this would never finish."""
REMOVAL_WAIT_S = 1.0
REMOVAL_POLL_S = 0.005
"""How long `flush` waits at most for the deletion of files, and how often it checks."""


class EngineMaintenance(ABC):
    """The maintenance operations. `Engine` sets the attributes and implements `_check_usable`."""

    _store: Store
    _gate: StoreGate
    _mutex: threading.RLock
    _progress: threading.Condition
    _commits: GroupCommit
    _closed: bool

    @abstractmethod
    def _check_usable(self) -> None:
        """Raise `StoreClosed` if the engine is closed."""

    @property
    def recovery(self) -> RecoveryReport:
        """What happened at opening: whether the store was created, replayed writes, torn tails, deleted files."""
        return self._store.recovery

    def flush(self) -> None:
        """Write everything in memory to tables, and wait until it is done. Raises `StorageError`."""
        self._check_usable()
        with self._mutex, self._gate:
            self._flush()

    def compact(self) -> None:
        """Flush, then merge all tables into one level, and wait until it is done. Raises `StorageError`.

        This frees the disk space of overwritten, deleted and expired rows.
        """
        self._check_usable()
        with self._mutex, self._gate:
            self._flush()
            self._store.request_compaction()
            self._wait_for(lambda: not self._store.compactor.full, COMPACTION)

    def stats(self) -> dict[str, int]:
        """Return sizes, counters and times, for monitoring."""
        self._check_usable()
        with self._mutex, self._gate:
            return self._store.stats()

    def _flush(self) -> None:
        """Freeze the memtables between two groups, then wait for their flush.

        A freeze syncs the rest of the log while all writes wait. So most of the log is synced before, and deletions of
        files, which would hold up that sync, may finish.
        """
        store = self._store
        frozen = store.flusher.frozen
        # With "interval", little is unsynced, and the next sync may be delayed.
        syncs_left = SYNCS_BEFORE_FREEZE if store.options.durability == "os" else 0
        patient_until = time.monotonic() + REMOVAL_WAIT_S
        while True:
            while store.freezer.rows and store.freezer.is_disk_busy and time.monotonic() < patient_until:
                self._gate.wait(self._progress, REMOVAL_POLL_S)
            with self._commits.paused():
                self._check_usable()
                may_freeze = not (frozen and store.freezer.rows)  # never more frozen than the options allow
                if may_freeze and (store.freezer.is_short() or not syncs_left):
                    store.freezer.flush()
                    break
                syncs_left -= may_freeze
            self._wait_for(lambda: not frozen and not store.log.syncing, FLUSH)
        self._wait_for(lambda: not store.groups.freezing, FLUSH)
        store.admission.require(deletes_only=True)  # the freeze may have failed
        last = frozen[-1] if frozen else None
        self._wait_for(lambda: last not in frozen, FLUSH)

    def _wait_for(self, met: Callable[[], bool], kind: str) -> None:
        """Wait for background work of this kind. Raises an error if it cannot finish."""
        store = self._store
        while not met():
            if self._closed:
                raise self._store.health.closed_error()
            problem = store.admission.refusal(deletes_only=True) or store.health.failing.get(kind)
            if problem is not None:
                raise problem
            self._gate.wait(self._progress, WAIT_S)
