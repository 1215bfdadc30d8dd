"""A real node and its metadata service inside the test's event loop, and requests to the node."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from shardkv.errors import ShardKVError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.documents import NodeDocument, ShardDocument, encode_document
from shardkv.transport.channel import Channel
from shardkv.transport.serving.admission.memory_budget import MemoryPool
from shardkv.wire.frames import WANT_VERSIONS, Call, RawAnswer, Read, Refused, Request, Values, Write, Written, route_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Kind, MetaPut, Op, raw
from shardkv_node.engine.options import Options
from shardkv_node.process import NodeProcess, NodeSettings
from tests.shardkv.servers.metadata.world import MetaWorld, meta_client, meta_world

Answered = Values | Written | RawAnswer | Refused


def read(*keys: bytes, shard: int = 1, epoch: int = 1, versions: bool = False) -> Read:
    return Read(0, 0, 0, None, [*keys], [route_of(shard, epoch)] * len(keys), WANT_VERSIONS if versions else 0)


def put(*keys: bytes, value: bytes = b"v", shard: int = 1, epoch: int = 1, **more: Any) -> Write:
    routes = [route_of(shard, epoch)] * len(keys)
    return Write(0, 0, 0, None, None, 0, int(Kind.PUT), [*keys], [value] * len(keys), routes, **more)


def call(op: Op, message: object, *, shard: int | None = None, epoch: int = 1) -> Call:
    return Call(0, 0, 0, None, op, raw(message), None if shard is None else route_of(shard, epoch))


def error_of(reply: Answered) -> ShardKVError | None:
    """The error that a frame, or all rows of it, came to; None: it came to an answer."""
    if isinstance(reply, Refused):
        return reply.error()
    if isinstance(reply, Values | Written) and reply.problems:
        assert not reply.places
        (only,) = reply.problems
        return only.error()
    return None


def sent(peer: Channel, request: Request) -> asyncio.Future[Any]:
    """The reply to come to a request that leaves now."""
    answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    peer.send(request, answer.set_result)
    return answer


class World:
    def __init__(self, meta: MetaWorld, node: NodeProcess) -> None:
        self.meta, self.node = meta, node
        self.stop = asyncio.Event()
        self.running = asyncio.ensure_future(node.run(self.stop))

    async def serving(self) -> None:
        while not self.node._ownership.shards or not self.node._ownership.revision:  # set after all else
            assert not self.running.done(), self.running
            await asyncio.sleep(0.005)

    async def ask(self, request: Request) -> Any:
        """The reply to one request to the node, as a router sends it."""
        (reply,) = await self.ask_all([request])
        return reply

    async def ask_all(self, requests: Sequence[Request]) -> list[Any]:
        """The replies to requests that leave together."""
        async with self.peer() as peer:
            replies = await asyncio.gather(*(sent(peer, request) for request in requests))
            assert all(isinstance(reply, Answered) for reply in replies)
            return replies

    @contextlib.asynccontextmanager
    async def peer(self, role: str = "router") -> AsyncIterator[Channel]:
        """A connection to the node, as a router has one."""
        port = self.node._server._listeners[0].sockets[0].getsockname()[1]
        peer = Channel([f"127.0.0.1:{port}"], me=lambda: Identity(role, "r"))
        peer.start()
        try:
            await peer.wait_connected(5)
            yield peer
        finally:
            await peer.close()

    async def put_document(self, document: ShardDocument | NodeDocument) -> None:
        key = f"shards/{document.id}" if isinstance(document, ShardDocument) else f"nodes/{document.name}"
        async with meta_client(self.meta.address) as client:
            await client.txn([], [MetaPut(key, encode_document(document))])


@contextlib.asynccontextmanager
async def node_world(directory: Path, durability: str = "always") -> AsyncIterator[World]:
    (directory / "node").mkdir()
    async with asyncio.timeout(20), meta_world(directory / "meta", nodes=1) as meta:
        settings = NodeSettings(
            name="node-1",
            meta=[meta.address],
            data_dir=str(directory / "node"),
            bind="127.0.0.1",
            port=0,
            advertise=None,
            engine=Options(durability=durability, workers=0, disk_reserve_bytes=0),
            limits=DEFAULT_LIMITS,
        )
        world = World(meta, NodeProcess(settings))
        try:
            yield world
        finally:
            world.stop.set()
            await asyncio.gather(world.running, return_exceptions=True)


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[World]:
    async with node_world(directory, durability="os") as world:
        await world.serving()
        yield world


async def ask(world: World, op: Op, message: object, decode: Callable[[msgspec.Raw], Any]) -> Any:
    """The answer of shard 1, or the error."""
    reply = await world.ask(call(op, message, shard=1))
    return error_of(reply) or decode(reply.payload)


async def found(world: World, *keys: bytes, shard: int = 1) -> list[tuple[bytes | None, int]]:
    """Value and version of each key."""
    reply = await world.ask(read(*keys, shard=shard, versions=True))
    return list(zip(reply.values, reply.versions, strict=True))


def tag_in(world: World, shard: int) -> bytes:
    """A tag that puts keys into this shard."""
    view = world.node._views.newest.keyspace("default")
    return next(tag for number in range(1000) if view.shard_for(tag := b"{%d}" % number).id == shard)


@contextlib.contextmanager
def without_room_for_replies(world: World) -> Iterator[MemoryPool]:
    pool = world.node._server.memory.replies
    pool.used_bytes += 1 << 60
    pool.review()
    yield pool
    pool.used_bytes -= 1 << 60
