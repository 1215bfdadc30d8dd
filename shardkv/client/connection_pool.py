"""A pool of connections to the routers, shared by the threads of a process.

Invariants: one thread uses a connection at a time; at most `size` connections exist, and a thread that finds none free
waits until its deadline. Waiting threads are served in order; a new one may overtake them only until the first has
waited for WAITER_FIRST_AFTER_S. A forked child opens its own connections and never uses those of its parent. A
connection with a prefetched reply outstanding is parked, and is closed if another call needs its place.

A signal handler, or a `__del__` run by the garbage collector, may interrupt any step here and call the pool again in
the same thread. It never waits for the lock: if the interrupted step holds the lock, it gets an extra connection. If
the exception of a signal handler ends a call between two steps, its connection may be lost, and then does not count any
more.
"""

from __future__ import annotations

import errno
import itertools
import logging
import random
import threading
import time
import weakref
from collections.abc import Sequence
from typing import TypeVar

from shardkv.client.blocking_connection import BlockingConnection, reason_of
from shardkv.client.retries import CONNECT_NEEDS_S, pause_s
from shardkv.errors import ClientClosed, DeadlineExceeded, RouterUnavailable, ShardKVError
from shardkv.forks import call_on_fork
from shardkv.limits import Limits
from shardkv.transport.address import Address, format_address, is_loopback
from shardkv.wire.hello import Identity, TlsError

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_INITIAL_S = 0.5
"""Timeout for each of several addresses in the first round, but at most half of the remaining time. It grows with each
round."""
LOCAL_CONNECT_TIMEOUT_S = 1.0
"""The same for the first attempt to reach the only address, if it is on this machine: several routers may share it, and
the next attempt may reach another one. It doubles with each attempt."""
AVOID_SILENT_ROUTER_S = 10.0
"""Time for which a silent router is tried last."""
REFUSED_S = 0.3
"""How long a client that has never reached a router retries while all addresses on this machine refuse connections:
most likely no cluster is running. A client that has reached a router before retries until the timeout of the call."""
QUIET_S = 0.1
"""A connection that received data this recently is assumed to be open; checking it costs a system call."""
RECOUNT_INTERVAL_S = 1.0
"""How often waiting threads check for connections that were lost."""
WAITER_FIRST_AFTER_S = 0.005
"""Wait after which a thread is served before new ones. Waking a thread for every completed call would cost more than
the call."""


class _Reservation:
    """Reserves the place of a connection that is being opened."""

    closed = False

    def close(self) -> None:
        self.closed = True


Counted = TypeVar("Counted", BlockingConnection, _Reservation)


