"""Pipelines of several connections become one request, and none waits or fails because of another."""

import msgspec
import pytest

from shardkv.errors import BatchTooLarge, KeyTooLarge, OutcomeUnknown, ShardFenced, ValueTooLarge
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.messages import Kind
from shardkv_router import combining, forwarding
from shardkv_router.combining import Combiner, is_plain
from shardkv_router.process import explain
from tests.router.small_requests import gets, send, sets
from tests.router.world import Node, hold, problems_of, read, refuse, reply_ok, router_world
from tests.worlds.waiting import async_until


def refuse_frames_with(key, error):
    def answers(node, connection, request):
        (refuse(error) if key in request.keys else reply_ok)(node, connection, request)

    return answers


def test_only_frames_without_options_are_combined():
    assert is_plain(gets(b"a", b"b")) and is_plain(sets(b"a", b"b"))
    options = [{"kinds": Kind.DELETE}, {"ttl_ms": 5}, {"want": 1}, {"expected": [0, 0]}]
    others = [msgspec.structs.replace(sets(b"a", b"b"), **option) for option in options]
    assert not any(map(is_plain, [*others, read(b"a", b"b"), read(b"a", b"b", apart=True, versions=True)]))


async def test_each_node_gets_one_frame_and_each_member_its_own_answer():
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two) as world:
        callers = send(world, sets(b"a1", b"b1"), gets(b"b2", b"a2"), sets(b"a3", b"a5"), gets(b"a4", b"b4"))
        answers = [await caller.answered() for caller in callers]
        assert [frame.keys for frame in one.asked] == [[b"a1", b"a3", b"a5"], [b"a2", b"a4"]]
        assert [frame.keys for frame in two.asked] == [[b"b1"], [b"b2", b"b4"]]
        assert [answer.values for answer in answers] == [None, [b"b2", b"a2"], None, [b"a4", b"b4"]]
        assert not any(answer.problems for answer in answers)


@pytest.mark.parametrize(("limit", "value"), [("ROWS_MAX", 4), ("BYTES_MAX", 20)])
async def test_a_combined_request_is_limited(limit, value, monkeypatch):
    monkeypatch.setattr(combining, limit, value)
    node = Node("node-1")
    async with router_world(node) as world:
        await send(world, *(sets(b"a%d" % each, b"a%d" % (5 + each)) for each in range(5)))[-1].answered()
        assert [len(frame.keys) for frame in node.asked] == [4, 4, 2]


@pytest.mark.parametrize("frame", [gets, sets])
@pytest.mark.parametrize("is_down", [False, True])
async def test_a_node_that_hangs_or_is_down_delays_only_members_with_rows_there(frame, is_down, monkeypatch):
    monkeypatch.setattr(forwarding, "CHECK_INTERVAL_S", 3600)  # no timer is needed
    one, two = Node("node-1"), Node("node-2", hold)
    async with router_world(one, two) as world:
        if is_down:
            await world.stopped(two)
        healthy, mixed = send(world, frame(b"a1", b"a2"), frame(b"a3", b"b1"))
        assert not (await healthy.answered()).problems and not mixed.answers
        world.follow(epoch=2, owners={2: "node-1"})
        answer = await mixed.answered()
        assert not answer.problems and answer.values == ([b"a3", b"b1"] if frame is gets else None)


@pytest.mark.parametrize(("frame", "error"), [(sets, ValueTooLarge("Too large.")), (gets, BatchTooLarge("Too much."))])
async def test_a_refusal_reaches_only_the_member_that_caused_it(frame, error):
    async with router_world(Node("node-1", refuse_frames_with(b"a-bad", error)), Node("node-2")) as world:
        good, bad = send(world, frame(b"a1", b"b1"), frame(b"a2", b"a-bad"))
        assert not (await good.answered()).problems
        assert (await bad.error()).code == error.code


async def test_a_key_that_stays_refused_holds_back_no_other_member():
    async with router_world(Node("node-1", refuse_frames_with(b"a-locked", ShardFenced("Locked.")))) as world:
        good, blocked = send(world, sets(b"a1", b"a2"), sets(b"a3", b"a-locked"))
        assert not (await good.answered()).problems and not blocked.answers


async def test_a_member_that_is_too_large_to_be_parked_fails_alone():
    node = Node("node-1")
    async with router_world(node, parked_bytes_max=1000) as world:
        await world.stopped(node)
        large, small = send(world, sets(b"a" * 600, b"a1"), sets(b"a2", b"a3"))
        assert (await large.error()).code == "overloaded" and not small.answers
        await node.start()
        assert not (await small.answered()).problems


async def test_rows_that_may_have_been_applied_keep_their_write_id_and_no_other_write_gets_its_session():
    one, two, combiner = Node("node-1"), Node("node-2", hold), Combiner(DEFAULT_LIMITS)
    async with router_world(one, two) as world:
        done, unknown = send(world, sets(b"a1", b"a2"), sets(b"a3", b"b1"), combiner=combiner)
        await done.answered()
        await send(world, sets(b"a4", b"a5"), sets(b"a6", b"a7"), combiner=combiner)[0].answered()
        await async_until(lambda: two.asked)
        two.answer_held(refuse(OutcomeUnknown("Lost.")))
        two.answers = refuse(ValueTooLarge("Too large."))
        assert problems_of(await unknown.answered()) == {"outcome_unknown": [1]}
        first, retry = two.asked
        assert (retry.sessions, retry.numbers, retry.again) == (first.sessions, first.numbers, True)
        await send(world, sets(b"a4", b"a5"), sets(b"a6", b"a7"), combiner=combiner)[0].answered()
        assert [frame.sessions == first.sessions for frame in one.asked] == [True, False, True]


@pytest.mark.parametrize(("frame", "code"), [(gets, "deadline_exceeded"), (sets, "outcome_unknown")])
async def test_members_end_at_their_deadline(frame, code):
    async with router_world(Node("node-1", hold)) as world:
        for caller in send(world, frame(b"a1", b"a2"), frame(b"a3", b"a4"), timeout_s=0.1):
            assert (await caller.error()).code in (code, "deadline_exceeded")


async def test_the_slow_log_names_the_shards_of_each_member():
    async with router_world(Node("node-1", hold), Node("node-2", hold)) as world:
        callers = send(world, sets(b"a1", b"a2"), sets(b"a3", b"b1"))
        await async_until(lambda: world.forwarder.awaited)
        found = [explain(caller.rows, world.forwarder.awaited, world.topology) for caller in callers]
        assert [(one.shards, one.nodes) for one in found] == [([1], ["node-1"]), ([1, 2], ["node-1", "node-2"])]


async def test_a_node_with_a_lower_limit_fails_only_one_of_the_requests_in_a_joined_frame():
    async with router_world(Node("node-1", refuse_frames_with(b"a-bad", KeyTooLarge("Too large.")))) as world:
        good, bad = world.send(read(b"a1"), read(b"a-bad"))
        assert not (await good.answered()).problems
        assert (await bad.error()).code == KeyTooLarge.code


async def test_members_that_write_the_same_key_are_not_combined():
    node = Node("node-1")
    async with router_world(node) as world:
        for caller in send(world, sets(b"a1", b"a2"), sets(b"a3", b"a1"), sets(b"a4", b"a5")):
            await caller.answered()
        assert sorted(frame.keys for frame in node.asked) == [[b"a1", b"a2", b"a4", b"a5"], [b"a3", b"a1"]]
