"""What one node makes of a MOVE. The simulation removes its rules: see tests/simulation/removals/queues.py."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from shardkv.client.core import requests
from shardkv.errors import ConditionFailed, InvalidArgument, KeyTooLarge, RequestError
from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv.wire.checks import check_write
from shardkv.wire.frames import EXPIRES_AT, route_of
from shardkv.wire.moves import Moved, RowMove
from tests.node.world import error_of, found, put, serving, tag_in, without_room_for_replies
from tests.worlds.waiting import async_until


def move(tag, *, deletes=None, session=None, again=False, **fields):
    usual = RowMove(tag, tag + b"a", tag + b"b", limit=2, parts=[(-1, None)], target=tag + b"to:")
    frame = requests.move(tag + b"own", replace(usual, **fields), 60, deletes or {}).rows
    frame.routes = [route_of(1, 1)] * len(frame.keys)
    if session is not None:
        frame.sessions, frame.numbers, frame.again = session * 16, 1, again
    return frame


def outcome(reply):
    return error_of(reply) or Moved.decode(reply.values[0])


async def fill(world, count, value=b"v"):
    tag = tag_in(world, 1)
    keys = [b"%sa%d" % (tag, number) for number in range(count)]
    await world.ask(put(*keys, value=value))
    return tag, keys


async def test_moves_that_arrive_together_get_the_next_rows_each(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 5)
        moved = [outcome(reply) for reply in await world.ask_all([move(tag, marks=tag + b"m:") for _ in range(4)])]
        assert [each.keys for each in moved] == [keys[:2], keys[2:4], keys[4:], []]
        assert [each.has_more for each in moved] == [True, True, False, False]
        version = moved[0].version
        assert await found(world, keys[0], tag + b"to:0", tag + b"m:0") == [(None, 0), (b"v", version), (b"", version)]
        assert not world.node._service._mover._chosen


async def test_a_move_that_has_skipped_the_rows_of_one_that_fails_moves_nothing(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 4)
        doomed, later = map(outcome, await world.ask_all([move(tag, deletes={tag + b"gone": 7}), move(tag)]))
        assert isinstance(doomed, ConditionFailed) and isinstance(later, ConditionFailed)
        assert (doomed.detail["key"], later.detail["key"]) == (tag + b"gone", keys[0])
        assert outcome(await world.ask(move(tag))).keys == keys[:2]


async def test_a_move_is_applied_once_whichever_copy_comes_first(tmp_path):
    async with serving(tmp_path) as world:
        tag = tag_in(world, 1)
        assert outcome(await world.ask(move(tag, session=b"e", again=True))).keys == []
        _, keys = await fill(world, 5)
        assert outcome(await world.ask(move(tag, session=b"e"))).is_repeat
        assert outcome(await world.ask(move(tag, session=b"s"))).keys == keys[:2]
        assert outcome(await world.ask(move(tag, session=b"s", again=True))).is_repeat
        assert [value for value, _ in await found(world, *keys)] == [None, None, b"v", b"v", b"v"]


async def test_a_key_below_the_barrier_bars_the_rows_but_not_the_deletes(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 3)
        await world.ask(put(tag + b"p5"))
        peek = tag + b"p", tag + b"q"
        barred = outcome(await world.ask(move(tag, peek=peek, barrier=tag + b"p6", deletes={keys[2]: None})))
        assert (barred.keys, barred.peeked) == ([], tag + b"p5")
        assert outcome(await world.ask(move(tag, peek=peek, barrier=tag + b"p5", limit=9))).keys == keys[:2]


async def test_a_move_stops_before_its_answer_is_too_large(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 3, bytes(3 * MIB))
        moved = outcome(await world.ask(move(tag)))
        assert (moved.keys, moved.has_more) == (keys[:1], True)


async def test_a_move_that_would_lose_a_row_or_leave_its_shard_is_refused(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 2)
        await world.ask(put(tag + b"c" + bytes(DEFAULT_LIMITS.key_bytes_max // 2)))
        refused = {
            "same key": move(tag, parts=[(0, 1)]),
            "two rows": move(tag, marks=tag + b"to:"),
            "one shard": move(tag, prefix=b"{"),
            "bytes long": move(tag, start=tag + b"c", stop=tag + b"d", parts=[(0, None)] * 3),
        }
        for message, frame in refused.items():
            error = outcome(await world.ask(frame))
            assert isinstance(error, InvalidArgument | KeyTooLarge) and message in error.message
        assert [value for value, _ in await found(world, *keys)] == [b"v", b"v"]


@pytest.mark.parametrize(
    "fields",
    [
        {"start": b"{s}"},
        {"stop": b"{u}"},
        {"target": b"other"},
        {"marks": b"other"},
        {"peek": (b"{t}p", b"~")},
        {"deletes": {b"other": None}},
        {"start": b"{t}c"},
        {"prefix": b""},
        {"limit": 1001},
        {"parts": []},
    ],
    ids=str,
)
def test_a_move_stays_within_its_prefix_and_its_limits(fields):
    check_write(move(b"{t}"), DEFAULT_LIMITS)
    with pytest.raises(InvalidArgument):
        check_write(move(b"{t}", **fields), DEFAULT_LIMITS)


def test_the_marks_of_a_move_take_no_time_as_their_ttl():
    frame = move(b"{t}")
    frame.ttl_ms = EXPIRES_AT + 1
    with pytest.raises(InvalidArgument, match="A TTL must be"):
        check_write(frame, DEFAULT_LIMITS)


def test_a_damaged_move_is_refused_as_a_bad_request():
    rng = random.Random(1)
    refused = 0
    for _ in range(2000):
        frame = move(b"{t}", marks=b"{t}m", peek=(b"{t}p", b"{t}q"))
        value = bytearray(frame.values[0])
        value[rng.randrange(len(value))] = rng.randrange(256)
        frame.values[0] = bytes(value)
        try:
            check_write(frame, DEFAULT_LIMITS)
        except RequestError:
            refused += 1
    assert 1000 < refused < 2000


async def test_large_rows_are_moved_only_when_there_is_room_for_them(tmp_path):
    async with serving(tmp_path) as world:
        tag, keys = await fill(world, 2, bytes(100_000))
        with without_room_for_replies(world) as pool:
            reply = asyncio.ensure_future(world.ask(move(tag)))
            await async_until(lambda: pool.waiting or reply.done())
            assert not reply.done()
        assert outcome(await reply).keys == keys
