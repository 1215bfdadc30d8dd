"""Counting and deleting ranges over shards whose nodes stop, refuse, or talk nonsense."""

import asyncio

import pytest

from shardkv.errors import DeadlineExceeded, OutcomeUnknown, RemoteProtocolError, ShardUnavailable, WrongShard
from shardkv.topology.documents import Partition
from shardkv.wire.messages import (
    Count,
    CountReply,
    DeletePlace,
    DeleteRange,
    DeleteRangeReply,
)
from shardkv_router import ranges
from tests.router.range_world import Shards, count, delete, two_nodes
from tests.router.world import Node, RouterWorld, hold, refuse, router_world
from tests.worlds.waiting import async_until

PARTITIONS: list[Partition] = ["hash", "range"]


async def delete_all(world: RouterWorld, limit: int | None = None) -> list[int]:
    """What each step deleted; each begins where the one before said."""
    told: list[int] = []
    start: bytes | None = b""
    while start is not None and sum(told) != limit:
        reply = await delete(world, start, limit=None if limit is None else limit - sum(told))
        told.append(reply.deleted)
        assert reply.frontier is None or reply.frontier > start or sum(told) == limit
        start = reply.frontier
    return told


@pytest.mark.parametrize("partition", PARTITIONS)
async def test_every_shard_is_counted_to_its_end(partition: Partition) -> None:
    shards = Shards(s1="ABC", s2="b", s3="", s4="d", s5="efghijkl")
    async with router_world(*two_nodes(shards), partition=partition, shards=5) as world:
        assert await count(world) == 13
        assert await count(world, b"d", b"g") == 3
        asked = len(shards.asked)
        assert await count(world, b"g", b"g") == 0
        assert len(shards.asked) - asked == (5 if partition == "hash" else 1)


@pytest.mark.parametrize(("partition", "answer_ms"), [*((each, None) for each in PARTITIONS), ("hash", 0)])
async def test_a_long_count_says_how_far_it_came(partition, answer_ms, monkeypatch):
    monkeypatch.setattr(ranges, "COUNT_ANSWER_S", 0 if answer_ms is None else 1000)
    monkeypatch.setattr(ranges, "SHARDS_AT_ONCE", 2)

    shards = Shards(s1="ABC", s2="b", s3="", s4="d", s5="efghijkl")
    async with router_world(*two_nodes(shards), partition=partition, shards=5) as world:
        told = [CountReply(0, None)]
        while len(told) == 1 or told[-1].left:
            asked = Count(b"", None, so_far=told[-1], answer_ms=answer_ms)
            told.append(await world.ranges.count(world.view, asked, world.loop.time() + 5, lambda: False))
        assert told[-1].count == 13
        assert len(told) > (3 if partition == "hash" else 5)  # a node of a hash keyspace takes a step in all its shards
        assert len(shards.asked) == 9  # nothing was counted twice

        overtaken = CountReply(99, None, [], [(77, b"x")])  # shard 77 was split since
        reply = await world.ranges.count(
            world.view, Count(b"", None, so_far=overtaken, answer_ms=answer_ms), world.loop.time() + 5, lambda: False
        )
        assert reply.count < 13


@pytest.mark.parametrize("partition", PARTITIONS)
async def test_steps_delete_everything_once(partition: Partition) -> None:
    shards = Shards(s1="AB", s2="Cbdh" if partition == "hash" else "b", s3="", s4="d", s5="efghij")
    total = sum(map(len, shards.keys.values()))
    async with router_world(*two_nodes(shards), partition=partition, shards=5) as world:
        told = await delete_all(world)
        assert sum(told) == total
        assert len(told) == 3
        assert not any(shards.keys.values())


@pytest.mark.parametrize("partition", PARTITIONS)
@pytest.mark.parametrize("limit", [1, 3, 7, 8, 100])
async def test_never_more_than_the_limit_is_deleted(partition: Partition, limit: int) -> None:
    shards = Shards(s1="AB", s2="b", s3="c", s4="d", s5="efg")
    async with router_world(*two_nodes(shards), partition=partition, shards=5) as world:
        assert sum(await delete_all(world, limit)) == min(limit, 8)
        left = sorted(key for keys in shards.keys.values() for key in keys)
        assert left == [letter.encode() for letter in "ABbcdefg"][limit:]


async def test_a_step_that_covers_nothing_ends_the_request() -> None:
    node = Node("node-1")
    async with router_world(node, partition="range", shards=1) as world:
        node.answers = lambda n, c, r: c.reply(r.id, CountReply(1, b"a"))
        with pytest.raises(RemoteProtocolError, match="A step over shard 1 covered nothing"):
            await count(world, b"a")
        node.answers = lambda n, c, r: c.reply(r.id, DeleteRangeReply(1, b"a"))
        with pytest.raises(RemoteProtocolError, match="covered nothing"):
            await delete(world, b"a")
        node.answers = lambda n, c, r: c.reply(r.id, "nonsense")
        with pytest.raises(RemoteProtocolError, match="answered with something else"):
            await count(world)


