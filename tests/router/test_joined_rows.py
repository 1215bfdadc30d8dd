"""Rows of many clients to one node go in one frame: each client gets its own, whatever becomes of the others'."""

from dataclasses import replace

import pytest

from shardkv.errors import (
    BatchTooLarge,
    DeadlineExceeded,
    DiskFull,
    Draining,
    InvalidArgument,
    InvalidKey,
    KeyTooLarge,
    OutcomeUnknown,
    ShardKVError,
    ShardUnavailable,
    StaleEpoch,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import WANT_VERSIONS, Request, Rows, Values, Write
from shardkv.wire.messages import Kind
from shardkv_router.forwarding import JOINED_BYTES_MAX
from tests.router.clients import answers_to, clients_of
from tests.router.world import Node, answer_of, hold, problems_of, read, refuse_rows, reply_ok, router_world, write
from tests.worlds.waiting import async_until

KEYS = [b"d1", b"a1", b"c1", b"b1", b"a2", b"c2"]
"""Of shards 4, 1, 3, 2, 1, 3 when there are four; shards 1 and 3 are on the first node."""


async def test_rows_of_many_clients_to_one_node_are_one_frame_and_each_gets_its_own() -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two) as world:
        keys = [b"%c%d" % (97 + number % 2, number) for number in range(40)]
        writes = [write(key, number=5) for key in keys]
        sent = world.send(*(read(key) for key in keys), *writes, read(b"a", b"b", b"a1"))
        answers = [await caller.answered() for caller in sent]
        assert [answer.values for answer in answers[:40]] == [[key] for key in keys]
        assert not any(answer.problems for answer in answers)
        assert answers[-1].values == [b"a", b"b", b"a1"]
        for node, letter in ((one, b"a"), (two, b"b")):
            reads, writes_of = node.asked
            mine = [key for key in keys if key.startswith(letter)]
            assert reads.keys == mine + ([b"a", b"a1"] if letter == b"a" else [b"b"])
            assert (writes_of.keys, writes_of.values) == (mine, [b"v" + key for key in mine])
            assert reads.apart and writes_of.apart
            assert len(writes_of.sessions) == len(writes_of.numbers) == 20


async def test_only_what_is_asked_alike_goes_together() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        plain, versions = read(b"a"), read(b"a1", versions=True)
        batch = write(b"a2", b"a3", number=1)
        deletes = Write(0, 0, 0, None, None, 0, int(Kind.DELETE), [b"a4"], [b""])
        puts = [write(b"a5"), write(b"a6", expected=[0])]
        sent = world.send(plain, versions, batch, deletes, *puts)
        answers = [await caller.answered() for caller in sent]
        assert (answers[0].versions, answers[1].versions) == (None, [2])
        assert sorted(request.keys for request in node.asked) == [
            [b"a"],
            [b"a1"],
            [b"a2", b"a3"],
            [b"a4", b"a5", b"a6"],
        ]
        (joined,) = [request for request in node.asked if len(request.keys) == 3]
        assert joined.kinds == bytes([Kind.DELETE, Kind.PUT, Kind.PUT])
        assert joined.expected == [None, None, 0]
        (atomic,) = [request for request in node.asked if len(request.keys) == 2]
        assert not atomic.apart, "a write of many rows is one write"


async def test_only_the_refused_rows_are_sent_again_and_the_others_do_not_wait() -> None:
    node = Node("node-1")
    draining = [b"a3"]

    def refusal(shard: int, epoch: int, key: bytes) -> ShardKVError | None:
        if epoch == 1 and shard == 2:
            return StaleEpoch("Shard 2 is at epoch 2.")
        if key in draining:
            return Draining("Going.")
        return InvalidKey("Never.") if key == b"a1" else None

    node.answers = refuse_rows(refusal)
    async with router_world(node) as world:
        keys = [b"a0", b"a1", b"b2", b"a3", b"b4", b"a5"]
        sent = world.send(*(write(key) for key in keys))
        await async_until(lambda: sent[5].answers)
        assert [bool(one.answers) for one in sent] == [True, True, False, False, False, True]
        draining.clear()
        world.follow(epoch=2)
        told = [problems_of(await caller.answered()) for caller in sent]
        assert told == [{}, {"invalid_key": [0]}, {}, {}, {}, {}]
        asked = [key for _, _, key in node.rows]
        assert [asked.count(key) for key in (b"a0", b"a1", b"a5")] == [1, 1, 1]
        assert not world.forwarder.in_flight


