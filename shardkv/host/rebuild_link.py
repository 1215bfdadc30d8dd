"""The calls between the commands of a rebuild: msgpack in HTTPS.

Both sides need a certificate from the CA of etcd, which gives full access to the metadata anyway.
"""

import http.client
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

import msgspec

from shardkv.errors import LaunchError, ShardKVError, UnavailableError
from shardkv.host.members import TIMEOUT_S
from shardkv.transport.certificate_check import new_context

REBUILD_PORT = 7398
"""In the range that the machines open to each other, above the ports of routers."""


class RebuildLink:
    """`directory` has the credentials. Raises OSError."""

    def __init__(self, directory: Path, port: int = REBUILD_PORT) -> None:
        self._port = port
        self._client, self._server = new_context(ssl.PROTOCOL_TLS_CLIENT), new_context(ssl.PROTOCOL_TLS_SERVER)
        for context in (self._client, self._server):
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(directory / "etcd-ca.pem")
            context.load_cert_chain(directory / "etcd-cert.pem", directory / "etcd-key.pem")

    def call(self, address: str, step: str, *arguments: object, timeout_s: float = TIMEOUT_S) -> Any:
        """Run a step on a machine. Raises UnavailableError, and LaunchError if the step has failed."""
        connection = http.client.HTTPSConnection(address, self._port, timeout=timeout_s, context=self._client)
        try:
            with closing(connection):
                connection.request("POST", f"/{step}", msgspec.msgpack.encode(arguments))
                problem, result = msgspec.msgpack.decode(connection.getresponse().read())
        except (OSError, http.client.HTTPException, msgspec.MsgspecError) as error:
            raise UnavailableError(f"{address} does not answer on port {self._port}: {error}.") from error
        if problem:
            raise LaunchError(f"On {address}: {problem}")
        return result

    @contextmanager
    def serving(self, bind: str, steps: Mapping[str, Callable[..., object]]) -> Iterator[None]:
        """Run the steps that are called, one at a time. Raises OSError."""
        context, turn = self._server, threading.Lock()

        class StepHandler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                arguments = msgspec.msgpack.decode(self.rfile.read(int(self.headers["Content-Length"])))
                try:
                    with turn:
                        answer = "", steps[self.path.removeprefix("/")](*arguments)
                except (ShardKVError, OSError) as error:
                    answer = f"{str(error).rstrip('.')}.", None
                self.send_response_only(http.client.OK)
                self.end_headers()
                self.wfile.write(msgspec.msgpack.encode(answer))

        class StepServer(ThreadingTCPServer):
            address_family = socket.AF_INET6 if ":" in bind else socket.AF_INET
            allow_reuse_address = True

            def finish_request(self, request: Any, client_address: Any) -> None:
                request.settimeout(6 * TIMEOUT_S)  # the end of the command waits for this thread
                with suppress(OSError), context.wrap_socket(request, server_side=True) as secured:
                    super().finish_request(secured, client_address)

        with StepServer((bind, self._port), StepHandler) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()
