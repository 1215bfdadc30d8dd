"""Keeps a key from reading as expired while another thread extends its TTL; see writes/write_reads.py.

Reads run during the sync of a group. If a row on which that group depends has expired by the end of a read, the read
waits for the group and runs again.

A read without the mutex can only be wrong about a key that it did not find. It notes `finished` first, and after a miss
compares it with `started`: if they are equal, no group that could extend a key overlapped the read.

A transaction that keeps meeting expiries *stops the clock* for its reservation: it may then commit although rows
of its snapshot have expired, provided that no read has seen that. So reads wait for the reservation, as writes do.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager

from shardkv_node.engine.embedded.fast_path import StoreGate
from shardkv_node.engine.embedded.reservations import Reservation, Reservations
from shardkv_node.engine.store import Store


class ExpiryGuard:
    """The guard of one store. `paused` waits for the group in flight, and holds back further ones."""

    __slots__ = (
        "_gate",
        "_paused",
        "_reservations",
        "_store",
        "finished",
        "started",
        "stopped_by",
        "writes_since_stop",
    )

    def __init__(
        self,
        store: Store,
        gate: StoreGate,
        reservations: Reservations,
        paused: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._reservations = reservations
        self._store = store
        self._gate = gate
        self._paused = paused
        self.started = self.finished = 0
        """Number of groups with conditions, TTLs, or writes that need a current value, and of stops."""
        self.stopped_by: Reservation | None = None
        self.writes_since_stop = 0
        """Writes since the stop. Failed ones count: a condition shows an expiry, but changes no version."""

    def stop_clock(self, reservation: Reservation) -> None:
        """Requires: the mutex is held, no group is in flight, and the reservation takes its snapshot next."""
        self.started += 1
        self.stopped_by = reservation
        self.writes_since_stop = 0

    def restart_clock(self) -> None:
        """Requires: the mutex is held."""
        self.stopped_by = None
        if self._store.groups.in_flight is None:
            self.finished = self.started

    def wait_for_clock(self) -> None:
        """Wait for the reservation that has stopped the clock. If it has not ended then, it loses that right.

        Requires: the mutex is held.
        """
        with self._gate:
            self._reservations.wait_to_write()
        self.restart_clock()

    def is_overdue(self) -> bool:
        """Return whether the group in flight depends on a row that has expired. Requires: the mutex is held."""
        group = self._store.groups.in_flight
        if group is None or not group.read_limits:
            return False
        return min(group.read_limits.values()) <= self._store.time_ms()

    def read[**Arguments, Result](
        self, read: Callable[Arguments, Result], *args: Arguments.args, **options: Arguments.kwargs
    ) -> Result:
        """Return the result of a read that runs under the mutex, twice if necessary."""
        with self._gate.mutex:
            if self.stopped_by is not None:
                self.wait_for_clock()
            result = read(*args, **options)
            if self.started == self.finished or not self.is_overdue():
                return result
            with self._gate, self._paused():
                return read(*args, **options)
