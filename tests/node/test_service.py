"""What one node makes of conditions, numbers, times to live, versions and ranges, as a router asks for them."""

import asyncio
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any

import pytest

from shardkv.errors import (
    BatchTooLarge,
    ConditionFailed,
    InvalidArgument,
    InvalidNumber,
    InvalidRange,
    ShardFenced,
    ShardKVError,
    StaleEpoch,
    WrongShard,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.wire.frames import KEEP_TTL, WANT_EXISTED, WANT_VERSIONS, Read, Write, Written, route_of
from shardkv.wire.messages import (
    Count,
    CountReply,
    DeleteRange,
    DeleteRangeReply,
    Kind,
    Op,
    ScanRequest,
)
from shardkv_node.reads.long_calls import COUNT_STEPS, STEP_ROWS
from tests.cases import long_only
from tests.node.world import World, ask, call, error_of, found, put, read, sent, serving, tag_in


async def write(world: World, *keys: bytes, value: bytes = b"v", **more: Any) -> Any:
    """The answer, with versions, or the error."""
    reply = await world.ask(frame := put(*keys, value=value, want=WANT_VERSIONS, **more))
    assert not isinstance(reply, Written) or reply.problems or reply.versions or not frame.want
    return error_of(reply) or reply


async def add(world: World, key: bytes, value: bytes, **more: Any) -> Any:
    """The sum, or the error."""
    frame = put(key, value=value, **more)
    frame.kinds = int(Kind.INCR)
    reply = await world.ask(frame)
    return error_of(reply) or reply.sums[0]


async def test_a_version_that_was_read_can_be_asked_for(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        first = await write(world, b"k", value=b"1")
        assert await found(world, b"none", b"k") == [(None, 0), (b"1", first.versions)]
        checked = put(b"k", b"none", value=b"2", want=WANT_VERSIONS, expected=[first.versions, 0])
        checked.kinds, checked.values[1] = bytes([Kind.PUT, Kind.CHECK]), b""
        second = await world.ask(checked)
        assert not second.problems
        error = await write(world, b"k", value=b"3", expected=[first.versions])
        assert isinstance(error, ConditionFailed)
        assert error.detail == {"key": b"k", "expected": first.versions, "found": second.versions}
        assert await found(world, b"k", b"none") == [(b"2", second.versions), (None, 0)]
        plain = await world.ask(read(b"k"))
        assert (plain.values, plain.versions) == ([b"2"], None)


@pytest.mark.parametrize("versions", [*long_only(False), True])
async def test_values_of_all_shards_together_stop_at_the_size_of_a_frame(tmp_path: Path, versions: bool) -> None:
    async with serving(tmp_path) as world:
        big = bytes(DEFAULT_LIMITS.value_bytes_max)
        for shard in (1, 2):
            await world.ask(put(b"big", value=big, shard=shard))
        reading = read(*[b"big"] * 3, versions=versions)
        reading.routes = [route_of(1, 1), route_of(2, 1), route_of(1, 1)]
        reply = await world.ask(reading)
        assert (reply.places, [len(value) for value in reply.values]) == ([0], [len(big)])
        assert [(one.places, one.code) for one in reply.problems] == [([1, 2], BatchTooLarge.code)]
        reading.apart = True
        assert isinstance(error_of(await world.ask(reading)), BatchTooLarge)


@pytest.mark.long
@pytest.mark.parametrize("frame", [read, put])
async def test_rows_of_thousands_of_unknown_shards_are_refused_quickly_and_not_kept_in_mind(
    tmp_path: Path, frame: Callable[..., Read | Write]
) -> None:
    async with serving(tmp_path) as world:
        least_s = {1_000: inf, 10_000: inf}  # of several tries: any of them may collect garbage
        for count in [*least_s] * 4:
            asked = frame(*[b"k"] * count)
            asked.routes = [route_of(shard, 1) for shard in range(100, 100 + count)]
            began = time.process_time()
            reply = await world.ask(asked)
            least_s[count] = min(least_s[count], time.process_time() - began)
            assert len(reply.problems) == count
        assert least_s[10_000] < 50 * least_s[1_000], "10 times the rows; 100 times the work if each looked at all"
        assert len(world.node._ownership.row_counts) < 10


async def test_a_number_is_added_to_and_told(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        told = await asyncio.gather(*[add(world, b"n", b"2") for _ in range(20)])
        assert sorted(told) == list(range(2, 42, 2))
        assert [value for value, _ in await found(world, b"n")] == [b"40"]
        await write(world, b"n", value=b"text")
        assert isinstance(await add(world, b"n", b"1"), InvalidNumber)
        assert isinstance(await add(world, b"n", b"1", expected=[0]), ConditionFailed)
        assert (await write(world, b"n")).sums is None


async def test_what_has_a_time_to_live_ends_by_the_store_s_clock(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        store = world.node._store
        clock = store.clock.now_ms
        now = store.time_ms()
        store.clock.now_ms = lambda: now
        assert isinstance(await write(world, b"k", b"stays", ttl_ms=[1000, 0]), Written)
        assert await add(world, b"n", b"1", ttl_ms=2000) == 1
        assert await add(world, b"n", b"1", ttl_ms=KEEP_TTL) == 2
        assert await add(world, b"m", b"1", ttl_ms=1000) == 1
        assert await add(world, b"m", b"1") == 2, "and it never expires from now on"
        for later_ms, values in (
            (999, [b"v", b"2", b"2"]),
            (1000, [None, b"2", b"2"]),
            (1999, [None, b"2", b"2"]),
            (2000, [None, None, b"2"]),
        ):
            store.clock.now_ms = lambda later_ms=later_ms: now + later_ms  # type: ignore[misc]
            assert [value for value, _ in await found(world, b"k", b"n", b"m", b"stays")] == [*values, b"v"], later_ms
        store.clock.now_ms = clock


# --- frames over several shards ---

KEYS = [b"a", b"b", b"c", b"d", b"e"]


def over(shards: list[tuple[int, int]], rows: Read | Write) -> Any:
    """The rows, with the shard and epoch of each."""
    rows.routes = [route_of(shard, epoch) for shard, epoch in shards]
    return rows


@pytest.mark.parametrize("want", [WANT_VERSIONS, WANT_VERSIONS | WANT_EXISTED])
async def test_each_shard_gets_its_own_rows_in_one_write_of_its_own(tmp_path: Path, want: int) -> None:
    async with serving(tmp_path) as world:
        shards = [(2, 1), (1, 1), (2, 1), (1, 1), (3, 1)]
        groups = world.node._committer.groups
        reply = await world.ask(over(shards, put(*KEYS, want=want)))
        assert world.node._committer.groups == groups + 1
        assert reply.problems == []
        versions = reply.versions if isinstance(reply.versions, list) else [reply.versions] * 5
        for shard, mine in ((1, b"bd"), (2, b"ac"), (3, b"e")):
            assert [
                key for key, (value, _) in zip(KEYS, await found(world, *KEYS, shard=shard), strict=True) if value
            ] == [bytes([letter]) for letter in mine]
        again = await world.ask(over(shards, read(*KEYS, versions=True)))
        assert (again.values, again.versions) == ([b"v"] * 5, versions)
        existed = await world.ask(over([(1, 1)] * 5, put(*KEYS, want=WANT_EXISTED)))
        assert existed.existed == b"\0\1\0\1\0"


@pytest.mark.parametrize("apart", [False, True])
async def test_shards_that_are_not_the_node_s_at_this_epoch_are_problems_beside_the_others(
    tmp_path: Path, apart: bool
) -> None:
    async with serving(tmp_path) as world:
        shards = [(1, 1), (2, 7), (2, 7), (99, 1), (3, 1)]
        reply = await world.ask(over(shards, put(*KEYS, apart=apart)))
        problems = {one.code: one.places for one in reply.problems}
        assert problems == {"stale_epoch": [1, 2], "wrong_shard": [3]}
        assert [value for value, _ in await found(world, *KEYS, shard=2)] == [None] * 5
        reading = await world.ask(over(shards, read(*KEYS, versions=True)))
        assert (reading.values, reading.places, len(reading.versions)) == ([b"v", b"v"], [0, 4], 2)
        assert {one.code: one.places for one in reading.problems} == problems


async def test_a_shard_whose_write_is_not_taken_leaves_the_others_theirs(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        committer = world.node._committer
        submit, calls = committer.submit, []

        def full_at_second(*arguments: Any) -> None:
            calls.append(arguments)
            if len(calls) == 2:
                raise overloaded("Full.", retry_after_s=1)
            submit(*arguments)

        committer.submit = full_at_second  # type: ignore[method-assign, assignment]
        shards = [(1, 1), (1, 1), (2, 1), (2, 1), (3, 1)]
        reply = await world.ask(over(shards, put(*KEYS, want=WANT_EXISTED)))
        assert {one.code: one.places for one in reply.problems} == {"overloaded": [2, 3]}
        assert reply.existed == bytes(5)


@pytest.mark.parametrize("served", [False, True])
async def test_rows_beside_those_of_a_shard_that_is_served_in_a_moment_wait_no_longer_than_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, served: bool
) -> None:
    if served:
        monkeypatch.setattr("shardkv_node.service.HELD_MAX_S", 60)  # on a busy machine, the moment is longer
    async with serving(tmp_path) as world:
        ownership = world.node._ownership
        shards = [(1, 1), (99, 1), (1, 1), (99, 1), (1, 1)]
        ownership.expect([99], "change")
        asking = asyncio.ensure_future(
            world.ask_all(
                [over(shards, put(*KEYS)), over(shards, read(*KEYS)), call(Op.COUNT, Count(b"", None), shard=99)]
            )
        )
        if served:
            service: Any = world.node._server.service
            while len(service._held) < 3:
                await asyncio.sleep(0.001)
            ownership.serve(99, 1, ownership.tablet_of(2, 1))
            ownership.settle([])
        writing, reading, counting = await asking
        refused = [] if served else [("shard_fenced", [1, 3])]
        for reply in (writing, reading):
            assert [(one.code, one.places) for one in reply.problems] == refused
        assert (error_of(counting) is None) == served
        assert [value for value, _ in await found(world, *KEYS)] == [b"v", None, b"v", None, b"v"]


async def test_rows_that_are_not_all_routed_are_refused(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        for shards in ([], [(1, 1)] * 4, [(1, 1)] * 6):
            for rows in (read(*KEYS), put(*KEYS)):
                assert isinstance(error_of(await world.ask(over(shards, rows))), InvalidArgument)
        assert [value for value, _ in await found(world, *KEYS)] == [None] * 5


async def test_rows_apart_are_writes_of_their_own(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        frame = put(b"a", b"b", b"a", b"n", value=b"1", want=WANT_VERSIONS | WANT_EXISTED, apart=True)
        frame.kinds = bytes([Kind.PUT, Kind.PUT, Kind.PUT, Kind.INCR])
        frame.expected = [0, 5, 0, None]
        reply = await world.ask(frame)
        assert [(one.code, one.places) for one in reply.problems] == [
            ("condition_failed", [1]),
            ("condition_failed", [2]),
        ]
        assert (reply.existed, reply.sums) == (bytes(4), [None, None, None, 1])
        assert [value for value, _ in await found(world, b"a", b"b", b"n")] == [b"1", None, b"1"]


async def test_others_are_served_while_many_rows_apart_are_judged(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        many = put(*[b"%d" % (number % 7) for number in range(7_000)], value=b"1", apart=True)
        many.kinds = int(Kind.INCR)
        async with world.peer() as heavy, world.peer() as other:
            adding, served = sent(heavy, many), 0
            while not adding.done():
                await sent(other, read(b"none"))
                served += 1
        sums = adding.result().sums
        assert max(sums) == 1_000
        assert sum(int(value or b"0") for value, _ in await found(world, *[b"%d" % n for n in range(7)])) == 7_000
        assert served >= 5


async def steps(world: World, op: Op, stop: bytes | None, limit: int | None = None) -> list[int]:
    """What each step over [start, stop) said, to the end."""
    told: list[int] = []
    start: bytes | None = b""
    while start is not None:
        if op is Op.COUNT:
            counted = await ask(world, op, Count(start, stop), CountReply.decode)
            told.append(counted.count)
            start = counted.frontier
        else:
            deleted = await ask(world, op, DeleteRange(start, stop, limit), DeleteRangeReply.decode)
            told.append(deleted.deleted)
            start = deleted.frontier
        assert told[-1] <= STEP_ROWS * (COUNT_STEPS if op is Op.COUNT else 1)
    return told


async def test_ranges_are_counted_and_deleted_in_bounded_steps(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        keys = [b"%06d" % number + tag_in(world, 1) for number in range(20_000)]
        for first in range(0, len(keys), 10_000):
            assert isinstance(await write(world, *keys[first : first + 10_000]), Written)
        assert sum(await steps(world, Op.COUNT, None)) == 20_000
        assert len(await steps(world, Op.COUNT, None)) >= 2
        assert sum(await steps(world, Op.COUNT, b"000777")) == 777
        assert await steps(world, Op.DELETE_RANGE, b"002500") == [1000, 1000, 500]
        assert await steps(world, Op.DELETE_RANGE, b"002510", limit=3) == [3, 3, 3, 1]
        assert sum(await steps(world, Op.COUNT, None)) == 20_000 - 2510
        assert sum(await steps(world, Op.DELETE_RANGE, b"002510")) == 0
        assert sum(await steps(world, Op.DELETE_RANGE, None)) == 20_000 - 2510
        assert sum(await steps(world, Op.COUNT, None)) == 0
        assert [value for value, _ in await found(world, keys[0], keys[-1])] == [None, None]


@pytest.mark.parametrize(
    ("op", "message"),
    [(Op.COUNT, Count(b"", None)), (Op.SCAN, ScanRequest(b"", None, False, False, 10_000, 1 << 20, [(1, 1)]))],
)
async def test_others_are_served_while_many_rows_are_gone_over(tmp_path: Path, op: Op, message: object) -> None:
    async with serving(tmp_path) as world:
        tag = tag_in(world, 1)
        assert isinstance(await write(world, *[b"%06d" % number + tag for number in range(10_000)]), Written)
        async with world.peer() as heavy, world.peer() as other:
            going_over = sent(heavy, call(op, message, shard=1))
            served = 0
            while not going_over.done():
                assert (await sent(other, read(b"000007" + tag))).values == [b"v"]
                served += 1
        assert error_of(going_over.result()) is None
        assert served >= 5


@pytest.mark.parametrize(
    ("message", "op", "kind"),
    [
        (Count(b"b", b"a"), Op.COUNT, InvalidRange),
        (Count(b"", None, others=[route_of(1, 1)]), Op.COUNT, InvalidArgument),
        (Count(b"", None, others=[route_of(9, 1)]), Op.COUNT, WrongShard),
        (Count(b"", None, others=[route_of(1, 2)]), Op.COUNT, StaleEpoch),
        (DeleteRange(b"b", b"a", None), Op.DELETE_RANGE, InvalidRange),
        (DeleteRange(b"", None, 0), Op.DELETE_RANGE, InvalidArgument),
        (DeleteRange(b"", None, -1), Op.DELETE_RANGE, InvalidArgument),
        ([b""], Op.COUNT, InvalidArgument),
        ([b"", b"", "x"], Op.DELETE_RANGE, InvalidArgument),
    ],
)
async def test_a_range_that_makes_no_sense_is_refused(
    tmp_path: Path, message: object, op: Op, kind: type[ShardKVError]
) -> None:
    async with serving(tmp_path) as world:
        assert isinstance(await ask(world, op, message, lambda payload: payload), kind)


async def test_a_failed_store_lets_the_delete_of_a_range_be_retried_like_any_write(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        await write(world, tag_in(world, 1))
        world.node._store.health.poison(OSError("The disk failed."))
        error = await ask(world, Op.DELETE_RANGE, DeleteRange(b"", None, None), DeleteRangeReply.decode)
        assert error.code == "outcome_unknown"


async def test_ranges_of_other_shards_and_epochs_are_refused(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        await write(world, tag_in(world, 1))
        for op, message in ((Op.COUNT, Count(b"", None)), (Op.DELETE_RANGE, DeleteRange(b"", None, None))):
            for shard, epoch, error in ((1, 2, StaleEpoch), (9, 1, WrongShard), (None, 1, WrongShard)):
                assert isinstance(error_of(await world.ask(call(op, message, shard=shard, epoch=epoch))), error)
        assert await steps(world, Op.COUNT, None) == [1]


async def test_a_write_to_a_tablet_that_is_about_to_be_split_is_to_be_sent_again(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        tablet = world.node._ownership.tablet_of(1, 1)
        world.node._store.tablets.fence(tablet)
        for want in (0, WANT_EXISTED):
            assert isinstance(error_of(await world.ask(put(b"k", want=want))), ShardFenced)
        assert (await world.ask(read(b"k"))).values == [None]
        world.node._store.splitter.lift_fence(tablet)
        assert error_of(await world.ask(put(b"k"))) is None
