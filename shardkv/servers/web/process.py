"""The web process: it opens its port and serves until it is stopped, whether the cluster answers or not."""

import asyncio
import logging
import socket
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, cast

import uvicorn

from shardkv.base.secret_file import SecretFile
from shardkv.client.core.target import to_target
from shardkv.errors import InvalidArgument
from shardkv.servers.config import Config
from shardkv.servers.server_command import tls_of
from shardkv.servers.startup import EXIT_OK, port_problem
from shardkv.servers.web.app import create_app
from shardkv.servers.web.client_survey import ClientSurveyor
from shardkv.servers.web.collector import Collector
from shardkv.servers.web.connections import WebConnections
from shardkv.servers.web.login import WebLogin
from shardkv.servers.web.queue_survey import QueueSurveyor
from shardkv.transport.address import format_address, is_loopback
from shardkv.transport.loop import until_first
from shardkv.wire.hello import WEB_PROCESS

log = logging.getLogger(__name__)

DRAIN_GRACE_S = 2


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
