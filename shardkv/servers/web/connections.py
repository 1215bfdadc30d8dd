"""The connections of the web process: their number, their TLS, and their accounts.

uvicorn's own limit refuses new requests for as long as idle connections stay open, and does not count connections in
their TLS handshake. Here a new connection closes an old one instead.

Invariant: a connection whose request is being answered is closed only if all others are in that state, too.
"""

import asyncio
import ssl
from typing import Any, cast

from uvicorn.protocols.http.h11_impl import H11Protocol

from shardkv.base.accounts import peer_account
from shardkv.transport.tls_transport import TlsTransport
lazy from shardkv.transport.tls import Tls, TlsStream

CONNECTIONS_MAX = 256


class WebConnections:
    """Creates the protocol of each accepted connection. Pass it to uvicorn as `http`."""

    def __init__(self, tls: Tls | None) -> None:
        self.tls = tls
        self._open: dict[asyncio.Transport, H11Protocol] = {}
        """The oldest first."""

    def __call__(self, **arguments: Any) -> asyncio.Protocol:
        return _WebArrival(self, H11Protocol(**arguments))

    def add(self, transport: asyncio.Transport, http: H11Protocol) -> None:
        """Count a connection, and close another one if there are too many."""
        self._open = {
            one: its for one, its in self._open.items() if not one.is_closing() or one.get_write_buffer_size()
        }
        if len(self._open) >= CONNECTIONS_MAX:
            oldest = min(self._open, key=self._is_served)
            del self._open[oldest]
            oldest.abort()
        self._open[transport] = http

    def _is_served(self, transport: asyncio.Transport) -> bool:
        """Return whether the peer waits for this process, rather than this process for the peer."""
        cycle = self._open[transport].cycle
        return cycle is not None and not cycle.response_complete and not transport.get_write_buffer_size()


class _WebArrival(asyncio.Protocol):
    """A connection until the end of its TLS handshake."""

    _stream: TlsStream | None = None

    def __init__(self, connections: WebConnections, http: H11Protocol) -> None:
        self._connections = connections
        self._http = http

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)
        self._http.app_state = {"account": peer_account(transport.get_extra_info("socket"))}  # for `request.state`
        self._connections.add(transport, self._http)
        if self._connections.tls is None:
            transport.set_protocol(self._http)
            self._http.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        assert self._connections.tls is not None
        self._stream = stream = self._stream or self._connections.tls.accept()
        try:
            is_complete = stream.shake(data)
        except ssl.SSLError:
            self._transport.write(stream.output())
            self._transport.close()
            return
        self._transport.write(stream.output())
        if is_complete:
            TlsTransport(self._transport, stream, self._http).start()
