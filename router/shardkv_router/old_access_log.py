"""Remembers which clients of an adopted router `host close-old-access` would cut off.

It looks at a connection only when that closes, or for a status, so requests cost nothing.
"""

import logging
import time

from msgspec.structs import replace

from shardkv.control.status.old_access_uses import OldAccessReport, OldAccessUse, merged
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import ServerConnection

log = logging.getLogger(__name__)

CLIENTS_MAX = 200
"""Beyond that, the one that has left first is forgotten."""


class OldAccessLog:
    """`bind`: the address on which the router will still listen afterward."""

    def __init__(self, server: Server, bind: str) -> None:
        self._server = server
        self._bind = bind
        self._since_ms = _now_ms()
        self._left: dict[tuple[str, ...], OldAccessUse] = {}

    def on_closed(self, connection: ServerConnection) -> None:
        use = self._use_by(connection)
        if use is None:
            return
        if self._left.pop(use.client, None) is None:  # the journal outlasts this process
            log.info("old_access_used source=%r program=%r user=%r", use.source, use.program, use.user)
        self._left[use.client] = replace(use, connections=0)
        if len(self._left) > CLIENTS_MAX:
            del self._left[next(iter(self._left))]

    def report(self) -> OldAccessReport:
        connected = filter(None, map(self._use_by, self._server.connections))
        return OldAccessReport(self._since_ms, merged([*self._left.values(), *connected])[:CLIENTS_MAX])

    def _use_by(self, connection: ServerConnection) -> OldAccessUse | None:
        hello, handshake = connection.peer, connection.handshake
        peer = handshake.old_peer
        if peer is None or hello is None or hello.role != "client" or self._server.guard.rights_of(handshake) is None:
            return None
        if peer.is_reached_by(self._bind) and not handshake.depends_on_old_access:
            return None
        return OldAccessUse(peer.source, peer.program or hello.name[:64], handshake.user, _now_ms(), 1, peer.pid)


def _now_ms() -> int:
    return int(time.time() * 1000)
