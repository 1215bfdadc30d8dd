"""A call to a node that never answers ends when its shard gets another owner."""

import asyncio

import pytest

from shardkv.errors import OutcomeUnknown
from shardkv.wire.messages import Count, DeleteRange
from tests.router.range_world import Shards
from tests.router.world import Node, hold, router_world
from tests.worlds.waiting import async_until


async def through_a_takeover(call, answers=None, partition="hash"):
    frozen = Node("node-1", hold)
    async with router_world(frozen, Node("node-2", answers), partition=partition) as world:
        calling = asyncio.ensure_future(call(world))
        await async_until(lambda: frozen.asked)
        world.follow(epoch=2, owners={1: "node-2"})
        return await asyncio.wait_for(calling, 20)


@pytest.mark.parametrize("partition", ["hash", "range"])
@pytest.mark.parametrize("partial", [False, True])
async def test_a_page_comes_from_the_new_owner(partition, partial):
    page = await through_a_takeover(lambda world: world.page(timeout_s=60, partial=partial), partition=partition)
    assert (page.keys, page.problems) == ([b"a", b"b"], [])


async def test_a_count_continues_at_the_new_owner():
    def count(world):
        return world.ranges.count(world.view, Count(b"", None), None, lambda: False)

    assert (await through_a_takeover(count, Shards(s1="a", s2="b").answer)).count == 2


async def test_a_delete_continues_at_the_new_owner_unless_it_has_a_limit():
    def delete(limit):
        return lambda world: world.ranges.delete(world.view, DeleteRange(b"", None, limit), None)

    shards = Shards(s1="a", s2="b")
    with pytest.raises(OutcomeUnknown):
        await through_a_takeover(delete(1), shards.answer)
    assert not shards.asked
    await through_a_takeover(delete(None), shards.answer)
    assert shards.keys == {1: [], 2: []}
