"""The exact contract of scans while links break or become slow, and processes restart.

Every link of the cluster runs through a proxy.
"""

import asyncio
import random
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any

import psutil
import pytest

from shardkv import AsyncClient, Client
from tests.cluster.faulty_links import CONFIG, IMPATIENT, restore
from tests.worlds.proxy import Proxy
from tests.worlds.wired_cluster import WiredCluster, wired_cluster

pytestmark = pytest.mark.long

MIB = 1 << 20
ROWS, ROW_BYTES = 240, 64 * 1024
"""The keyspace to scan: 15 MiB, in as many pages."""


@pytest.fixture(scope="module", params=["hash", "range"])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WiredCluster]:
    directory = tmp_path_factory.mktemp(f"scans-{request.param}")
    with wired_cluster(directory, partition=request.param, config=CONFIG) as found:
        yield found


@pytest.fixture(autouse=True)
def healthy(world: WiredCluster) -> Iterator[None]:
    """Every test begins and ends with a cluster that serves."""
    yield
    restore(world)


@pytest.fixture(scope="module")
def rows(world: WiredCluster) -> dict[bytes, bytes]:
    """15 MiB of rows in all shards, also in memory here."""
    rng = random.Random(7)
    found = {b"%c-row-%04d" % (b"0agmsz"[number % 6], number): rng.randbytes(ROW_BYTES) for number in range(ROWS)}
    keys = list(found)
    with world.client(timeout=30) as db:
        db.delete_many(list(db.scan(keys_only=True)))
        for first in range(0, ROWS, 32):
            db.put_many({key: found[key] for key in keys[first : first + 32]})
    return found


def memory_bytes(world: WiredCluster) -> dict[str, int]:
    return {name: psutil.Process(world.pid(name)).memory_info().rss for name in [*world.nodes, *world.routers]}


async def test_a_slow_reader_of_scans_holds_back_routers_and_nodes(
    world: WiredCluster, rows: dict[bytes, bytes]
) -> None:
    """Six scans of 15 MiB over slow links: what nodes send stays near what clients got, and nobody's memory grows."""
    scans = 6
    router, proxies = world.proxies[world.routers[0]], [world.proxies[name] for name in world.nodes]

    async def read(db: AsyncClient[bytes]) -> None:
        async for _ in db.scan():
            pass

    clients = [AsyncClient(router.address, timeout=60) for _ in range(scans)]
    for db in clients:
        assert len([key async for key in db.scan(keys_only=True)]) == len(rows)
    before, passed = memory_bytes(world), passed_bytes(router, proxies)
    world.wires.do(lambda: router.throttle(MIB))
    tasks = [asyncio.create_task(read(db)) for db in clients]
    while router.bytes_passed < passed[0] + scans * MIB:
        await asyncio.sleep(0.05)
    grown = {name: size - before[name] for name, size in memory_bytes(world).items()}
    got, sent = (now - then for now, then in zip(passed_bytes(router, proxies), passed, strict=True))
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for db in clients:
        await db.close()
    assert sent < got + scans * 4 * MIB, f"nodes sent {sent} bytes, clients got {got}"
    assert max(grown.values()) < scans * 4 * MIB, grown


async def test_a_program_that_stops_reading_its_scan_stops_the_cluster(
    world: WiredCluster, rows: dict[bytes, bytes]
) -> None:
    """Only the page that is read and the one after it are fetched."""
    scans = 6
    router, proxies = world.proxies[world.routers[0]], [world.proxies[name] for name in world.nodes]

    async with AsyncClient(router.address, timeout=60) as db:
        (_, before), readers = passed_bytes(router, proxies), [db.scan() for _ in range(scans)]
        for reader in readers:
            for _ in range(3):
                await anext(reader)
        sent = -1
        while sent != passed_bytes(router, proxies)[1]:
            sent = passed_bytes(router, proxies)[1]
            await asyncio.sleep(0.3)
        assert sent - before < scans * 4 * MIB


