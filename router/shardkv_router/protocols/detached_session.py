"""`DetachedSession`: runs a command for a peer, but apart from its connection, since others depend on the result."""

from types import SimpleNamespace
from typing import cast

from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.messages import Context
from shardkv_router.client_liveness import ClientLiveness
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.steps import Steps
from shardkv_router.protocols.text_connection import TextConnection, TextSession


class DetachedSession(TextConnection):
    """A connection without a socket. Its frames pass the guard with the rights that the peer has at each moment.

    The server does not list it. The connections that wait for it stand for it in the load, and keep a router that
    drains alive.
    """

    def __init__(
        self, login: PeerLogin, backend: ProtocolBackend, contexts: dict[int, Context], liveness: ClientLiveness
    ) -> None:
        session = SimpleNamespace(name="detached", contexts=contexts, liveness=liveness)
        super().__init__(login.server, backend, cast(TextSession, session))
        self.handshake = login.peer
        self._at_end = True

    @property
    def closed(self) -> bool:
        return False

    def start(self, command: Steps[bytes]) -> None:
        """Run a command to its end, and discard its result."""
        self._command = command
        self._advance(None)
        self.resume()

    def collect(self, batch: list[OpenRequest], now: float, wall: int) -> int:
        rows = 0
        batch += self._take_postponed()
        while self._unsent:
            rows += self._start(self._unsent.popleft(), batch, now)
        self.is_queued = False
        return rows
