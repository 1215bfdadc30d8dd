"""The web process: it opens its port and serves until it is stopped, whether the cluster answers or not."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Generator
from contextlib import contextmanager

import uvicorn

from shardkv.errors import InvalidArgument
from shardkv.startup import EXIT_OK, port_problem
from shardkv.transport.address import format_address, is_loopback, parse_address
from shardkv.transport.loop import until_first
from shardkv.web.app import create_app
from shardkv.web.collector import Collector

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 256
DRAIN_GRACE_S = 2


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Leave signals to `run_program`. uvicorn would end the process by the signal, which counts as a crash."""
        yield


class WebProcess:
    """Listens on `bind` and `port`. Raises ShardKVError if it cannot.

    `cluster`: addresses of routers or metadata processes, comma-separated.
    """

    def __init__(self, cluster: str, bind: str, port: int, *, secret: bytes | None, insecure: bool) -> None:
        if not insecure and not is_loopback(bind):
            raise InvalidArgument(
                f"Binding {bind} lets other machines read the page, which shows some keys and has no login.",
                hint="Bind 127.0.0.1, or pass --insecure if you trust the network.",
            )
        addresses = [cluster] if cluster.startswith("unix:") else cluster.split(",")
        self._addresses = [format_address(*parse_address(address.strip())) for address in addresses]
        self._secret = secret
        self._any_host = insecure
        try:
            self._socket = socket.create_server((bind, port), family=socket.AF_INET6 if ":" in bind else socket.AF_INET)
        except OSError as error:
            raise port_problem(error, bind, port) from error
        self.url = f"http://{format_address(bind, self._socket.getsockname()[1])}"

    async def run(self, stop: asyncio.Event) -> int:
        """Serve until `stop` is set, and return the exit code."""
        collector = Collector(self._addresses, self._secret)
        server = _Server(
            uvicorn.Config(
                create_app(collector, any_host=self._any_host),
                log_config=None,
                log_level="error",
                access_log=False,
                lifespan="off",
                ws="none",
                server_header=False,
                limit_concurrency=CONNECTIONS_MAX,
                timeout_graceful_shutdown=DRAIN_GRACE_S,
            )
        )
        log.info("web_serving url=%s", self.url)
        serving = asyncio.create_task(server.serve([self._socket]))
        try:
            await until_first(stop.wait(), asyncio.shield(serving))
            server.should_exit = True
            await serving
        finally:
            await collector.close()
        return EXIT_OK
