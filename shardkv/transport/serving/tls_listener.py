"""`TlsListener`: accepts connections on a port with TLS, and passes each to its server after the handshake."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Protocol, cast

from shardkv.transport.address import link_to
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.transport.serving.server_view import ServerView
from shardkv.transport.tls import MEMBER_MARK, RECORD_BYTES, Tls, TlsStream
from shardkv.transport.tls_transport import TlsTransport

HANDSHAKE_START = 0x16
HANDSHAKES_S_PER_TICK = 0.001
"""Time after which further handshakes wait until the open connections had their turn."""
HANDSHAKES_SHARE = 0.25
HANDSHAKES_S_PER_TICK_MAX = 0.02
"""After a long tick, handshakes get this share of its time, up to this limit. Otherwise a busy server would accept
only a few connections a second."""
ACCEPTS_PER_TICK = 64


class ListeningServer(ServerView, Protocol):
    """The server of a listener. `Server` implements and describes the members."""

    pending_accepts: dict[PendingAccept, None]
    new_connection: Callable[[ServerView], ServerConnection]

    def port_sockets(self) -> list[Any]: ...


class TlsListener:
    """Creates the protocols for a port with TLS, and spreads the work of their handshakes over ticks.

    The newest handshake starts first. In a long queue, the peers of the oldest are about to time out and try again, so
    serving them in order would complete none. Peers that have left cost no signature.
    """

    def __init__(self, server: ListeningServer, tls: Tls) -> None:
        self.server = server
        self.tls = tls
        self._urgent: dict[PendingAccept, None] = {}
        """Handshakes that are half done, and those of the cluster's own processes. They go first, in order."""
        self._new: dict[PendingAccept, None] = {}
        self._tasks = Tasks()
        self._accepting = 0
        """Number of accepted sockets that the server does not count yet."""
        self._is_scheduled = False

    def __call__(self) -> PendingAccept:
        return PendingAccept(self)

    def add(self, pending: PendingAccept, *, is_urgent: bool) -> None:
        """Give a turn to a connection that has received data."""
        self.discard(pending)
        (self._urgent if is_urgent else self._new)[pending] = None
        self._schedule()

    def discard(self, pending: PendingAccept) -> None:
        self._urgent.pop(pending, None)
        self._new.pop(pending, None)

    def _schedule(self) -> None:
        if (self._urgent or self._new) and not self._is_scheduled:
            self._is_scheduled = True
            self.server.loop.call_soon(self._work, monotonic())

    def _work(self, scheduled_at: float) -> None:
        now = monotonic()
        share_s = min(HANDSHAKES_SHARE * (now - scheduled_at), HANDSHAKES_S_PER_TICK_MAX)
        end = now + max(HANDSHAKES_S_PER_TICK, share_s)
        try:
            while (self._urgent or self._new) and monotonic() < end:
                pending = next(iter(self._urgent) if self._urgent else reversed(self._new))
                self.discard(pending)
                pending.shake()
            for listening in self.server.port_sockets():
                with suppress(OSError), listening.dup() as own:  # usually, none waits
                    self._accept_waiting(own)
        finally:
            self._is_scheduled = False
            self._schedule()

    def _accept_waiting(self, listening: socket.socket) -> None:
        """uvloop accepts one connection in each tick. So a burst would wait in the kernel, the oldest first."""
        server = self.server
        room = server.limits.connections_max - len(server.connections) - len(server.pending_accepts) - self._accepting
        listening.settimeout(0)
        for _ in range(min(ACCEPTS_PER_TICK, room)):
            self._tasks.start(self._adopt(listening.accept()[0]))
            self._accepting += 1

    async def _adopt(self, accepted: socket.socket) -> None:
        try:
            await self.server.loop.connect_accepted_socket(self, accepted)
        except OSError:
            accepted.close()
        finally:
            self._accepting -= 1


class PendingAccept(asyncio.Protocol):
    """An accepted connection, until it turns out to be plain or its handshake is complete."""

    def __init__(self, listener: TlsListener) -> None:
        self._listener = listener
        self._server = listener.server
        self._is_tls = False
        self._stream: TlsStream | None = None
        """Created in its first turn, so that a connection that waits takes little memory."""
        self._received = b""
        self._has_answered = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server, self._transport = self._server, cast(asyncio.Transport, transport)
        self._allow(server.limits.hello_timeout_ms / 1000)
        server.make_room()  # without room it continues until the next one arrives, to learn why it is refused
        server.pending_accepts[self] = None

    def data_received(self, data: bytes) -> None:
        if not self._is_tls and data[0] != HANDSHAKE_START:
            self._hand_over_plain()
            cast(asyncio.Protocol, self._transport.get_protocol()).data_received(data)
        else:
            self._is_tls = True
            self._received += data
            # Until the first answer, keep reading to see the peer leave. Later, its last data may be a request.
            if self._has_answered or len(self._received) > RECORD_BYTES:
                self._transport.pause_reading()
            self._listener.add(self, is_urgent=self._has_answered or MEMBER_MARK in self._received)

    def shake(self) -> None:
        """Continue the handshake."""
        transport = self._transport
        if transport.is_closing():
            return
        stream = self._stream = self._stream or self._listener.tls.accept()
        data, self._received = self._received, b""
        try:
            is_complete = stream.shake(data)
        except ssl.SSLError as error:
            host = link_to(transport.get_extra_info("peername"), None).host
            self._server.refusals.add("tls_handshake_failed", host, reason=str(error.reason))
            transport.write(stream.output())
            transport.close()
            return
        transport.resume_reading()
        if answer := stream.output():
            self._has_answered = True
            transport.write(answer)
        if is_complete and not transport.is_closing():
            self._leave()
            TlsTransport(transport, stream, self._server.new_connection(self._server)).start()

    def abort(self) -> None:
        self._leave()
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave()

    def _allow(self, seconds: float) -> None:
        self._timer = self._server.loop.call_later(seconds, self._on_timer, seconds)

    def _on_timer(self, allowed_s: float) -> None:
        """Give back the time that this server has kept the peer waiting. A Redis client would not try again."""
        awaits_first_turn = self._is_tls and self._stream is None
        owed_s = allowed_s if awaits_first_turn else self._server.meter.paused_s(allowed_s)
        if owed_s:
            self._allow(owed_s)
        else:
            self._on_timeout()

    def _on_timeout(self) -> None:
        old, allows_plain = self._server.guard.old_access, self._listener.tls.mode != "require"
        if old is not None and old.covers(self._transport.get_extra_info("sockname")):
            allows_plain = not old.requires_tls
        if not self._is_tls and allows_plain and not self._transport.is_closing():
            self._hand_over_plain()  # text protocols may stay silent for longer
        else:
            self.abort()

    def _hand_over_plain(self) -> None:
        self._leave()
        connection = self._server.new_connection(self._server)
        self._transport.set_protocol(connection)
        connection.connection_made(self._transport)

    def _leave(self) -> None:
        self._timer.cancel()
        self._server.pending_accepts.pop(self, None)
        self._listener.discard(self)
