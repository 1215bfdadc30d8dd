"""`ClientList`: describes and disconnects the clients of one server. A router adds up those of all servers.

Invariants: it keeps nothing between calls. A client that is disconnected gets no error, as if the network had failed.
So it cannot take a write that has started for a refused one.
"""

import asyncio
import logging
from collections.abc import Collection
from itertools import batched

from shardkv.transport.serving.connection_view import ConnectionView
from shardkv.wire.clients import ClientPart

log = logging.getLogger(__name__)

CLIENTS_PER_STEP = 200
"""The number of connections after which other work may run."""


class ClientList:
    """`connections`: the live set of the server."""

    def __init__(self, connections: Collection[ConnectionView]) -> None:
        self._connections = connections

    async def parts(self, disconnect: str | None, spared: ConnectionView | None = None) -> list[ClientPart]:
        """Return the clients. Given an id, only that one, and drop its connections except the `spared` one."""
        parts: dict[str, ClientPart] = {}
        for some in batched([*self._connections], CLIENTS_PER_STEP, strict=False):
            for connection in some:
                label = connection.client
                if label is None or connection.closed or disconnect not in (None, label.id):
                    continue
                connection.describe(label).add_to(parts)
                if disconnect is not None and connection is not spared:
                    connection.drop()
            await asyncio.sleep(0)
        if disconnect in parts:
            log.info("client_disconnected id=%s name=%r", disconnect, parts[disconnect].status.name)
        return [*parts.values()]
