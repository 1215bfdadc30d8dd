"""A fast path for single puts into one tablet, without the overhead of a group.

`GroupWriter.log_group` checks for each group whether writes are possible: whether the disk or the memtable is full, or
writers must wait. For a put of 100 bytes, these checks cost five times as much as the put. So the fast path checks once
and takes a *credit*: a number of bytes, for a limited time. Puts that exceed it go through a group.

Invariants:
  - a put is logged as a group of its own, then applied; both are complete when `put` returns;
  - the store does not know of the fast path. All else that changes the store or reads its totals passes the
    `StoreGate`, which revokes the credit; only then do the totals include these puts.

In durability mode `always`, `log` logs a put, and the owner syncs and applies it like a group, with no other write in
between. Writes with conditions, an expiry or a write id need a group.
"""

import threading

from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.errors import StorageError
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES
from shardkv_node.engine.memtable.memtable import KEY_OVERHEAD_BYTES
from shardkv_node.engine.rows.columns import PUT, SEQNO_MAX
from shardkv_node.engine.store import Store

CREDIT_BYTES = 64 * 1024
"""Maximum credit. A disk that fills up stops fast puts at most this many bytes later than groups."""
CREDIT_MS = 200
ROW_BYTES = CELL_HEADER_BYTES + KEY_OVERHEAD_BYTES
"""Memory of a row besides its key and value. Its overhead in the log is smaller."""


class FastPutPath:
    """The fast path for one tablet. Only the owner of the store calls it, and only between groups."""

    __slots__ = (
        "_clock",
        "_credit",
        "_first_version",
        "_granted",
        "_health",
        "_last_version",
        "_log",
        "_log_credit",
        "_rows_at_grant",
        "_store",
        "_tablet",
        "_valid_until",
    )

    def __init__(self, store: Store, tablet: int) -> None:
        self._store = store
        self._tablet = store.tablets.find(tablet)
        self._log = store.log.segment
        self._clock = store.clock
        self._health = store.health
        self._rows_at_grant = 0
        self._last_version = 0
        """The last version assigned by the store or here. The next put gets the next one."""
        self._first_version = 0
        self._granted = 0
        self._credit = 0
        self._log_credit = 0
        self._valid_until = 0

    def put(self, key: bytes, value: bytes) -> int:
        """Log and apply a put. Returns its version, or 0 if it must go through a group.

        Requires: no group in flight; key and value have valid sizes. Raises `StorePoisoned`.
        """
        credit = self._credit - len(key) - len(value) - ROW_BYTES
        if credit < 0:
            return 0
        hlc = self._clock.tick()
        if hlc > self._valid_until or self._health.cause is not None:
            return 0
        version = self._last_version + 1
        try:
            self._log.append_put(self._tablet.number, version, key, value, hlc)
            self._last_version = version
            self._credit = credit
            self._tablet.active.put_uncounted(key, value, version)
            if self._tablet.empty_ranges is not None:
                self._tablet.empty_ranges.written((key,))
        except StorageError as error:
            raise self._health.poison(error) from error
        except BaseException as error:  # an interrupt: the put may be in the log but not applied
            self._health.poison(error)
            raise
        return version

    def log(self, key: bytes, value: bytes) -> int:
        """Log a put without applying it; otherwise like `put`. Then sync and `apply` it, or poison the store."""
        credit = self._log_credit - len(key) - len(value) - ROW_BYTES
        if credit < 0:
            return 0
        hlc = self._clock.tick()
        if hlc > self._valid_until or self._health.cause is not None:
            return 0
        version = self._last_version + 1
        try:
            self._log.append_put(self._tablet.number, version, key, value, hlc)
            self._last_version = version
            self._log_credit = credit
        except StorageError as error:
            raise self._health.poison(error) from error
        except BaseException as error:
            self._health.poison(error)
            raise
        return version

    def apply(self, key: bytes, value: bytes, version: int) -> None:
        """Make a put visible that was logged and synced."""
        if self._tablet.empty_ranges is not None:
            self._tablet.empty_ranges.written((key,))
        groups = self._store.groups
        groups.active_bytes += self._tablet.active.apply((key,), PUT, version, (value,))
        groups.applied += 1

    def grant(self) -> None:
        """Take as much credit as the store allows: for `log` in durability mode `always`, otherwise for `put`.

        Requires: the previous credit was revoked.
        """
        store, memtable = self._store, self._tablet.active
        credit, last_version = min(CREDIT_BYTES, store.admission.credit()), store.groups.last_version
        if (last_version & SEQNO_MAX) + credit > SEQNO_MAX:
            return
        self._log = store.log.segment
        self._rows_at_grant = len(memtable)
        self._first_version = self._last_version = last_version
        self._valid_until = self._clock.tick() + (CREDIT_MS << COUNTER_BITS)
        if store.options.durability == "always":
            self._log_credit = credit
        elif memtable.newest_view is None:  # a snapshot needs the old cell of each row that is replaced
            self._granted = self._credit = credit

    def revoke(self) -> None:
        """End the credit, and add the puts since the grant to the totals of the store."""
        puts, self._first_version = self._last_version - self._first_version, self._last_version
        used = self._granted - self._credit
        self._granted = self._credit = self._log_credit = 0
        groups, memtable = self._store.groups, self._tablet.active
        if puts:
            groups.last_version = self._tablet.last_version = self._last_version
        if used:
            new = len(memtable) - self._rows_at_grant
            used -= (puts - new) * KEY_OVERHEAD_BYTES
            memtable.count_puts(new, used)
            groups.applied += puts
            groups.active_bytes += used


class StoreGate:
    """The mutex of a store, and the one place that ends the credit of its fast path.

    Reads of rows and fast puts only take `mutex`. Everything else runs in `with gate.mutex, gate:`, and waits with
    `wait`. The mutex is taken separately because an interrupt inside a Python `__enter__` could leave it locked.
    """

    __slots__ = ("fast_path", "mutex")

    def __init__(self) -> None:
        self.mutex = threading.RLock()
        self.fast_path: FastPutPath | None = None

    def __enter__(self) -> None:
        if self.fast_path is not None:
            self.fast_path.revoke()

    def __exit__(self, *error: object) -> None:
        pass

    def wait(self, condition: threading.Condition, timeout_s: float | None = None) -> None:
        """Wait for a condition on the mutex. Other threads may take a new credit in the meantime."""
        condition.wait(timeout_s)
        self.__enter__()
