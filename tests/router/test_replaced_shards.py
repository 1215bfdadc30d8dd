"""Rows whose shard moves, is fenced, split or merged while they are on their way."""

from typing import Any

import msgspec
import pytest

from shardkv.errors import ConditionFailed, InvalidArgument, OutcomeUnknown, ShardKVError, StaleEpoch, WrongShard
from shardkv.topology.tokens import hash_token
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Request
from tests.router.range_world import Shards, count, delete, two_nodes
from tests.router.world import (
    SESSION,
    Node,
    RouterWorld,
    hold,
    problems_of,
    read,
    refuse,
    refuse_rows,
    router_world,
    write,
)
from tests.worlds.waiting import async_until

MIDDLE = 2**63
KEYS = [b"%d" % number for number in range(20)]
CHILDREN: dict[int, Any] = {8: (0, MIDDLE, "node-1"), 9: (MIDDLE, None, "node-2")}

ended = refuse_rows(lambda shard, epoch, key: WrongShard("Not here.") if shard in (1, 2) else None)
"""Shards 1 and 2 are not here any more."""


def child_of(key: bytes) -> int:
    return 8 if hash_token(key) < MIDDLE else 9


@pytest.mark.parametrize("rows", [read(b"a"), write(b"a", number=3)])
async def test_rows_without_an_answer_are_sent_to_the_new_owner_at_once(rows: Request) -> None:
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two) as world:
        (sent,) = world.send(rows)  # type: ignore[arg-type]
        await async_until(lambda: one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        assert not (await sent.answered()).problems
        assert two.rows == [(1, 3, b"a")]
        one.answer_held()
        await async_until(lambda: not world.unanswered(one))
        assert len(sent.answers) == 1
        assert not world.forwarder.in_flight


async def test_only_the_rows_of_the_shard_that_moved_are_sent_again() -> None:
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two, shards=4) as world:
        sent = world.send(read(b"a1", b"c1"), write(b"c2", number=1), write(b"c3"), read(b"a2"))
        await async_until(lambda: len(one.asked) == 3)
        world.put({"shards/3": msgspec.structs.replace(world.topology.shards[3], epoch=2, node="node-2")})
        await async_until(lambda: two.asked)
        assert sorted(two.rows) == [(3, 2, b"c1"), (3, 2, b"c2")]
        one.answer_held()
        assert [(await one.answered()).problems for one in sent] == [[]] * 4


