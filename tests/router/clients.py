"""Clients of a router's inside, which ask through the real service and server."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from shardkv.errors import ShardKVError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Refused, Rows, Values, Written
from shardkv.wire.hello import Identity
from shardkv_router.service import RouterService
from tests.router.world import Node, RouterWorld, router_world
from tests.worlds.waiting import async_until


class Client:
    """Sends on a connection of its own."""

    def __init__(self, peer: Channel, world: RouterWorld) -> None:
        self.peer = peer
        self.world = world

    def send(self, *asked: Rows, timeout_s: float = 5) -> list[list[Any]]:
        """What comes of each is appended to its list."""
        came: list[list[Any]] = [[] for _ in asked]
        for rows, replies in zip(asked, came, strict=True):
            rows.deadline_ms = int(timeout_s * 1000)
            self.peer.send(rows, replies.append)
        return came

    async def ask(self, *asked: Rows) -> list[Any]:
        """The answer to each, or its error."""
        return await answers_to(self.send(*asked))


async def answers_to(came: list[list[Any]]) -> list[Any]:
    await async_until(lambda: all(came))
    found = []
    for (reply,) in came:
        assert isinstance(reply, Values | Written | Refused | ShardKVError)
        found.append(reply.error() if isinstance(reply, Refused) else reply)
    return found


@contextlib.asynccontextmanager
async def clients_of(*nodes: Node, count: int = 1, shards: int = 2, **options: Any) -> AsyncIterator[list[Client]]:
    """Keys before b"b" are of shard 1 on the first node, the next letters of the shards after it, round robin."""
    async with router_world(*nodes, shards=shards, **options) as world:

        async def nothing() -> None:
            return None

        service = RouterService(world.forwarder, world.scanner, world.snapshots, DEFAULT_LIMITS, nothing)
        service.update(world.topology)
        me = Identity("router", "router-1")
        server = Server(service, me=lambda: me)
        port = await server.listen("127.0.0.1", 0)
        peers = [Channel([f"127.0.0.1:{port}"], me=lambda: Identity("client", "c")) for _ in range(count)]
        for peer in peers:
            peer.start()
        for peer in peers:
            await peer.wait_connected(5)
        try:
            yield [Client(peer, world) for peer in peers]
        finally:
            await asyncio.gather(*(peer.close() for peer in peers))
            await server.drain(grace_s=0)