@pytest.mark.parametrize("rows", [read(*KEYS), read(*KEYS, versions=True), write(*KEYS, number=1), write(*KEYS)])
async def test_a_request_over_many_shards_asks_each_node_once_and_refused_shards_again(rows: Rows) -> None:
    one, two = Node("node-1"), Node("node-2")
    one.answers = refuse_rows(lambda shard, epoch, key: StaleEpoch("Old.") if (shard, epoch) == (3, 1) else None)
    async with router_world(one, two, shards=4) as world:
        (sent,) = world.send(rows)
        await async_until(lambda: len(one.asked) > 1)
        assert not sent.answers
        assert two.rows == [(4, 1, b"d1"), (2, 1, b"b1")]
        assert one.rows[:4] == [(1, 1, b"a1"), (3, 1, b"c1"), (1, 1, b"a2"), (3, 1, b"c2")]
        world.follow(epoch=2, shards=4)
        answer = await sent.answered()
        assert not answer.problems
        assert {shard for shard, _, _ in one.rows[4:]} == {3}
        if isinstance(answer, Values):
            assert answer.values == KEYS
            assert answer.versions == ([2] * 6 if rows.want else None)


async def test_what_one_shard_refuses_for_good_is_its_problem() -> None:
    node = Node("node-1", refuse_rows(lambda shard, epoch, key: DiskFull("No room.") if shard == 1 else None))
    async with router_world(node, shards=4) as world:
        reading, apart, writing = world.send(read(*KEYS), read(*KEYS, apart=True), write(*KEYS))
        assert isinstance(await reading.answered(), DiskFull)
        assert problems_of(await writing.answered()) == {"disk_full": [1, 4]}
        answer = await apart.answered()
        assert problems_of(answer) == {"disk_full": [1, 4]}
        assert answer.values == [b"d1", None, b"c1", b"b1", None, b"c2"]


async def test_a_node_that_dies_leaves_writes_unknown_and_reads_and_writes_with_ids_are_sent_again() -> None:
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two, shards=4) as world:
        reading, known, writing = world.send(read(*KEYS), write(*KEYS, number=1), write(*KEYS))
        await async_until(lambda: len(one.asked) == 3)
        assert one.connection is not None
        one.answers = reply_ok
        one.connection.close()
        assert (await reading.answered()).values == KEYS
        assert not (await known.answered()).problems
        answer = await writing.answered()
        assert problems_of(answer) == {"outcome_unknown": [1, 2, 4, 5]}
        assert len(one.asked) == 5, "a write without an id is not sent again"


async def test_a_slow_node_delays_only_its_own_rows() -> None:
    one, two = Node("node-1"), Node("node-2", hold)
    async with router_world(one, two) as world:
        requests: list[Rows] = [read(b"a1", b"b1", b"a2", apart=True), write(b"b1", b"a1", number=1, apart=True)]
        versions = write(b"a1", b"b1", apart=True)
        versions.want = WANT_VERSIONS
        increments = write(b"a1", b"b1", kinds=int(Kind.INCR), apart=True, number=2)
        sent = world.send(*requests, versions, increments)
        await async_until(lambda: all(one.some for one in sent))
        assert [some.places for caller in sent for some in caller.some] == [[0, 2], [1], [0], [0]]
        assert sent[0].some[0].values == [b"a1", b"a2"]  # type: ignore[union-attr]
        assert [caller.some[0].versions for caller in sent[1:]] == [None, [1], None]
        assert not any(caller.answers for caller in sent)
        two.answer_held()
        for caller, places in zip(sent, ([1], [0], [1], [1]), strict=True):
            answer = await caller.answered()
            assert (answer.places, answer.problems) == (places, [])


async def test_the_rows_of_a_stopped_node_end_before_the_deadline_and_the_others_are_answered() -> None:
    one, two = Node("node-1"), Node("node-2", hold)
    async with router_world(one, two, shards=4) as world:
        reading, apart, writing = world.send(read(*KEYS), read(*KEYS, apart=True), write(*KEYS), timeout_s=1)
        assert isinstance(await reading.answered(), DeadlineExceeded)
        assert problems_of(await writing.answered()) == {"outcome_unknown": [0, 3]}
        (some,) = apart.some
        assert some.places == [1, 2, 4, 5]
        assert problems_of(await apart.answered()) == {"deadline_exceeded": [0, 3]}
        assert not world.unanswered(two), "nobody waits for the answers any more"
        assert not world.forwarder.in_flight


async def test_a_read_that_may_be_partial_does_without_what_is_away() -> None:
    one, two = Node("node-1"), Node("node-2")
    two.answers = refuse_rows(lambda shard, epoch, key: ShardUnavailable("Not now.") if shard == 4 else None)
    async with router_world(one, two, shards=4) as world:
        (sent,) = world.send(read(*KEYS, partial=True))
        answer = await sent.answered()
        assert answer.values == [None, *KEYS[1:]]
        (problem,) = answer.problems
        assert (problem.places, problem.detail) == ([0], {"shard": 4, "start": b"d", "stop": None})
        await world.stopped(one)
        (sent,) = world.send(read(*KEYS, partial=True))
        assert sent.answers or not world.forwarder.parked, "it does not wait for what is away"
        answer = await sent.answered()
        assert sorted(problem.detail["shard"] for problem in answer.problems) == [1, 3, 4]
        assert answer.values == [None, None, None, b"b1", None, None]