class Pool:
    """A pool of connections. Every `acquire` must be followed by `release`."""

    def __init__(
        self,
        addresses: Sequence[Address],
        *,
        size: int,
        me: Identity,
        keyspace: str,
        limits: Limits,
        patient: bool = False,
    ) -> None:
        """`patient`: keep waiting for a silent router, although another one is available."""
        self._addresses = list(addresses)
        self._has_several_routers = len(self._addresses) > 1
        self.patient = patient
        self._avoided: dict[Address, float] = {}
        """For each silent router, the time (monotonic) until which it is tried last."""
        self.size = size
        self.me = me
        self.keyspace = keyspace
        self.limits = limits
        self._next_address = itertools.count(random.randrange(len(self._addresses)))
        self._closed = False
        self._reached = False
        """Whether any connection was ever opened."""
        self._reset()
        call_on_fork(self)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._waiters: dict[threading.Condition, float] = {}
        """A condition for each waiting thread, and since when it has waited (monotonic); the first one first."""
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

    def acquire(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Return a usable connection, waiting until `deadline` (monotonic) if needed.

        `timeout_s`: the timeout of the call, for error messages. Raises ClientClosed, RouterUnavailable,
        DeadlineExceeded if all connections stay in use, or the error of a router that rejects the client.
        """
        if self._lock._is_owned():  # type: ignore[attr-defined]  # by this thread, which was interrupted
            return self.uncounted(timeout_s, deadline)
        with self._lock:
            if (not self._idle and not self._has_room()) or (self._waiters and self._is_waiter_overdue()):
                self._wait_for_connection(timeout_s, deadline)
            if self._closed:
                raise closed_error()
            held: BlockingConnection | _Reservation
            try:
                held = self._idle.pop()
            except IndexError:  # none was idle, or an interrupting signal handler took the last one
                held = self._register(_Reservation())
        try:
            if isinstance(held, BlockingConnection) and (time.monotonic() - held.used_at < QUIET_S or held.quiet()):
                return held
            connection = self._connect(timeout_s, deadline)
            with self._lock:
                held.close()
                return self._register(connection)
        except BaseException:
            held.close()
            self.release(None)
            raise

    def uncounted(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Open an extra connection that does not count towards `size`, for a short time. `release` closes it.

        Raises the errors of `acquire`.
        """
        if self._closed:
            raise closed_error()
        connection = self._connect(timeout_s, deadline)
        connection.counted = False
        return connection

    def _has_room(self) -> bool:
        """Return whether a connection is available, after closing a parked one if necessary. Requires the lock."""
        if self._idle or self._lent + len(self._parked) < self.size:
            return True
        if self._parked:
            self.discard(next(iter(self._parked)))
            return True
        return False

    def _register(self, connection: Counted) -> Counted:
        """Track a connection or reservation. Requires the lock."""
        self._existing = [one for one in self._existing if one() is not None]
        self._existing.append(weakref.ref(connection))
        return connection

    def _is_waiter_overdue(self) -> bool:
        """Return whether the first waiting thread must be served before new ones. Requires the lock."""
        return time.monotonic() - next(iter(self._waiters.values())) > WAITER_FIRST_AFTER_S

    def _wake_next(self) -> None:
        """Wake the thread that has waited longest. Requires the lock."""
        if self._waiters:
            next(iter(self._waiters)).notify()

    def _wait_for_connection(self, timeout_s: float, deadline: float) -> None:
        """Wait until this thread is first and a connection is available, or the pool is closed. Requires the lock."""
        waiter, taken = threading.Condition(self._lock), 0
        try:
            self._waiters[waiter] = time.monotonic()
            while not (self._closed or (next(iter(self._waiters)) is waiter and self._has_room())):
                left_s = deadline - time.monotonic()
                if not waiter.wait(min(left_s, RECOUNT_INTERVAL_S)) and left_s <= RECOUNT_INTERVAL_S:
                    raise DeadlineExceeded(
                        f"No connection became free within {timeout_s:g} s; all {self.size} are in use.",
                        hint="Raise connections_max, or share the client among fewer threads.",
                    )
            taken = 1
        finally:
            self._waiters.pop(waiter, None)
            if self.size - self._lent - len(self._parked) > taken:
                self._wake_next()

    def take_idle(self) -> BlockingConnection | None:
        """Take an idle connection, if no other thread is waiting for one. Then `park` or `release` it."""
        with self._lock:
            if self._closed or self._waiters or self.size == 1:
                return None
            try:
                return self._idle.pop()
            except IndexError:
                return None

    def park(self, connection: BlockingConnection) -> None:
        """Keep a connection here until its prefetched reply is needed, or another call needs its place."""
        with self._lock:
            parked = not self._closed and not self._waiters
            if parked:
                self._parked[connection] = None
            else:
                connection.close()
                self._wake_next()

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
            self._closed = True
            unused = [*self._idle, *self._parked]
            self._idle.clear()
            self._parked.clear()
            for waiter in self._waiters:
                waiter.notify()
        for connection in unused:
            connection.close()

    def release(self, connection: BlockingConnection | None) -> None:
        """Take back a connection from `acquire`. None: opening it failed."""
        if connection is not None and not connection.counted:
            connection.close()
            return
        if connection is not None and connection.silent:
            self._avoid(connection.address)
        with self._lock:
            if connection is not None and connection.usable and not self._closed:
                self._idle.append(connection)
            elif connection is not None:
                connection.close()
            if self._waiters:
                self._wake_next()

    def _avoid(self, address: Address) -> None:
        """Avoid a silent router for a while, and close its idle connections."""
        self._avoided[address] = time.monotonic() + AVOID_SILENT_ROUTER_S
        with self._lock:
            silent = [one for one in self._idle if one.address == address]
            self._idle = [one for one in self._idle if one.address != address]
        for connection in silent:
            connection.close()

    def _addresses_by_preference(self) -> list[Address]:
        """Return all addresses in round-robin order, with silent routers last."""
        first_index, now = next(self._next_address) % len(self._addresses), time.monotonic()
        rotated = self._addresses[first_index:] + self._addresses[:first_index]
        return sorted(rotated, key=lambda address: self._avoided.get(address, 0.0) > now)

    def _connect(self, timeout_s: float, deadline: float) -> BlockingConnection:
        """Try all addresses in rounds, with pauses between, until one answers or the deadline passes."""
        reasons: dict[str, str] = {}
        refused_until = time.monotonic() + REFUSED_S
        for attempt in itertools.count():
            refused, unverified = not self._reached, 0
            for address in self._addresses_by_preference():
                try:
                    connection = self._open(address, attempt, deadline)
                    self._reached = True
                    return connection
                except OSError as error:
                    reasons[format_address(*address)] = reason_of(error)
                    refused = refused and nothing_runs(address, error)
                except ShardKVError as error:
                    unverified += isinstance(error, TlsError)
                    may_retry = error.retriable or isinstance(error, TlsError | DeadlineExceeded)  # that of the attempt
                    if unverified == len(self._addresses) or not may_retry:
                        raise
                    reasons[format_address(*address)] = error.message.rstrip(".")
                    refused = False
            if refused and time.monotonic() >= refused_until:
                raise nothing_runs_error(self._addresses)
            left_s = deadline - time.monotonic()
            pause = pause_s(attempt, random.random(), left_s=left_s, needed_s=CONNECT_NEEDS_S)
            if pause is None:
                break
            log.info("connect_retry attempt=%d reasons=%s", attempt + 1, reasons)
            time.sleep(pause)
            if self._closed:
                raise closed_error()
        raise no_router_error(reasons, timeout_s)

    def _open(self, address: Address, attempt: int, deadline: float) -> BlockingConnection:
        now = time.monotonic()
        if self._has_several_routers:
            deadline = now + min(CONNECT_TIMEOUT_INITIAL_S * 1.6 ** min(attempt, 9), (deadline - now) / 2)
        elif is_loopback(address[0]) and deadline - now > 2 * LOCAL_CONNECT_TIMEOUT_S:
            deadline = now + min(LOCAL_CONNECT_TIMEOUT_S * 2 ** min(attempt, 9), (deadline - now) / 2)
        connection = BlockingConnection.open(
            address, me=self.me, keyspace=self.keyspace, limits=self.limits, deadline=deadline
        )
        self._has_several_routers |= connection.shares_port
        connection.replaceable = self._has_several_routers and not self.patient
        return connection


def closed_error() -> ClientClosed:
    return ClientClosed("This client was closed.", hint="Create a new one.")


def no_router_error(reasons: dict[str, str], timeout_s: float) -> RouterUnavailable:
    """Return the error for a failed connect. `reasons`: the last error of each address."""
    address_texts = "; ".join(f"{address}: {reason}" for address, reason in reasons.items())
    return RouterUnavailable(
        f"No router could be reached within {timeout_s:g} s ({address_texts}).",
        detail={"addresses": list(reasons)},
        hint="Is the cluster running? `shardkv cluster up` starts one.",
    )


def nothing_runs(address: Address, error: BaseException | None) -> bool:
    """Return whether `error` proves that no process listens on `address`: this machine refused the connection."""
    # For a name with several addresses, such as localhost, asyncio combines their errors to one string.
    refused = isinstance(error, ConnectionRefusedError) or f"[Errno {errno.ECONNREFUSED}]" in str(error)
    return refused and is_loopback(address[0])


def nothing_runs_error(addresses: Sequence[Address]) -> RouterUnavailable:
    """Return the error for a client that has never reached a router and finds none running on this machine."""
    address_texts = [format_address(*address) for address in addresses]
    return RouterUnavailable(
        f"No shardkv router is running at {' or '.join(address_texts)}: connection refused.",
        detail={"addresses": address_texts},
        hint="Start a cluster with `shardkv cluster up`, or pass the address of a running one.",
    )
