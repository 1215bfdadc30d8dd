"""uvloop raises ValueError for a closed socket. A server may still use one after its client has left."""

import asyncio
from types import SimpleNamespace

import pytest
import uvloop

from shardkv.transport.serving.admission.socket_buffers import SocketBuffers
from shardkv.transport.serving.server import Server
from tests.worlds.echo_server import HELLO, SERVER, Echo, frame
from tests.worlds.waiting import async_until


@pytest.fixture
def left(tmp_path):
    """The connection of a client without a name that has left a Unix socket, and that socket."""

    async def leave():
        server = Server(Echo(), me=lambda: SERVER)
        await server.listen_on_socket(str(tmp_path / "s"))
        reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
        writer.write(frame(HELLO))
        await reader.read(1)
        (connection,) = server.connections
        found = SimpleNamespace(connection=connection, socket=connection.socket)
        writer.close()
        await async_until(lambda: connection.closed)
        await server.drain(grace_s=0)
        return found

    return uvloop.run(leave())


def test_the_client_still_has_a_label(left):
    assert left.connection.client.address == "local"


def test_its_buffers_need_no_limit(left):
    buffers = SocketBuffers()
    buffers._unsent_bytes = 1
    buffers.limit(left)
    assert left.socket.fileno() == -1