async def test_large_rows_are_spread_over_frames_and_the_largest_go_alone() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        rows = [write(b"a%d" % number) for number in range(7)]
        for number, each in enumerate(rows):
            each.values = [bytes(JOINED_BYTES_MAX + 1 if number == 3 else JOINED_BYTES_MAX // 3)]
        for caller in world.send(*rows):
            assert not (await caller.answered()).problems
        frames = [request for request in node.asked if isinstance(request, Write)]
        assert [key for frame in frames for key in frame.keys] == [key for each in rows for key in each.keys]
        assert [b"a3"] in [frame.keys for frame in frames] and len(frames) < len(rows)
        assert all(len(frame.keys) == 1 or sum(map(len, frame.values)) <= JOINED_BYTES_MAX for frame in frames)


async def test_a_joined_frame_that_is_too_long_is_sent_request_by_request() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        peer = world.links.usable("node-1")
        assert peer is not None
        peer.limits = replace(peer.limits, frame_bytes_max=1000)
        keys = [letter * 400 for letter in (b"a", b"b", b"c", b"d")]
        sent = world.send(*(read(key) for key in keys))
        assert [(await caller.answered()).values for caller in sent] == [[key] for key in keys]
        assert [request.keys for request in node.asked] == [[key] for key in keys]


async def test_values_that_no_frame_holds_together_are_asked_for_request_by_request() -> None:
    node = Node("node-1")

    def answers(node: Node, connection: ServerConnection, request: Request) -> None:
        assert not isinstance(request, Write)
        if len(request.keys) > 1:  # type: ignore[union-attr]
            connection.fail(request.id, BatchTooLarge("Too much."))
        else:
            connection.answer(answer_of(request))  # type: ignore[arg-type]

    node.answers = answers
    async with router_world(node) as world:
        one, two, many = world.send(read(b"a"), read(b"b"), read(b"a1", b"a2"))
        assert [(await one.answered()).values, (await two.answered()).values] == [[b"a"], [b"b"]]
        assert isinstance(await many.answered(), BatchTooLarge)


async def test_of_values_that_no_frame_holds_together_those_that_fit_are_answered() -> None:
    one, two = Node("node-1"), Node("node-2")
    one.answers = two.answers = lambda node, connection, request: connection.answer(
        Values(request.id, 0, [bytes(3000)] * len(request.keys))  # type: ignore[union-attr]
    )
    async with router_world(one, two, limits=replace(DEFAULT_LIMITS, frame_bytes_max=10_000)) as world:
        large, small = world.send(read(b"a", b"b", b"a", b"b"), read(b"a1"))
        answer = await large.answered()
        assert [one.code for one in answer.problems] == [BatchTooLarge.code]
        (late,) = answer.problems[0].places
        assert [value for place, value in enumerate(answer.values) if place != late] == [bytes(3000)] * 3
        assert (await small.answered()).values == [bytes(3000)]


async def test_a_client_that_is_gone_disturbs_nobody_in_its_frame() -> None:
    node = Node("node-1", hold)
    async with clients_of(node, count=3) as (gone, *others):
        gone.send(read(b"a1"), write(b"a2"))
        came = [client.send(read(b"a%d" % number), write(b"b")) for number, client in enumerate(others)]
        await async_until(lambda: len(node.rows) == 6)
        assert gone.peer._wire is not None
        gone.peer._wire.abort()
        await async_until(lambda: not gone.peer.connected)
        node.answer_held()
        for number, replies in enumerate(came):
            reading, writing = await answers_to(replies)
            assert (reading.values, writing.problems) == ([b"a%d" % number], [])
        await async_until(lambda: not gone.world.forwarder.in_flight)
        node.answers = reply_ok
        await gone.peer.wait_connected(5)
        assert (await gone.ask(read(b"a8")))[0].values == [b"a8"]


@pytest.mark.parametrize(
    ("odd", "error"),
    [
        (read(), InvalidArgument),
        (read(b""), InvalidKey),
        (read(b"k" * (DEFAULT_LIMITS.key_bytes_max + 1)), KeyTooLarge),
        (Write(0, 0, 0, None, None, 0, 1, [b"a"], []), InvalidArgument),
        (Write(0, 0, 77, None, None, 0, 1, [b"a"], [b""]), InvalidArgument),
        (write(b"a", b"b", expected=[0, 0]), InvalidArgument),
    ],
)
async def test_one_that_is_not_in_order_does_not_harm_the_others(odd: Rows, error: type) -> None:
    node = Node("node-1")
    async with clients_of(node) as (client,):
        first, refused, second, third = await client.ask(read(b"a1"), odd, write(b"a2"), read(b"b3"))
        if not isinstance(refused, ShardKVError):
            refused = refused.problems[0].error()
        assert isinstance(refused, error)
        assert (first.values, second.problems, third.values) == ([b"a1"], [], [b"b3"])


async def test_a_write_that_is_unknown_names_its_shard() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        sent = world.send(write(b"a"), write(b"b"))
        await async_until(lambda: node.asked)
        assert node.connection is not None
        node.connection.close()
        errors = [await caller.error() for caller in sent]
        assert all(isinstance(error, OutcomeUnknown) for error in errors)
        assert [error.detail for error in errors] == [{"shard": 1}, {"shard": 2}]
