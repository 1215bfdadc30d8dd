"""`ClientOverview`: lists and disconnects clients, and lists their slow requests, on all routers and nodes.

Invariant: only here do the keys of a call reach another client, and only one that may read them.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import batched

from msgspec.structs import replace

from shardkv.errors import InvalidArgument
from shardkv.metrics import SlowRequest, SlowRequests
from shardkv.servers.metadata.monitoring import ask_servers, slow_requests
from shardkv.topology.view import Topology
from shardkv.transport.security.access import Rights
from shardkv.transport.serving.client_list import CLIENTS_PER_STEP
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.clients import ClientPart, Clients, ClientsRequest, Disconnect, HeldSnapshot, OpenCall, OwnClients
from shardkv.wire.frames import Call
from shardkv.wire.messages import Op

log = logging.getLogger(__name__)


class ClientOverview:
    """The handlers of one router."""

    def __init__(self, server: Callable[[], Server], topology: Callable[[], Topology]) -> None:
        self._server = server
        self._topology = topology

    def on_clients(self, opened: OpenRequest, call: Call) -> None:
        limit = ClientsRequest.decode(call.payload).limit
        self._server().reply_later(opened, self._gather(opened, OwnClients(), limit))

    def on_disconnect(self, opened: OpenRequest, call: Call) -> None:
        self._server().reply_later(opened, self._disconnect(opened, Disconnect.decode(call.payload).id))

    def on_own_clients(self, opened: OpenRequest, call: Call) -> None:
        server = self._server()
        server.reply_later(opened, server.clients.parts(OwnClients.decode(call.payload).disconnect))

    async def slow_requests(self, opened: OpenRequest) -> dict[str, SlowRequests]:
        """Answer the admin command `slow`. A metadata process does not know who asks, so it reports no keys."""
        found = await slow_requests(self._topology(), self._server().me, with_keys=True)
        rights = self._rights(opened)
        return {"slow": replace(found, requests=[_as_seen_with(rights, each) for each in found.requests])}

    async def _disconnect(self, opened: OpenRequest, id: str) -> Clients:
        log.info("disconnect_requested id=%r user=%r", id, opened.connection.handshake.user)
        found = await self._gather(opened, OwnClients(disconnect=id), None)
        if not (found.clients or found.silent):
            raise InvalidArgument(f"No client with the id {id!r} is connected.", hint="See `shardkv cluster clients`.")
        return found

    async def _gather(self, opened: OpenRequest, request: OwnClients, limit: int | None) -> Clients:
        server = self._server()
        own, (others, silent) = await asyncio.gather(
            server.clients.parts(request.disconnect, spared=opened.connection),
            ask_servers(self._topology(), server.me, Op.OWN_CLIENTS, request, list[ClientPart], omits_self=True),
        )
        parts: dict[str, ClientPart] = {}
        loads: defaultdict[str, Counter[str]] = defaultdict(Counter)
        by_server = {server.me().name: own} | {process.name: each for process, each in others.items()}
        named = ((name, part) for name, server_parts in by_server.items() for part in server_parts)
        for some in batched(named, 10 * CLIENTS_PER_STEP, strict=False):
            for name, part in some:
                if weight := round(1000 * part.status.weight):
                    loads[part.status.id][name] += weight
                part.add_to(parts)
            await asyncio.sleep(0)
        clients = sorted((part.status for part in parts.values()), key=lambda each: (-each.weight, each.name))
        if limit is not None:
            clients[limit:] = [each for each in clients[limit:] if each.snapshots]
        rights = self._rights(opened)
        for client in clients:
            total = loads[client.id].total()
            client.load_shares = {name: weight / total for name, weight in loads[client.id].most_common()}
            client.oldest_call = client.oldest_call and _as_seen_with(rights, client.oldest_call)
            client.snapshots = [_as_seen_with(rights, each) for each in client.snapshots]
        return Clients(clients, len(parts), silent)

    def _rights(self, opened: OpenRequest) -> Rights:
        return self._server().guard.rights_of(opened.connection.handshake) or Rights()


def _as_seen_with[T: (OpenCall, HeldSnapshot, SlowRequest)](rights: Rights, item: T) -> T:
    if item.start is None or rights.may_see(item.keyspace, item.start, item.stop):
        return item
    return replace(item, start=None, stop=None)