def test_what_a_scan_leaves_out_does_not_travel(world: WiredCluster) -> None:
    """Limit, prefix, bounds, direction and keys alone are the nodes' work: each sends little more than is wanted."""
    router, proxies = world.proxies[world.routers[0]], [world.proxies[name] for name in world.nodes]
    small = {b"%c-small-%04d" % (b"0agmsz"[number % 6], number): bytes(100) for number in range(6_000)}
    large = {b"%c-large-%d" % (byte, number): bytes(100_000) for byte in b"0agmsz" for number in range(3)}
    kib = 1024
    with Client(router.address, timeout=30) as db:
        db.put_many(small | large)
        for scan, rows, most_bytes in [
            (partial(db.scan, "g-small", limit=4), 4, 8 * kib),
            (partial(db.scan, stop="g-small-9", limit=4, reverse=True), 4, 8 * kib),
            (partial(db.scan, prefix="g-small-0002"), 1, 2 * kib),
            (partial(db.scan, prefix="g-large", keys_only=True), 3, 2 * kib),
            (partial(db.scan, prefix="g-large", keys_only=True, reverse=True), 3, 2 * kib),
            (partial(db.count, prefix="g-small"), 1000, 2 * kib),
        ]:
            before = passed_bytes(router, proxies)
            found = scan()
            assert (found if isinstance(found, int) else len(list(found))) == rows, str(scan)
            client, nodes = (now - then for now, then in zip(passed_bytes(router, proxies), before, strict=True))
            assert max(client, nodes / len(proxies)) < most_bytes, (client, nodes, str(scan))
        db.delete_many([*small, *large])


def passed_bytes(router: Proxy, nodes: list[Proxy]) -> tuple[int, int]:
    """What came to clients, and from nodes."""
    return router.bytes_passed, sum(proxy.bytes_passed for proxy in nodes)


@pytest.mark.parametrize("face", ["async", "sync"])
def test_scans_are_whole_and_exact_over_restarts_in_the_middle(
    world: WiredCluster, rows: dict[bytes, bytes], face: str
) -> None:
    rng = random.Random(face)
    reverse = face == "async"
    found: list[tuple[bytes, bytes]] = []

    def take(row: tuple[bytes, bytes]) -> None:
        """Something is killed or cut again and again while the scan goes on."""
        found.append(row)
        if len(found) % 120 == 30:
            name = rng.choice([*world.routers, *world.nodes])
            world.kill(name)
            world.restart(name)
        elif len(found) % 30 == 15:
            world.wires.do(world.proxies[rng.choice([*world.routers, *world.nodes])].cut)

    async def scan_async() -> None:
        async with AsyncClient(world.addresses, timeout=20, limits=IMPATIENT) as db:
            async for row in db.scan(reverse=reverse):
                take(row)

    if face == "async":
        asyncio.run(scan_async())
    else:
        with world.client(timeout=20) as db:
            for row in db.scan(reverse=reverse):
                take(row)
    assert found == sorted(rows.items(), reverse=reverse)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_cursor_goes_on_at_the_other_router_each_time_while_one_is_gone(
    world: WiredCluster, rows: dict[bytes, bytes], reverse: bool
) -> None:
    """Each stretch has a client of its own, at a router that is the only one; nodes restart between stretches."""
    found: list[bytes] = []
    cursor: str | None = None
    for turn in range(4):
        here, gone = world.routers if turn % 2 else reversed(world.routers)
        node = world.nodes[turn % len(world.nodes)]
        world.kill(gone)
        world.kill(node)
        world.restart(node)
        begin: dict[str, Any] = {"cursor": cursor} if cursor else {"reverse": reverse}
        with Client(world.proxies[here].address, timeout=20) as db:
            scan = db.scan(keys_only=True, **begin)
            found += islice(scan, ROWS // 3 + 1)
            cursor = scan.cursor
        world.restart(gone)
        if cursor is None:
            break
    assert found == sorted(rows, reverse=reverse)
