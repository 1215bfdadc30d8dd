"""A real transport server with a service that echoes, and raw requests to it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from shardkv.limits import Limits
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server, handle_each, unknown_operation
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import (
    Call,
    FrameDecoder,
    RawAnswer,
    Read,
    Refused,
    Reply,
    Request,
    Values,
    decode_reply,
    encode,
    encode_frame,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, raw

LIMITS = Limits(frame_bytes_max=100_000, requests_in_flight_max=10, hello_timeout_ms=1000)
SERVER = Identity("node", "node-1", "cluster-a", 7)


class Echo:
    """Gives back the keys of a READ and the payload of COUNT; holds META_READ; answers SCAN with more than a frame of
    `LIMITS` holds; answers DELETE_RANGE with what cannot be encoded; fails at STATUS."""

    def __init__(self) -> None:
        self.held: list[tuple[ServerConnection, int]] = []
        self.closed = 0

    def handle(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            if isinstance(request, Read):
                connection.answer(Values(request.id, 0, list(request.keys)))
            else:
                handle_each([opened], self.on_call)

    def on_call(self, opened: OpenRequest, call: Call) -> None:
        if call.op == Op.COUNT:
            opened.reply(call.payload)
        elif call.op == Op.META_READ:
            self.held.append((opened.connection, call.id))
        elif call.op == Op.SCAN:
            opened.reply(b"x" * 200_000)
        elif call.op == Op.DELETE_RANGE:
            opened.reply(1 << 64)
        elif call.op == Op.STATUS:
            raise ZeroDivisionError
        else:
            raise unknown_operation(call.op)

    def on_closed(self, connection: ServerConnection) -> None:
        self.closed += 1


class World:
    def __init__(self, server: Server, service: Echo, port: int) -> None:
        self.server, self.service, self.port = server, service, port

    @contextlib.asynccontextmanager
    async def peer(self, me: Identity | None = None, expected: Identity | None = None) -> AsyncIterator[Channel]:
        identity = me or Identity("client", "test")
        peer = Channel([f"127.0.0.1:{self.port}"], me=lambda: identity, expected=expected)
        peer.start()
        try:
            yield peer
        finally:
            await peer.close()

    async def say(self, data: bytes, *, after_hello: bool = False) -> list[Reply]:
        """What a raw connection hears until it is closed."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        if after_hello:
            writer.write(frame(HELLO))
            await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
        writer.write(data)
        async with asyncio.timeout(5):
            heard = await reader.read()
        writer.close()
        return [decode_reply(body) for body in FrameDecoder(10**6).feed(heard)]


@contextlib.asynccontextmanager
async def world() -> AsyncIterator[World]:
    service = Echo()
    server = Server(service, me=lambda: SERVER, limits=LIMITS)
    port = await server.listen("127.0.0.1", 0)
    try:
        yield World(server, service, port)
    finally:
        await server.drain(grace_s=0)


def frame(*requests: Request) -> bytes:
    """The requests as they go over the wire, a frame each."""
    return b"".join(encode_frame(encode(request)) for request in requests)


def call(op: int, payload: object = None, *, request_id: int = 1, ms: int | None = None) -> Call:
    return Call(request_id, 0, 0, ms, op, raw(payload))


def read(request_id: int, *keys: bytes, ms: int | None = None) -> Read:
    return Read(request_id, 0, 0, ms, list(keys) or [b"k"])


HELLO = call(Op.HELLO, Identity("client", "raw").hello(), request_id=0)


class Raw:
    """A client that chooses its own ids."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.replies: list[Reply] = []
        self._decoder = FrameDecoder(10**9)

    async def connect(self, hello: Request = HELLO) -> None:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.send(hello)
        assert isinstance(await self.reply(), RawAnswer)

    def send(self, *requests: Request) -> None:
        self.writer.write(frame(*requests))

    async def reply(self) -> Reply:
        async with asyncio.timeout(5):
            while not self.replies:
                data = await self.reader.read(65536)
                assert data, "the connection was closed"
                self.replies += [decode_reply(body) for body in self._decoder.feed(data)]
        return self.replies.pop(0)

    async def answer(self) -> RawAnswer:
        """The next reply, which answers a call."""
        reply = await self.reply()
        assert isinstance(reply, RawAnswer), reply
        return reply

    async def refusal(self) -> Refused:
        """The next reply, which refuses a frame."""
        reply = await self.reply()
        assert isinstance(reply, Refused), reply
        return reply


async def serve(limits: Limits | None = None) -> tuple[Server, Echo, Raw]:
    service = Echo()
    server = Server(service, me=lambda: SERVER, limits=limits or Limits())
    client = Raw(await server.listen("127.0.0.1", 0))
    await client.connect()
    return server, service, client
