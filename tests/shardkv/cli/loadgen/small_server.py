"""A server of the wire protocol that keeps rows in a dict, in a thread of its own: something to put a load on."""

import asyncio
import threading

from shardkv.errors import ShardKVError
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.frames import Call, Read, Values, Write, Written
from shardkv.wire.hello import Identity


class SmallServer:
    """`store` is what it holds; use as a context manager."""

    def __init__(self, *, refusal: ShardKVError | None = None, hangs_up: bool = False) -> None:
        self.store: dict[bytes, bytes] = {}
        self.port = 0
        self._refusal = refusal
        self._hangs_up = hangs_up
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def __enter__(self) -> SmallServer:
        self._thread.start()
        assert self._ready.wait(10)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(10)

    async def _serve(self) -> None:
        self._loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        server = Server(self, me=lambda: Identity("router", "small"))
        self.port = await server.listen("127.0.0.1", 0)
        self._ready.set()
        await self._stop.wait()
        await server.drain(grace_s=0)

    def handle(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            if self._hangs_up:
                connection.abort("hung_up")
            elif self._refusal is not None:
                connection.fail(request.id, self._refusal)
            else:
                assert not isinstance(request, Call)
                self._answer(connection, request)

    def _answer(self, connection: ServerConnection, request: Read | Write) -> None:
        if isinstance(request, Read):
            connection.answer(Values(request.id, 0, list(map(self.store.get, request.keys))))
        else:
            self.store.update(zip(request.keys, request.values, strict=True))
            connection.answer(Written(request.id, 0))

    def on_closed(self, connection: ServerConnection) -> None: ...
