"""The kernel's buffers for clients follow the memory of a server. tests/surroundings/ has them on a real kernel."""

import socket
from types import SimpleNamespace

import pytest

from shardkv.limits import KIB, MIB
from shardkv.transport.serving.admission.socket_buffers import TCP_NOTSENT_LOWAT, SocketBuffers
from tests.worlds.echo_server import serve
from tests.worlds.waiting import async_until

UNSENT, RECEIVED = (socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT), (socket.SOL_SOCKET, socket.SO_RCVBUF)


def options_set(connections, budget_bytes, *, role="client", waits=0, later_s=0):
    found = {}
    sock = SimpleNamespace(family=socket.AF_INET, setsockopt=lambda *option: found.update({option[:2]: option[2]}))
    connection = SimpleNamespace(socket=sock, peer=SimpleNamespace(role=role))
    buffers = SocketBuffers()
    buffers.fit([], 1024 * MIB, waits, 0)
    buffers.fit([connection] * connections, budget_bytes, waits, later_s)
    return found


@pytest.mark.parametrize(
    ("connections", "budget_mib", "options", "expected"),
    [
        (10, 1024, {}, {}),
        (100, 256, {}, {UNSENT: MIB}),
        (100, 256, {"waits": 1}, {UNSENT: MIB, RECEIVED: MIB // 2}),
        (100, 256, {"waits": 1, "later_s": 100}, {UNSENT: MIB}),
        (1000, 8192, {}, {UNSENT: MIB // 2}),
        (1000, 32, {}, {UNSENT: 16 * KIB, RECEIVED: 64 * KIB}),
        (1000, 32, {"role": "node"}, {}),
    ],
)
def test_only_a_shortage_limits_the_window(connections, budget_mib, options, expected):
    assert options_set(connections, budget_mib * MIB, **options) == expected


async def test_a_server_limits_the_socket_of_a_client_that_is_connected_already():
    server, _, _ = await serve()
    (connection,) = server.connections
    server.limit_memory(MIB)
    server.schedule_load_check()
    await async_until(lambda: connection.socket.getsockopt(*UNSENT) == 128 * KIB)
    await server.drain(grace_s=0)
