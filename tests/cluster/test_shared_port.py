"""Routers that share a port: clients know one address, and reach another router when theirs is frozen."""

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv import AsyncClient, Client
from tests.worlds.cluster import ClusterWorld, cluster_world

pytestmark = pytest.mark.long

CLIENTS = 8
"""Enough that some are connected to the frozen router: the system distributes connections at random."""
TIMEOUT_S = 60
"""Enough for a dozen attempts to connect, of which half reach the frozen router."""


@pytest.fixture(name="world")
def _world(tmp_path: Path) -> Iterator[ClusterWorld]:
    with cluster_world(tmp_path, "--routers", "2", "--nodes", "1") as world:
        yield world


def test_no_call_fails_while_one_of_two_routers_is_frozen(world: ClusterWorld) -> None:
    clients = [Client(world.address, direct=False, timeout=TIMEOUT_S) for _ in range(CLIENTS)]
    for number, client in enumerate(clients):
        client.put(str(number), "before")
    world.kill("router-1", number=signal.SIGSTOP)
    try:
        for number, client in enumerate(clients):
            client.put(str(number), "frozen")
            assert client.get(str(number)) == b"frozen"
        for _ in range(3):
            with Client(world.address, direct=False, timeout=TIMEOUT_S) as new_client:
                assert new_client.get("0") == b"frozen"
    finally:
        world.kill("router-1", number=signal.SIGCONT)
        for client in clients:
            client.close()


def test_no_call_of_asyncio_clients_fails_either(world: ClusterWorld) -> None:
    async def call(client: AsyncClient, number: int) -> None:
        await client.put(str(number), "frozen")
        assert await client.get(str(number)) == b"frozen"

    async def main() -> None:
        clients = [AsyncClient(world.address, direct=False, timeout=TIMEOUT_S) for _ in range(CLIENTS)]
        await asyncio.gather(*(client.put(str(number), "before") for number, client in enumerate(clients)))
        world.kill("router-1", number=signal.SIGSTOP)
        try:
            clients += [AsyncClient(world.address, direct=False, timeout=TIMEOUT_S) for _ in range(CLIENTS)]
            await asyncio.gather(*(call(client, number) for number, client in enumerate(clients)))
        finally:
            world.kill("router-1", number=signal.SIGCONT)
            await asyncio.gather(*(client.close() for client in clients))

    asyncio.run(main())
