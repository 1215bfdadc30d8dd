"""A server for the wire protocol on TCP and Unix sockets. It passes requests to a service, limits the load, and drains.

Once per tick of the event loop, the service gets the requests of all connections as one list, even if that has only
one.

Invariant: in a tick, each connection contributes about ROWS_PER_TURN rows before the others get their turn.
"""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from operator import attrgetter
from time import monotonic, monotonic_ns
from typing import Any, Protocol

from shardkv.base.sizing import socket_bytes
from shardkv.base.spill import SpillSpace
from shardkv.base.system import EPOCH_NS
from shardkv.errors import LocalProtocolError, ShardKVError, UnavailableError, UnknownOperation
from shardkv.limits import DEFAULT_LIMITS, Limits, reserved_connections
from shardkv.transport.address import resolvable
from shardkv.transport.loop import Tasks, tick_of
from shardkv.transport.outbox import LingeringClose
from shardkv.transport.refusal_log import RefusalLog
from shardkv.transport.serving.admission.load_limits import (
    LOAD_CHECK_INTERVAL_PER_CONNECTION_S,
    LOAD_CHECK_INTERVAL_S,
    Admission,
)
from shardkv.transport.serving.admission.memory_budget import MemoryBudget
from shardkv.transport.serving.admission.socket_buffers import SocketBuffers
from shardkv.transport.serving.admission.waiting_room import WaitingRoom
from shardkv.transport.serving.client_list import ClientList
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv.transport.serving.guard import Guard
from shardkv.transport.serving.meter import Meter
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.transport.serving.server_view import ServerView
from shardkv.transport.serving.socket_file import SocketFile
from shardkv.transport.serving.tls_listener import PendingAccept, TlsListener
from shardkv.wire.frames import Call, Read, Values
from shardkv.wire.hello import ADMIN_CLIENT, WEB_PROCESS, Identity
from shardkv.wire.messages import Hello, Op

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 1.0
BACKLOG = 1024
PENDING_ACCEPTS_KEPT = 16
"""At the limit of connections, this many TLS handshakes may continue while older peers have not said who they are."""
ROWS_PER_TICK = 8192
"""Approximate maximum number of rows that the service gets at once."""
BULK_TURNS_PER_TICK = 2
SHARED_FOR_S = 1.0
"""For this long after other connections have met bulk callers, only BULK_TURNS_PER_TICK of these are served at once."""

_is_bulk = attrgetter("is_bulk")

Handler = Callable[[OpenRequest, Call], None]
"""Answers a call, now or later."""


class Service(Protocol):
    """The application behind a server. Its methods run on the event loop and must not block."""

    def handle(self, batch: list[OpenRequest]) -> None:
        """Answer each request, now or later, with `answer`, `reply` or `fail` of its connection."""

    def on_closed(self, connection: ServerConnection) -> None:
        """Handle the loss of a connection. Later replies to it are ignored."""


def handle_each(batch: list[OpenRequest], handler: Handler) -> None:
    """Pass the calls of a batch one by one to `handler`. An exception that it raises is sent as the reply."""
    for opened in batch:
        request = opened.request
        try:
            if not isinstance(request, Call):
                raise UnknownOperation("This process stores no keys.", hint="Connect to a router.")
            handler(opened, request)
        except ShardKVError as error:
            opened.fail(error)
        except Exception as error:
            log.exception("request_failed op=%s", getattr(request, "op", None))
            opened.fail(internal_error(error))


class CallPostponed(Exception):
    """Ends the work on a call that its service will get again. It is no ShardKVError, so nothing retries it."""


async def reply_with(opened: OpenRequest, answer: Awaitable[Any]) -> None:
    """Answer a request with the result or error of `answer`."""
    try:
        opened.reply(await answer)
    except ShardKVError as error:
        opened.fail(error)
    except CallPostponed:
        return
    except asyncio.CancelledError:
        opened.fail(UnavailableError("The request was cancelled."))
    except Exception as error:
        log.exception("request_failed")
        opened.fail(internal_error(error))


