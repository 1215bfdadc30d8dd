"""What connections cost that do nothing: memory of a node and of a router with 2,000 of them."""

import contextlib
import socket
from collections.abc import Iterator

import psutil
import pytest

from shardkv.wire.frames import Write, encode
from tests.cluster.strangers import frame, hello, to_node
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.waiting import until

pytestmark = pytest.mark.long  # thousands of connections take their time

CONNECTIONS = 2_000
BURST = 100
COST_BYTES_MAX = 50_000_000


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    options = ("--partition", "range", "--nodes", "1", "--shards", "1")
    config = '[engine]\ndurability = "os"\n'
    with cluster_world(tmp_path_factory.mktemp("idle"), *options, config=config) as found:
        yield found


def answers(peer: socket.socket, count: int) -> None:
    """Read until so many replies came."""
    stream = peer.makefile("rb")
    for _ in range(count):
        stream.read(int.from_bytes(stream.read(4), "big"))
    stream.close()


@pytest.mark.parametrize("burst", [0, pytest.param(BURST, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", ["node-1", "router-1"])
def test_two_thousand_idle_connections_cost_little(world: ClusterWorld, name: str, burst: int) -> None:
    """Idle from the start, and idle after each, one after the other, had a hundred writes unanswered at once."""
    process = psutil.Process(world.pid(name))
    puts = b""
    for number in range(1, burst + 1):
        put = Write(number, 0, 0, None, None, 0, 1, [b"idle"], [b""])
        puts += frame(encode(to_node(put) if name == "node-1" else put))
    before = process.memory_info().rss
    with contextlib.ExitStack() as stack:
        peers = []
        for _ in range(CONNECTIONS):
            peers.append(stack.enter_context(world.connect(name, 30)))
            peers[-1].sendall(hello())  # at once: opening them all may outlast `hello_timeout_ms`
            answers(peers[-1], 1)  # before the next: a Unix socket refuses more than its backlog
        for peer in peers:
            peer.sendall(puts)
            answers(peer, burst)

        def cost_bytes() -> int:
            return process.memory_info().rss - before

        until(lambda: cost_bytes() < COST_BYTES_MAX, timeout_s=5, what=f"{cost_bytes() / 1e6:.0f} MB are held")
        print(f"{name}: {cost_bytes() / CONNECTIONS:.0f} bytes for each of {CONNECTIONS} connections, burst of {burst}")
        with world.client(timeout=5) as db:
            db.put("beside", "them")