async def test_a_write_without_an_id_that_was_sent_is_not_sent_to_the_new_owner() -> None:
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two) as world:
        (sent,) = world.send(write(b"a"))
        await async_until(lambda: one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        assert one.connection is not None
        one.connection.close()
        assert isinstance(await sent.error(), OutcomeUnknown)
        assert not two.asked


@pytest.mark.parametrize("refusal", [ConditionFailed("No."), WrongShard("Not here."), StaleEpoch("Old.")])
async def test_what_the_old_owner_refuses_is_for_the_new_one_to_answer(refusal: ShardKVError) -> None:
    one, two = Node("node-1", hold), Node("node-2", hold)
    async with router_world(one, two) as world:
        (sent,) = world.send(write(b"a", number=3, expected=[0]))
        await async_until(lambda: one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        await async_until(lambda: two.asked)
        one.answer_held(refuse(refusal))
        await async_until(lambda: not world.unanswered(one))
        assert not sent.answers, "the new owner may apply it"
        two.answer_held()
        assert not (await sent.answered()).problems
        assert len(two.asked) == 1, "it was on its way there"


async def test_a_connection_that_is_lost_after_its_rows_were_sent_elsewhere_changes_nothing() -> None:
    one, two = Node("node-1", hold), Node("node-2", hold)
    async with router_world(one, two) as world:
        sent = world.send(write(b"a", number=3), read(b"a"))
        await async_until(lambda: one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        await async_until(lambda: len(two.asked) == 2)
        assert one.connection is not None
        one.connection.close()
        await async_until(lambda: not world.links.usable("node-1"))
        await world.connected()
        two.answer_held()
        for caller in sent:
            assert not (await caller.answered()).problems
        assert len(two.asked) == 2


async def test_a_refusal_that_comes_after_the_news_is_no_reason_to_wait() -> None:
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two) as world:
        (sent,) = world.send(write(b"a"))
        await async_until(lambda: one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        one.answer_held(refuse(WrongShard("Not here.")))
        await async_until(lambda: two.asked or world.forwarder._retry_timers)
        assert not world.forwarder._retry_timers
        assert not (await sent.answered()).problems


@pytest.mark.parametrize("error", [WrongShard("Not here."), StaleEpoch("Another epoch.")])
async def test_refused_rows_go_to_the_new_owner_the_moment_it_is_known(error: ShardKVError) -> None:
    one, two = Node("node-1", refuse(error)), Node("node-2")
    async with router_world(one, two) as world:
        (sent,) = world.send(write(b"a"))
        await async_until(lambda: world.forwarder._retry_timers)
        asked = len(one.asked)
        world.follow(epoch=3, owners={1: "node-2"})
        assert not world.forwarder._retry_timers
        assert not (await sent.answered()).problems
        assert len(one.asked) == asked


async def test_a_request_that_is_over_is_not_sent_again_by_its_timer() -> None:
    one, two = Node("node-1"), Node("node-2")
    one.answers, two.answers = refuse(WrongShard("Not here.")), hold
    async with router_world(one, two) as world:
        (sent,) = world.send(read(b"a", b"b"))
        await async_until(lambda: len(one.asked) > 2 and world.forwarder._retry_timers)
        two.answer_held(refuse(InvalidArgument("Never.")))
        await async_until(lambda: sent.answers)
        asked = len(one.asked)
        assert isinstance(await sent.error(), InvalidArgument)
        await async_until(lambda: not world.forwarder._retry_timers and not world.forwarder.in_flight)
        assert len(one.asked) == asked


async def test_a_read_of_a_shard_that_was_split_asks_both_halves() -> None:
    one, two = Node("node-1", ended), Node("node-2")
    async with router_world(one, two, partition="hash", shards=1) as world:
        (sent,) = world.send(read(*KEYS, versions=True))
        await async_until(lambda: one.asked)
        world.replace([1], CHILDREN)
        answer = await sent.answered()
        assert (answer.values, answer.versions) == (KEYS, [*map(len, KEYS)])
        assert {key: shard for shard, _, key in [*one.rows, *two.rows]} == {key: child_of(key) for key in KEYS}


async def test_a_write_to_a_shard_that_was_split_goes_to_both_halves_with_its_id() -> None:
    one, two = Node("node-1", ended), Node("node-2")
    async with router_world(one, two, partition="hash", shards=1) as world:
        (sent,) = world.send(write(*KEYS, number=5))
        await async_until(lambda: one.asked)
        world.replace([1], CHILDREN)
        assert not (await sent.answered()).problems
        for node, child in ((one, 8), (two, 9)):
            told = node.asked[-1]
            assert told.keys == [key for key in KEYS if child_of(key) == child]
            assert told.values == [b"v" + key for key in told.keys]
            assert (told.sessions, told.numbers) == (SESSION, 5)


@pytest.mark.parametrize("sent_before", [False, True])
async def test_a_write_with_conditions_that_is_no_longer_of_one_shard_is_not_applied_now(sent_before: bool) -> None:
    node = Node("node-1", hold if sent_before else ended)
    async with router_world(node, partition="hash", shards=1) as world:
        (sent,) = world.send(write(*KEYS, number=1, expected=[0] * len(KEYS)))
        await async_until(lambda: node.asked)
        world.replace([1], {8: (0, MIDDLE, "node-1"), 9: (MIDDLE, None, "node-1")})
        error = await sent.error()
        assert isinstance(error, OutcomeUnknown if sent_before else InvalidArgument)
        assert {shard for shard, _, _ in node.rows} == {1}


async def test_the_rows_of_a_write_go_once_each_to_the_shard_that_theirs_were_merged_into() -> None:
    node = Node("node-1", ended)
    async with router_world(node, partition="hash", shards=2) as world:
        (sent,) = world.send(write(*KEYS, number=5))
        await async_until(lambda: node.asked)
        world.replace([1, 2], {7: (0, None, "node-1")})
        assert not (await sent.answered()).problems
        assert sorted(key for shard, _, key in node.rows if shard == 7) == sorted(KEYS)
        assert all((request.sessions, request.numbers) == (SESSION, 5) for request in node.asked)


async def test_rows_find_their_shard_also_after_two_merges() -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two, partition="hash", shards=4) as world:
        await world.stopped(one)
        await world.stopped(two)
        (sent,) = world.send(read(*KEYS))
        world.replace([1, 2], {7: (0, MIDDLE, "node-1")})
        world.replace([3, 4], {8: (MIDDLE, None, "node-2")})
        world.replace([7, 8], {9: (0, None, "node-2")})
        await two.start()
        assert (await sent.answered()).values == KEYS
        assert {shard for shard, _, _ in two.rows} == {9}


async def test_a_keyspace_that_is_gone_is_named() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        reading, writing = world.send(read(b"a"), write(b"a", number=1))
        await async_until(lambda: len(node.asked) == 2)
        world.put({"keyspaces/default": None, "shards/1": None, "shards/2": None})
        assert "no keyspace" in (await reading.error()).message
        assert problems_of(await writing.answered()) == {"outcome_unknown": [0]}


class Splitting(Shards):
    """Shard 1 is split at its first answer; then node-1 does not know it any more."""

    world: RouterWorld | None = None

    def answer(self, node: Node, connection: ServerConnection, request: Request) -> None:
        if request.route >> 24 == 1 and self.asked:  # type: ignore[union-attr, operator]
            if self.world is not None and 1 in self.world.topology.shards:
                self.keys |= {8: self.keys[1][::2], 9: self.keys[1][1::2]}
                self.world.replace([1], CHILDREN)
            connection.fail(request.id, WrongShard("Not here."))
        else:
            super().answer(node, connection, request)


async def test_a_count_over_a_shard_that_is_split_meanwhile_counts_every_key_once() -> None:
    shards = Splitting(s1="abcdefgh")
    async with router_world(*two_nodes(shards), partition="hash", shards=1) as world:
        shards.world = world
        assert await count(world) == 8
        assert 1 not in world.topology.shards


async def test_a_delete_over_a_shard_that_is_split_meanwhile_counts_every_key_once() -> None:
    shards = Splitting(s1="abcdefgh")
    async with router_world(*two_nodes(shards), partition="hash", shards=1) as world:
        shards.world = world
        deleted, start = 0, b""
        while True:
            reply = await delete(world, start)
            deleted += reply.deleted
            if reply.frontier is None:
                break
            start = reply.frontier
        assert deleted == 8
        assert not shards.keys[8] and not shards.keys[9]
