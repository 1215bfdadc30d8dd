"""Idle connections make room for requests."""

import asyncio
import contextlib
import socket
import ssl

import pytest
import uvicorn

from shardkv.servers.web.process import WebConnections
from tests.worlds.secure import Pki


@pytest.mark.parametrize(("secure", "start"), [(False, b""), (False, b"GET / HTTP/1.1\r\n"), (True, b"\x16\x03")])
async def test_idle_connections_are_closed_and_a_slow_answer_is_not(tmp_path, monkeypatch, secure, start):
    monkeypatch.setattr("shardkv.servers.web.process.CONNECTIONS_MAX", 4)
    pki, asked, proceed = Pki(tmp_path), asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        asked.set()
        await proceed.wait()
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": scope["scheme"].encode()})

    async def get():
        context = ssl.create_default_context(cafile=pki.ca) if secure else None
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        with contextlib.closing(writer):
            return (await reader.read()).rpartition(b"\n")[2]

    http = WebConnections(pki.tls() if secure else None)
    server = uvicorn.Server(uvicorn.Config(app, http=http, lifespan="off", ws="none", log_config=None))
    listener = socket.create_server(("127.0.0.1", 0))
    address, serving = listener.getsockname(), asyncio.create_task(server.serve([listener]))
    async with asyncio.timeout(30):
        slow = asyncio.create_task(get())
        await asked.wait()
        idle = []
        for _ in range(10):
            idle.append(await asyncio.open_connection(*address))
            idle[-1][1].write(start)
        for reader, _ in idle[:7]:
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
        proceed.set()
        assert await get() == await slow == (b"https" if secure else b"http")
        for _, writer in idle:
            writer.close()
        server.should_exit = True
        await serving
