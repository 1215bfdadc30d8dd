"""A request may turn out to be slow after its client has left. The log then asks who that was."""

import asyncio

import uvloop

from shardkv.transport.server import Server
from tests.worlds.echo_server import HELLO, SERVER, Echo, frame
from tests.worlds.waiting import async_until


def test_a_client_without_a_name_has_a_label_after_its_unix_socket_has_closed(tmp_path):
    async def leave():
        server = Server(Echo(), me=lambda: SERVER)
        await server.listen_on_socket(str(tmp_path / "s"))
        reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
        writer.write(frame(HELLO))
        await reader.read(1)
        (connection,) = server.connections
        assert connection.socket is not None  # uvloop keeps this object, and marks it as closed
        writer.close()
        await async_until(lambda: connection.closed)
        await server.drain(grace_s=0)
        return connection.client

    assert uvloop.run(leave()).address == "local"
