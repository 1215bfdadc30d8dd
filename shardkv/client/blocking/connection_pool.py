"""A pool of connections to the routers, shared by the threads of a process.

Invariants: one thread uses a connection at a time, and at most `size` connections exist. No thread waits for one: its
user may be waiting for that thread's transaction, or for a frozen node. A forked child opens its own connections and
never uses those of its parent. A connection with a prefetched reply outstanding is parked, and is closed if another
call needs its place.

A signal handler, or a `__del__` run by the garbage collector, may interrupt any step here and call the pool again in
the same thread. It never waits for the lock: if the interrupted step holds the lock, it gets an extra connection. If
the exception of a signal handler ends a call between two steps, its connection may be lost, and then does not count any
more.
"""

import threading
import time
import weakref

from shardkv.base.forks import call_on_fork
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.client.blocking.dialer import Dialer
from shardkv.client.core.connecting import closed_error
from shardkv.transport.address import Address

QUIET_S = 0.1
"""A connection that received data this recently is assumed to be open; checking it costs a system call."""


class _Reservation:
    """Reserves the place of a connection that is being opened."""

    closed = False

    def close(self) -> None:
        self.closed = True


class Pool:
    """A pool of connections. Every connection from `acquire` must be passed to `release`."""

    def __init__(self, dialer: Dialer, *, size: int) -> None:
        self._dialer = dialer
        self.size = size
        self.patient = dialer.patient
        self.me = dialer.me
        self.left_clusters = dialer.bond.left
        self.keyspace = dialer.keyspace
        self.limits = dialer.limits
        self._closed = False
        self._reset()
        call_on_fork(self)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._idle: list[BlockingConnection] = []
        self._parked: dict[BlockingConnection, None] = {}
        """Connections with a prefetched reply outstanding."""
        self._existing: list[weakref.ref[BlockingConnection | _Reservation]] = []
        """All existing connections and reservations. Those in use are kept alive only by the calls that use them."""

    @property
    def closed(self) -> bool:
        return self._closed

    @property
    def _lent(self) -> int:
        """Number of connections that are in use or being opened. Lost ones do not count."""
        existing = [one for one in (each() for each in self._existing) if one is not None and not one.closed]
        return len(existing) - len(self._idle) - len(self._parked)

    def on_fork(self) -> None:
        """Start over in a forked child: the connections belong to the parent, and the lock may be held forever."""
        inherited = [*self._idle, *self._parked]
        self._reset()
        for connection in inherited:
            connection.close()

    def acquire(self, timeout_s: float, deadline: float) -> BlockingConnection | None:
        """Return a usable connection, opened before `deadline` (monotonic) if needed. None: all are in use.

        Raises the errors of `Dialer.connect`.
        """
        if self._lock._is_owned():  # type: ignore[attr-defined]  # by this thread, which was interrupted
            return self.uncounted(timeout_s, deadline)
        with self._lock:
            if self._closed:
                raise closed_error()
            if self.left_clusters:
                self._close_left()
            if not self._idle and not self._has_room():
                return None
            held: BlockingConnection | _Reservation
            try:
                held = self._idle.pop()
            except IndexError:  # none was idle, or an interrupting signal handler took the last one
                held = self._register(_Reservation())
        try:
            if isinstance(held, BlockingConnection) and (time.monotonic() - held.used_at < QUIET_S or held.quiet()):
                return held
            connection = self._dialer.connect(timeout_s, deadline)
            with self._lock:
                held.close()
                return self._register(connection)
        except BaseException:
            held.close()
            raise

    def uncounted(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Open an extra connection that does not count towards `size`, for a short time. `release` closes it.

        Raises the errors of `acquire`.
        """
        connection = self._dialer.connect(timeout_s, deadline)
        connection.counted = False
        return connection

    def _close_left(self) -> None:
        """Close the idle connections to clusters that the client has left. Requires the lock."""
        left = [one for one in self._idle if one.hello.cluster_id in self.left_clusters]
        self._idle = [one for one in self._idle if one not in left]
        for connection in left:
            connection.close()

    def _has_room(self) -> bool:
        """Return whether a connection is available, after closing a parked one if necessary. Requires the lock."""
        if self._idle or self._lent + len(self._parked) < self.size:
            return True
        if self._parked:
            self.discard(next(iter(self._parked)))
            return True
        return False

    def _register[Counted: (BlockingConnection, _Reservation)](self, connection: Counted) -> Counted:
        """Track a connection or reservation. Requires the lock."""
        self._existing = [one for one in self._existing if one() is not None]
        self._existing.append(weakref.ref(connection))
        return connection

    def take_idle(self) -> BlockingConnection | None:
        """Take an idle connection, if there is one. Then `park` or `release` it."""
        with self._lock:
            if self.left_clusters:
                self._close_left()
            try:
                return self._idle.pop()
            except IndexError:
                return None

    def take_unused(self, *, since: float) -> BlockingConnection | None:
        """Take an open connection that was last used before `since` (monotonic). Then `release` it."""
        with self._lock:
            self._close_left()
            for connection in self._idle:
                if connection.used_at < since and connection.quiet():
                    self._idle.remove(connection)
                    return connection
        return None

    def park(self, connection: BlockingConnection) -> None:
        """Keep a connection here until its prefetched reply is needed, or another call needs its place."""
        with self._lock:
            if self._closed:
                connection.close()
            else:
                self._parked[connection] = None

    def unpark(self, connection: BlockingConnection) -> bool:
        """Take back a parked connection; `release` it afterwards. Returns False if it was closed in the meantime."""
        with self._lock:
            if connection not in self._parked:
                return False
            del self._parked[connection]
            return True

    def discard(self, connection: BlockingConnection) -> None:
        """Close a parked connection. Takes no lock, so the garbage collector can call this at any point."""
        self._parked.pop(connection, None)
        connection.close()

    def close(self) -> None:
        """Close idle connections now, and lent ones when they are released. `acquire` then raises ClientClosed."""
        with self._lock:
            self._closed = self._dialer.closed = True
            unused = [*self._idle, *self._parked]
            self._idle.clear()
            self._parked.clear()
        for connection in unused:
            connection.close()

    def release(self, connection: BlockingConnection) -> None:
        """Take back a connection from `acquire`."""
        if not connection.counted:
            connection.close()
            return
        if connection.silent:
            self._avoid(connection.address)
        with self._lock:
            if connection.usable and not self._closed:
                self._idle.append(connection)
            else:
                connection.close()

    def _avoid(self, address: Address) -> None:
        """Avoid a silent router for a while, and close its idle connections."""
        self._dialer.avoid(address)
        with self._lock:
            silent = [one for one in self._idle if one.address == address]
            self._idle = [one for one in self._idle if one.address != address]
        for connection in silent:
            connection.close()