async def test_a_node_that_restarts_is_waited_for() -> None:
    shards = Shards(s1="abcd", s2="efgh")
    one, two = two_nodes(shards)
    two.answers = hold
    async with router_world(one, two, partition="hash") as world:
        counting, deleting = asyncio.ensure_future(count(world)), asyncio.ensure_future(delete(world, b"", b"a"))
        await async_until(lambda: len(two.asked) == 2)
        await two.stop()
        two.answers = shards.answer
        await two.start()
        assert await counting == 8
        assert await deleting == DeleteRangeReply(0, None)


async def test_a_delete_with_a_limit_is_not_repeated_and_tells_what_was_deleted() -> None:
    shards = Shards(s1="ab", s2="efgh")
    one, two = two_nodes(shards)
    two.answers = hold
    async with router_world(one, two, partition="hash") as world:
        deleting = asyncio.ensure_future(delete(world, limit=5))
        await async_until(lambda: two.asked)
        assert two.connection is not None
        two.connection.close()
        with pytest.raises(OutcomeUnknown) as caught:
            await deleting
        assert caught.value.detail == {"shard": 2, "deleted": 2}
        assert len(two.asked) == 1


@pytest.mark.parametrize("partition", ["hash", pytest.param("range", marks=pytest.mark.long)])
async def test_what_was_deleted_before_an_error_is_told(partition: Partition) -> None:
    shards = Shards(s1="AB", s2="efgh")
    one, two = two_nodes(shards)
    async with router_world(one, two, partition=partition, park_ms=200) as world:
        two.answers = hold
        with pytest.raises(OutcomeUnknown, match="node-2 did not answer in time for shard 2") as caught:
            await delete(world, timeout_s=3)
        assert caught.value.detail["deleted"] == 2
        shards.keys[1] = [b"C"]
        await two.stop()
        await async_until(lambda: not world.links.usable("node-2"))
        with pytest.raises(ShardUnavailable) as away:
            await delete(world)
        assert away.value.detail == {"shard": 2, "node": "node-2", "deleted": 1}


async def test_the_refusal_of_one_shard_does_not_hide_the_unknown_outcome_of_another() -> None:
    one, two = two_nodes(shards := Shards(s1="ab", s2="ef"))

    def lose_the_first_answer(node, connection, request):
        node.answers = shards.answer
        connection.fail(request.id, OutcomeUnknown("Lost."))

    one.answers, two.answers = refuse(DeadlineExceeded("Too late.")), lose_the_first_answer
    async with router_world(one, two, partition="hash") as world:
        with pytest.raises(OutcomeUnknown) as caught:
            await delete(world)
        assert caught.value.detail["deleted"] == 2


async def test_a_shard_that_is_refused_is_asked_again_until_it_is_taken() -> None:
    shards = Shards(s1="ab", s2="e")
    one, two = two_nodes(shards)
    two.answers = refuse(WrongShard("Not mine yet."))
    async with router_world(one, two, partition="hash") as world:
        counting = asyncio.ensure_future(count(world))
        await async_until(lambda: len(two.asked) >= 2)
        two.answers = shards.answer
        assert await counting == 3


async def test_nobody_counts_on_for_someone_who_has_gone() -> None:
    shards = Shards(s1="abcdefgh")
    (one, _) = two_nodes(shards)
    async with router_world(one, partition="hash", shards=1) as world:
        gone = iter([False, False, True])
        with pytest.raises(ShardUnavailable):
            await world.ranges.count(world.view, Count(b"", None), world.loop.time() + 5, lambda: next(gone))
        assert len(shards.asked) == 2


@pytest.mark.parametrize(("is_replaced", "left"), [(False, [b"c"]), (True, [])])
@pytest.mark.parametrize("again", [False, True])
async def test_a_delete_continues_at_its_place(is_replaced: bool, left: list[bytes], again: bool) -> None:
    shards = Shards(s1="ab", s2="cd")
    async with router_world(*two_nodes(shards), partition="hash") as world:
        place = DeletePlace(world.view().shards[1].start, 77 if is_replaced else 2, b"d")
        reply = await world.ranges.delete(world.view, DeleteRange(b"a", None, 2, again=again, place=place), None)
        assert reply.frontier is None
        assert shards.keys == {1: [b"a", b"b"], 2: left}
        assert [each.again for each in shards.asked] == [again]


async def test_a_place_cannot_widen_the_range() -> None:
    shards = Shards(s1="ab", s2="")
    async with router_world(*two_nodes(shards), partition="hash") as world:
        await world.ranges.delete(world.view, DeleteRange(b"b", None, 9, place=DeletePlace(0, 1, b"")), None)
        assert shards.keys[1] == [b"a"]