class Server:
    """A server for one service, listening on any number of addresses."""

    def __init__(
        self,
        service: Service,
        *,
        me: Callable[[], Identity],
        limits: Limits = DEFAULT_LIMITS,
        requires_users: bool = False,
        serves_all_accounts: bool = False,
    ) -> None:
        self.service = service
        self.me = me
        self.limits = limits
        self.meter = Meter(lambda: me().name)
        self.new_connection: Callable[[ServerView], ServerConnection] = FrameConnection
        """Creates the object that serves an accepted connection."""
        self.service_unready: Callable[[], str] = lambda: ""
        """Returns why the service is not ready, or "". Any peer may read it."""
        self.hello_delay_s = 0.0
        """How long the hello of a client with other routers waits for its answer, so that it prefers those."""
        self.read_at_once: Callable[[Read], Values | None] | None = None
        """Returns the answer to a read if the service has it without a turn. None: it has had no effect."""
        self.connections: set[ServerConnection] = set()
        self.clients = ClientList(self.connections)
        self.connection_numbers: Iterator[int] = itertools.count(1)
        self.refusals = RefusalLog()
        self.guard = Guard(
            me,
            limits,
            self.connections,
            self.refusals,
            requires_users=requires_users,
            serves_all_accounts=serves_all_accounts,
        )
        self.pending_accepts: dict[PendingAccept, None] = {}
        """Connections before or in their TLS handshake, the oldest first."""
        self.newcomers: dict[ServerConnection, None] = {}
        """Connections that `admit` has not given a place yet, the oldest first."""
        self._before_login: dict[ServerConnection, None] = {}
        """Clients that were admitted without any rights, the oldest first. They make way until they log in."""
        self.reserved_connections: int | None = None
        """Connections beyond the limit for the cluster's own processes. None: open files do not restrict them."""
        self._tasks = Tasks()
        self.draining = False
        self.busy = False
        """Whether requests may have to be refused: the process is draining or overloaded."""
        self.admission = Admission(limits)
        self.memory = MemoryBudget()
        self._socket_buffers = SocketBuffers()
        self.meter.memory_waits = lambda: self.memory.waits
        self.reserves_replies = False
        """Whether the service finds memory for each large reply before it builds it."""
        self.keeps_margin = False
        """Whether the service gets each deadline early by `ANSWER_MARGIN_S`. A router keeps a margin of its own."""
        self.waiting_room = WaitingRoom(self._start, self.title, self.meter.refused)
        self.answered = 0
        """Number of replies since the last load check."""
        self.load_check_scheduled = False
        self.finishing: ServerConnection | None = None
        """The only connection over its fair share that is still served while the process is overloaded."""
        self.lingering: set[LingeringClose] = set()
        self.loop = asyncio.get_running_loop()
        self.tick = tick_of(self.loop)
        self.ready: deque[ServerConnection] = deque()
        """Connections with unprocessed frames, each once."""
        self._shared_until = 0.0
        self._was_full = False
        """Whether the last tick was full before a bulk caller had its turn. They then keep their places."""
        self.socket: str | None = None
        """Path of the Unix socket it listens on."""
        self.shares_port = False
        """Whether it listens on a port that other processes may listen on, too."""
        self._listeners: list[asyncio.Server | SocketFile] = []
        self._sweeper: asyncio.TimerHandle | None = None

    def limit_memory(self, budget_bytes: int, space: SpillSpace | None = None, *, request_copies: int = 1) -> None:
        """Set the size of the `MemoryBudget`, and where data waits if that is not ample."""
        self.memory.resize(budget_bytes, self.limits.process_bytes_in_flight_max, request_copies=request_copies)
        for pool in (self.memory.requests, self.memory.replies):
            pool.is_ample = self.memory.replies.is_capped  # a request that waits has no copies either
            pool.spill_space = None if pool.is_ample else space

    def title(self) -> str:
        """Return how a message names this process, such as "Node node-1"."""
        me = self.me()
        return f"{me.role.capitalize()} {me.name}"

    def unready(self) -> str:
        """Return why this process is not ready, or "" if it is."""
        if self.draining:
            return "Stopping."
        return self.service_unready() or ("" if self._listeners else "Waiting for its address.")

    async def listen(self, host: str, port: int, *, reuse_port: bool = False) -> int:
        """Listen on host:port and return the port; port 0 picks a free one. Raises OSError."""
        listener = await self.loop.create_server(
            self._port_protocol(),
            [resolvable(host)],  # type: ignore[list-item]
            port,
            reuse_address=True,
            reuse_port=reuse_port or None,
            backlog=BACKLOG,
        )
        self._add(listener)
        self.shares_port = self.shares_port or reuse_port
        bound: int = listener.sockets[0].getsockname()[1]
        return bound

    def port_sockets(self) -> list[Any]:
        """Return the sockets on which it listens for TCP connections."""
        return [sock for each in self._listeners if not isinstance(each, SocketFile) for sock in each.sockets or ()]

    def _port_protocol(self) -> Callable[[], asyncio.Protocol]:
        if (tls := self.me().tls) is None:
            return lambda: self.new_connection(self)
        return TlsListener(self, tls)

    def make_room(self) -> bool:
        """Return whether another peer may say who it is. Those that stall before `admit` make way for it."""
        most, reserved = self.limits.connections_max, self.reserved_connections
        most += reserved_connections(most) if reserved is None else reserved
        while len(self.connections) + len(self.lingering) + len(self.pending_accepts) >= most:
            if self.lingering:
                self.lingering.pop().abort()
            elif len(self.pending_accepts) > PENDING_ACCEPTS_KEPT or (self.pending_accepts and not self.newcomers):
                next(iter(self.pending_accepts)).abort()
            elif self.newcomers:
                self._evict(next(iter(self.newcomers)))
            else:
                return False
        return True

    def admit(self, connection: ServerConnection, peer: Hello) -> bool:
        """Return whether a peer that has said who it is may stay. Call it again once it has proved the secret.

        Only the cluster's own processes may exceed `connections_max`: a client can use another process, and they
        cannot. Anybody can claim to be one, so it stays a newcomer until it is trusted. An `Admin` beyond the limit
        stays one too, so that it can disconnect the client that has caused this, but makes way for those processes.
        """
        self.guard.on_admitting(connection.handshake)
        if connection not in self.newcomers:
            return True
        if peer.role != "client" or peer.name == WEB_PROCESS:
            if connection.handshake.trusted:
                del self.newcomers[connection]
            return True
        while len(self.connections) - len(self.newcomers) >= self.limits.connections_max:
            if not self._before_login:
                return peer.name == ADMIN_CLIENT
            oldest = next(iter(self._before_login))
            del self._before_login[oldest]
            if self.guard.rights_of(oldest.handshake) is None:
                self._evict(oldest)
        del self.newcomers[connection]
        self._fit_socket_buffers()
        self._socket_buffers.limit(connection)
        if self.guard.rights_of(connection.handshake) is None:
            self._before_login[connection] = None
        return True

    def _fit_socket_buffers(self) -> None:
        budget_bytes = socket_bytes(self.memory.bytes_max)
        self._socket_buffers.fit(self.connections, budget_bytes, self.memory.requests.waits, self.loop.time())

    def _evict(self, connection: ServerConnection) -> None:
        self.forget(connection)
        connection.abort("connection_without_login_closed")

    def forget(self, connection: ServerConnection) -> None:
        """Stop counting a connection."""
        self.connections.discard(connection)
        self.newcomers.pop(connection, None)
        self._before_login.pop(connection, None)

    def on_closed(self, connection: ServerConnection) -> None:
        """Report the loss of a connection to the guard and the service."""
        self.guard.on_closed(connection)
        self.service.on_closed(connection)

    def reply_later(self, opened: OpenRequest, answer: Awaitable[Any]) -> None:
        self._tasks.start(reply_with(opened, answer))

    async def listen_on_socket(self, path: str) -> None:
        """Listen on a Unix socket, and announce it to clients that connect over TCP from this machine. Raises
        OSError."""
        listener = SocketFile(path, lambda: self.new_connection(self), backlog=BACKLOG)
        await listener.open()
        self._add(listener)
        self.socket = path

    def _add(self, listener: asyncio.Server | SocketFile) -> None:
        self._listeners.append(listener)
        if self._sweeper is None:
            self._sweep()
            self.meter.start()

    async def drain(self, *, grace_s: float) -> None:
        """Stop accepting connections and requests, wait up to `grace_s` for those in flight, then close everything."""
        self.draining = self.busy = True
        for listener in self._listeners:
            listener.close()
        for pending in list(self.pending_accepts):
            pending.abort()
        end = self.loop.time() + grace_s
        while any(connection.in_flight for connection in self.connections) and self.loop.time() < end:
            await asyncio.sleep(0.01)
        for connection in list(self.connections):
            connection.close()
        for peer in list(self.lingering):
            peer.abort()
        if self._sweeper is not None:
            self._sweeper.cancel()
        self.meter.stop()
        await asyncio.sleep(0)

    def has_bulk_ready(self) -> bool:
        return any(map(_is_bulk, self.ready))

    def add_ready(self, connection: ServerConnection) -> None:
        """Queue a connection with unprocessed frames. They are processed immediately if nothing else is received, else
        at the end of the tick."""
        if connection.has_priority:
            self.ready.appendleft(connection)
        else:
            self.ready.append(connection)
        if len(self.ready) == 1:
            self.tick.run(self.process_ready)
        else:
            self.tick.events += 1

    def process_ready(self) -> None:
        """Collect the requests of all queued connections and pass them to the service as one list."""
        ready, waiting_room = self.ready, self.waiting_room
        batch: list[OpenRequest] = []
        now, wall = self.loop.time(), (monotonic_ns() + EPOCH_NS) // 1_000_000
        rows, turns = 0, len(ready)
        if turns > 1 and not self._was_full and any(map(_is_bulk, ready)):
            turns = self._put_bulk_last(now)
        while turns and rows <= ROWS_PER_TICK:
            turns -= 1
            connection = ready.popleft()
            collected = connection.collect(batch, now, wall)
            rows += collected
            if not connection.has_priority:  # those never wait there
                waiting_room.unchecked_rows -= collected
            if connection.is_queued:
                ready.append(connection)
        self._was_full = rows > ROWS_PER_TICK and not connection.is_bulk
        if not self.load_check_scheduled:
            self.schedule_load_check()
        if waiting_room.unchecked_rows <= 0:
            batch = waiting_room.admit(batch, now)
        if batch:
            self._start(batch)
        if ready:
            self.loop.call_soon(self.process_ready)  # after reading what was received in the meantime

    def _start(self, batch: list[OpenRequest]) -> None:
        """Pass requests to the service. Rights are checked only now, since contexts and users change during a wait."""
        try:
            self.service.handle(self.guard.admit(batch) if self.guard.checks_all else batch)
        except Exception as error:
            log.exception("requests_failed count=%d", len(batch))
            for opened in batch:
                opened.fail(internal_error(error))

    def _put_bulk_last(self, now: float) -> int:
        """Move bulk callers to the end of the queue. Returns how many connections get a turn now."""
        ready = self.ready
        bulk = [*filter(_is_bulk, ready)]
        others = [each for each in ready if not each.is_bulk]
        if not all(each.has_priority for each in others):
            self._shared_until = now + SHARED_FOR_S
        ready.clear()
        ready += others + bulk
        return min(len(ready), len(others) + BULK_TURNS_PER_TICK) if now < self._shared_until else len(ready)

    def schedule_load_check(self) -> None:
        """Schedule a check of the total load."""
        self.load_check_scheduled = True
        interval_s = max(LOAD_CHECK_INTERVAL_S, LOAD_CHECK_INTERVAL_PER_CONNECTION_S * len(self.connections))
        self.loop.call_later(interval_s, self._check_load)

    def _check_load(self) -> None:
        self.load_check_scheduled = False
        connections = list(self.connections)
        loads = [connection.load() for connection in connections]
        was_overloaded = self.admission.is_overloaded
        self._fit_socket_buffers()
        self.admission.fit_into(self.memory.bytes_max, self.memory.used_bytes)
        self.admission.update(loads, self.answered, monotonic())
        self.busy = self.draining or self.admission.is_overloaded or self.waiting_room.is_behind
        self.answered = 0
        if self.admission.over_unread_limit:
            worst = max(range(len(loads)), key=lambda number: loads[number].unread)
            connections[worst].abort("slow_reader_closed")
        if self.admission.is_overloaded or self.waiting_room.is_behind:
            self.schedule_load_check()
        if self.admission.is_overloaded:
            self._select_finishing()
        elif was_overloaded:
            for connection in connections:
                connection.resume()

    def _select_finishing(self) -> None:
        """Select one connection that may finish its frame. Without that, incomplete frames could block each other."""
        if self.finishing not in self.connections or not self.finishing.can_finish_frame:
            unfinished = [connection for connection in self.connections if connection.can_finish_frame]
            self.finishing = max(unfinished, key=lambda connection: connection.unfinished_bytes, default=None)
            if self.finishing is not None:
                self.finishing.resume()

    def _sweep(self) -> None:
        """Check all connections for timeouts, and schedule the next sweep."""
        now = self.loop.time()
        self._sweeper = self.loop.call_later(SWEEP_INTERVAL_S, self._sweep)
        if not self.load_check_scheduled:
            self._check_load()
        for connection in list(self.connections):
            connection.sweep(now)
        self.guard.end_old_secrets()


_COUNTER_NAMES = {op.value: op.name.lower() for op in Op}


def handler_of(op: int, handlers: Mapping[Op, Handler], counts: dict[str, int]) -> Handler:
    """Return the handler of an operation, and count the request. Raises UnknownOperation."""
    handler: Handler | None = handlers.get(op)  # type: ignore[call-overload]
    if handler is None:
        raise unknown_operation(op)
    counts[_COUNTER_NAMES[op]] += 1
    return handler


def unknown_operation(op: int) -> UnknownOperation:
    """Return the error for an operation that a service does not support."""
    return UnknownOperation(f"Operation {op} is not known here.", hint="Is the client newer than the server?")


def internal_error(error: Exception) -> LocalProtocolError:
    """Return the answer to a request that raised an unexpected exception, whose text may have another user's data."""
    return LocalProtocolError(f"The request failed inside the server: {type(error).__name__}.", hint="See its log.")
