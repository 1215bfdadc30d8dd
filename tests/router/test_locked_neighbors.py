"""A key under a lock holds up no rows of other clients that the router has sent in the same frame."""

import asyncio

import pytest

from shardkv.limits import Limits
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.claims import table
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.committer import Committer
from tests.router.small_requests import gets, send, sets
from tests.router.world import Node, read, router_world, write
from tests.worlds.waiting import async_until

WAYS = {
    "combined gets": lambda world: send(world, gets(b"a1", b"a2"), gets(b"a3", b"a-locked")),
    "combined sets": lambda world: send(world, sets(b"a1", b"a2"), sets(b"a3", b"a-locked")),
    "joined gets": lambda world: world.send(read(b"a1"), read(b"a-locked"), timeout_s=60),
    "joined puts": lambda world: world.send(write(b"a1"), write(b"a-locked"), timeout_s=60),
    "joined conditional puts": lambda world: world.send(
        write(b"a1", expected=[0]), write(b"a-locked", expected=[0]), timeout_s=60
    ),
}


@pytest.mark.parametrize("way", WAYS)
async def test_only_the_client_with_the_locked_key_waits_and_it_waits_in_line(way, tmp_path, monkeypatch):
    monkeypatch.setattr(table, "WAIT_S", 3600)
    options = Options(workers=0, durability="interval")
    store = Store.open(str(tmp_path), options, post=asyncio.get_running_loop().call_soon_threadsafe)
    ownership, tablet = Ownership("node-1"), store.tablets.create(b"1")
    ownership.serve(1, 1, tablet)
    committer = Committer(store, on_fatal=lambda error: None)
    service = NodeService(store, ownership, committer, Limits())
    node = Node("node-1", lambda _, connection, request: service.handle([connection._requests.by_id[request.id]]))
    committer.claims.restore(lock := Claim(Purpose.LOCK, tablet, exclusive={b"a-locked"}))
    try:
        async with router_world(node, shards=1) as world:
            free, blocked = WAYS[way](world)
            assert not (await free.answered()).problems
            await async_until(lambda: sum(b"a-locked" in frame.keys for frame in node.asked) > 1)
            await async_until(lambda: lock.on_end or committer.claims.queues[tablet].waiting)
            assert not blocked.answers and not node.asked[-1].want
            committer.claims.release(lock)
            assert not (await blocked.answered()).problems
    finally:
        store.close()
