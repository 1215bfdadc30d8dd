"""The web process: it opens its port and serves until it is stopped, whether the cluster answers or not."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, cast

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from shardkv.base.accounts import peer_account
from shardkv.base.secret_file import SecretFile
from shardkv.client.core.connection_settings import to_target
from shardkv.errors import InvalidArgument
from shardkv.servers.config import Config
from shardkv.servers.server_command import tls_of
from shardkv.servers.startup import EXIT_OK, port_problem
from shardkv.servers.web.app import create_app
from shardkv.servers.web.client_survey import ClientSurveyor
from shardkv.servers.web.collector import Collector
from shardkv.servers.web.login import WebLogin
from shardkv.servers.web.queue_survey import QueueSurveyor
from shardkv.transport.address import format_address, is_loopback
from shardkv.transport.loop import until_first
from shardkv.transport.tls_transport import TlsTransport
from shardkv.wire.hello import WEB_PROCESS
lazy from shardkv.transport.tls import Tls, TlsStream

log = logging.getLogger(__name__)

DRAIN_GRACE_S = 2
CONNECTIONS_MAX = 256


class WebConnections:
    """Creates the protocol of each connection, and limits their number and accounts. Pass it to uvicorn as `http`.

    uvicorn's own limit refuses new requests for as long as idle connections stay open, and does not count connections
    in their TLS handshake. Here a new connection closes an old one instead.

    Invariant: a connection whose request is being answered is closed only if all others are in that state, too.
    """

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


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Generator[None]:
        """Leave signals to `run_program`. uvicorn would end the process by the signal, which counts as a crash."""
        yield


class WebProcess:
    """Listens on `bind` and `port`. Raises ShardKVError if it cannot.

    `cluster`: addresses of routers or metadata processes, comma-separated.
    """

    def __init__(
        self,
        cluster: str,
        bind: str,
        config: Config,
        *,
        secret: bytes | SecretFile | None,
        insecure: bool,
        old_access: str | None = None,
        old_owner: int | None = None,
    ) -> None:
        old_access = old_access if is_loopback(bind) else None
        self._is_open = old_access == "open"
        self._old_owner = old_owner
        self._serves_all_accounts = insecure or config.cluster.insecure or (self._is_open and old_owner is None)
        self._allows_anonymous = config.auth.anonymous or old_access == "anonymous"
        tls, port = tls_of(config), config.cluster.web_port
        self._https = None if is_loopback(bind) else tls
        self._requires_users = config.requires_users
        is_protected = self._https is not None and config.requires_users
        if not (insecure or is_protected or is_loopback(bind)):
            raise InvalidArgument(
                f"Binding {bind} lets other machines read the page, which shows some keys.",
                hint="Bind 127.0.0.1, pass a --config with TLS and users, or pass --insecure if you trust the network.",
            )
        target = to_target(cluster)
        self._addresses = [format_address(*address) for address in target.addresses]
        self._me = target.with_identity(
            name=WEB_PROCESS, client_name="status page", secret=secret, tls=tls or target.me.tls, login=None
        ).me
        self._any_host = insecure or is_protected
        try:
            self._socket = socket.create_server((bind, port), family=socket.AF_INET6 if ":" in bind else socket.AF_INET)
        except OSError as error:
            raise port_problem(error, bind, port) from error
        self.url = f"{'https' if self._https else 'http'}://{format_address(bind, self._socket.getsockname()[1])}"

    async def run(self, stop: asyncio.Event) -> int:
        """Serve until `stop` is set, and return the exit code."""
        collector = Collector(self._addresses, self._me)
        surveyor, clients = QueueSurveyor(self._me), ClientSurveyor(self._me)
        login = WebLogin(
            collector,
            required=self._requires_users,
            is_open=self._is_open,
            allows_anonymous=self._allows_anonymous,
            serves_all_accounts=self._serves_all_accounts,
            old_owner=self._old_owner,
        )
        server = _Server(
            uvicorn.Config(
                create_app(collector, surveyor, clients, login, any_host=self._any_host),
                log_config=None,
                log_level="error",
                access_log=False,
                lifespan="off",
                ws="none",
                server_header=False,
                proxy_headers=False,
                http=cast(Any, WebConnections(self._https)),
                timeout_graceful_shutdown=DRAIN_GRACE_S,
            )
        )
        log.info("web_serving url=%s", self.url)
        serving = asyncio.create_task(server.serve([self._socket]))
        loading = asyncio.create_task(login.load())
        try:
            await until_first(stop.wait(), asyncio.shield(serving))
            server.should_exit = True
            await serving
        finally:
            loading.cancel()
            await surveyor.close()
            await clients.close()
            await collector.close()
        return EXIT_OK
