"""Requests on their way to nodes that restart, refuse, stop and drain: each ends once, truthfully, and in time."""

import asyncio
import time
from dataclasses import replace

import pytest

from shardkv.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DiskFull,
    Draining,
    InvalidKey,
    OutcomeUnknown,
    Overloaded,
    RemoteProtocolError,
    ShardKVError,
    ShardUnavailable,
    StaleEpoch,
    WrongShard,
)
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.documents import DesiredNodeDocument
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Request, Rows, Values, Written
from tests.router.world import Node, hold, problems_of, read, refuse, refuse_rows, reply_ok, router_world, write
from tests.worlds.proxy import fault_proxy
from tests.worlds.waiting import async_until


async def test_a_row_goes_to_the_owner_of_its_shard_with_shard_and_epoch() -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two) as world:
        world.follow(epoch=7)
        (sent,) = world.send(read(b"b1", versions=True))
        answer = await sent.answered()
        assert (answer.values, answer.versions) == ([b"b1"], [2])
        assert two.rows == [(2, 7, b"b1")]
        assert not one.asked


async def test_a_write_with_an_id_that_was_sent_is_sent_again_and_says_so() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a", number=3))
        await async_until(lambda: node.asked)
        assert node.connection is not None
        node.connection.close()
        node.answers = refuse(Draining("Going."))
        await async_until(lambda: len(node.asked) > 1)
        node.answers = reply_ok
        world.follow(epoch=2)
        assert not (await sent.answered()).problems
        assert {(request.sessions, request.numbers) for request in node.asked} == {(b"session".ljust(16), 3)}
        assert [request.again for request in node.asked] == [False] + [True] * (len(node.asked) - 1)


@pytest.mark.parametrize(
    ("refusal", "told"),
    [(DiskFull("Full."), OutcomeUnknown), (Overloaded("Busy."), OutcomeUnknown), (ConditionFailed("No."), None)],
)
async def test_a_write_that_may_have_been_applied_is_in_doubt_until_it_is_answered_or_refused_for_good(
    refusal: ShardKVError, told: type | None
) -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a", number=3))
        await async_until(lambda: node.asked)
        assert node.connection is not None
        node.answers = refuse(refusal)
        node.connection.close()
        assert isinstance(await sent.error(), told or type(refusal))


async def test_a_write_in_doubt_whose_node_stays_away_is_unknown_and_not_just_unavailable() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a", number=3), timeout_s=1)
        await async_until(lambda: node.asked)
        await node.stop()
        assert isinstance(await sent.error(), OutcomeUnknown)


async def test_a_write_without_an_id_that_was_sent_is_never_sent_again() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a"))
        await async_until(lambda: node.asked)
        assert node.connection is not None
        node.connection.close()
        error = await sent.error()
        assert isinstance(error, OutcomeUnknown)
        assert error.detail == {"shard": 1}
        await world.connected()
        assert len(node.asked) == 1


async def test_a_read_whose_node_restarts_is_asked_again() -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        (sent,) = world.send(read(b"a"))
        await async_until(lambda: node.asked)
        await world.stopped(node)
        node.answers = reply_ok
        await async_until(lambda: world.forwarder.parked)
        assert not sent.answers
        await node.start()
        assert (await sent.answered()).values == [b"a"]


@pytest.mark.parametrize("error", [WrongShard("Not mine."), StaleEpoch("Old."), Draining("Going.")])
@pytest.mark.parametrize("whole", [True, False])
async def test_a_refused_write_is_sent_again_until_it_is_taken(error: ShardKVError, whole: bool) -> None:
    node = Node("node-1")
    rows_refused = refuse_rows(lambda shard, epoch, key: error if epoch < 2 else None)

    def answers(node: Node, connection: ServerConnection, request: Request) -> None:
        if whole and not any(epoch == 2 for _, epoch, _ in node.rows):
            connection.fail(request.id, error)
        else:
            rows_refused(node, connection, request)

    node.answers = answers
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a"))
        await async_until(lambda: len(node.asked) > 1 or world.forwarder.parked)
        assert not sent.answers
        world.follow(epoch=2)
        assert not (await sent.answered()).problems
        assert node.rows[-1] == (1, 2, b"a")


async def test_a_node_that_keeps_refusing_is_not_stormed_and_the_request_ends() -> None:
    node = Node("node-1", refuse(WrongShard("Not mine.")))
    async with router_world(node, park_ms=400) as world:
        start = time.monotonic()
        (sent,) = world.send(write(b"a"))
        error = await sent.error()
        assert isinstance(error, ShardUnavailable)
        assert "node-1 refuses" in error.message
        assert time.monotonic() - start > 0.2
        assert len(node.asked) < 10


async def test_a_request_waits_for_its_node_and_no_longer_than_park_ms() -> None:
    node = Node("node-1")
    async with router_world(node, park_ms=100) as world:
        await world.stopped(node)
        start = time.monotonic()
        sent = world.send(write(b"a"), read(b"a"), read(b"b"), timeout_s=None)
        for one, shard in zip(sent, (1, 1, 2), strict=True):
            error = await one.error()
            assert isinstance(error, ShardUnavailable)
            assert error.detail == {"shard": shard, "node": "node-1"}
        assert time.monotonic() - start > 0.09


async def test_a_parked_request_follows_its_shard_to_another_node() -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two) as world:
        await world.stopped(one)
        (sent,) = world.send(write(b"a"))
        assert world.forwarder.parked == 1
        world.follow(epoch=2, owners={1: "node-2"})
        assert not (await sent.answered()).problems
        assert two.rows == [(1, 2, b"a")]


async def test_a_request_that_waited_is_sent_with_the_time_it_has_left() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        await world.stopped(node)
        sent = world.send(write(b"a"), read(b"b"), timeout_s=5)
        await asyncio.sleep(0.05)
        await node.start()
        for one in sent:
            await one.answered()
        assert all(0 < request.deadline_ms <= 4950 for request in node.asked)


async def test_what_waits_is_bounded_in_bytes_however_small_the_requests() -> None:
    node = Node("node-1")
    async with router_world(node, parked_bytes_max=50_000) as world:
        await world.stopped(node)
        sent = world.send(*(read(b"a") for _ in range(1000)))
        refused = [one for one in sent if one.answers]
        assert 200 < len(refused) < 1000
        assert all(isinstance(one.answers[0], Overloaded) for one in refused)
        world.forwarder.retry_parked()
        assert world.forwarder.parked == 1000 - len(refused)


@pytest.mark.parametrize(("rows", "error"), [(write(b"a"), OutcomeUnknown), (read(b"a"), DeadlineExceeded)])
async def test_a_node_that_does_not_answer_is_named_before_the_deadline(rows: Rows, error: type) -> None:
    node = Node("node-1", hold)
    async with router_world(node) as world:
        start = world.loop.time()
        (sent,) = world.send(rows, timeout_s=0.3)
        told = await sent.error()
        assert isinstance(told, error)
        assert told.detail == {"shard": 1, "node": "node-1"}
        assert world.loop.time() - start > 0.2
        assert not world.unanswered(node), "nobody waits for the answer any more"


async def test_an_answer_to_a_row_that_was_given_up_is_not_taken_for_one_to_another_row() -> None:
    one, two = Node("node-1", hold), Node("node-2", hold)
    async with router_world(one, two) as world:
        (sent,) = world.send(write(b"a", b"b", number=1))
        await async_until(lambda: one.asked and two.asked)
        ((request, _),) = next(iter(world.forwarder.in_flight)).row_slices
        request.fail([0], OutcomeUnknown("It took too long."))
        one.answer_held()
        await async_until(lambda: not world.unanswered(one))
        assert not sent.answers, "nobody wrote the other row"
        two.answer_held(refuse(DiskFull("Full.")))
        assert problems_of(await sent.answered()) == {"outcome_unknown": [0], "disk_full": [1]}


async def test_a_request_whose_time_is_over_is_not_sent() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a"), timeout_s=-0.001)
        assert isinstance(await sent.error(), DeadlineExceeded)
        assert not node.asked


async def test_a_drain_refuses_what_waits_instead_of_leaving_it_unknown() -> None:
    one, two = Node("node-1"), Node("node-2", refuse(WrongShard("Not mine.")))
    async with router_world(one, two) as world:
        await world.stopped(one)
        waiting, refused = world.send(write(b"a", number=1), write(b"b", number=1))
        await async_until(lambda: two.asked)
        world.forwarder.drain()
        (late,) = world.send(write(b"a"))
        for sent in (waiting, refused, late):
            assert isinstance(await sent.error(1), Draining)


async def test_requests_wait_while_a_node_reads_nothing_and_go_when_it_does() -> None:
    node = Node("node-1", lambda node, connection, request: connection.answer(Values(request.id, 0, [None] * 20)))
    await node.start()
    limits = replace(DEFAULT_LIMITS, output_bytes_max=1 << 20)
    async with (
        fault_proxy("127.0.0.1", node.port) as proxy,
        router_world(node, through=proxy.port, limits=limits) as world,
    ):
        proxy.hold()
        sent = []
        while not world.forwarder.parked:
            sent += world.send(read(*[b"a" * 60_000] * 20), timeout_s=10)
            await asyncio.sleep(0)
        assert not any(one.answers for one in sent)
        proxy.heal()
        for one in sent:
            await async_until(lambda: one.answers, 10)  # noqa: B023
            assert isinstance(one.answers[0], Values)


@pytest.mark.parametrize("error", [Overloaded("Too much."), DiskFull("No room."), InvalidKey("Empty.")])
async def test_an_answer_that_is_not_about_the_shard_goes_to_the_caller_at_once(error: ShardKVError) -> None:
    node = Node("node-1", refuse(error))
    async with router_world(node) as world:
        (sent,) = world.send(write(b"a"))
        assert isinstance(await sent.error(), type(error))
        assert len(node.asked) == 1


async def test_a_node_that_comes_back_elsewhere_is_found_there() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        await world.stopped(node)
        before, node.port = node.port, 0
        await node.start()
        assert node.port != before
        (sent,) = world.send(write(b"a"))
        world.follow()
        assert not (await sent.answered()).problems


async def test_another_node_at_a_known_address_is_sent_nothing() -> None:
    node = Node("node-1")
    async with router_world(node, park_ms=200) as world:
        await world.stopped(node)
        stranger = Node("node-2")
        stranger.port = node.port
        await stranger.start()
        await async_until(lambda: "node-2" in world.links.peers["node-1"].last_problem.message)
        (sent,) = world.send(write(b"a"))
        error = await sent.error()
        assert isinstance(error, ShardUnavailable)
        assert "node-2" in error.message
        assert not stranger.asked
        await stranger.stop()


async def test_a_removed_node_is_not_connected_to_for_its_address_may_be_a_new_nodes() -> None:
    old, new = Node("node-1"), Node("node-2")
    async with router_world(old, new) as world:
        await world.stopped(old)
        await new.stop()
        new.port = old.port
        await new.start()
        world.follow(owners={1: "node-2"})
        assert [*world.links.peers] == ["node-1", "node-2"]
        world.put({"wanted/node-1": DesiredNodeDocument("node-1", state="removed")})
        assert [*world.links.peers] == ["node-2"]
        (sent,) = world.send(write(b"a"))
        assert not (await sent.answered()).problems


async def test_a_request_that_no_frame_to_its_node_holds_is_refused_and_says_why() -> None:
    node = Node("node-1")
    async with router_world(node) as world:
        peer = world.links.usable("node-1")
        assert peer is not None
        peer.limits = replace(peer.limits, frame_bytes_max=1000)
        small, large, writing = world.send(read(b"a"), read(b"a" * 1000), write(b"a" * 1000))
        assert (await small.answered()).values == [b"a"]
        for sent in (large, writing):
            assert "a frame holds 1000" in (await sent.error()).message


@pytest.mark.parametrize(
    "nonsense",
    [
        Values(0, 0, [], places=[]),
        Values(0, 0, [b"one"]),
        Values(0, 0, [b"one"], places=[0]),
        Values(0, 0, [b"one", b"two"], places=[0, 0]),
        Written(0, 0, places=[0]),
        Written(0, 0, [1]),
        Written(0, 0, existed=b"\1"),
    ],
)
async def test_an_answer_that_is_none_leaves_nobody_with_a_wrong_one(nonsense: Values | Written) -> None:
    node = Node("node-1")

    def answers(node: Node, connection: ServerConnection, request: Request) -> None:
        connection.answer(replace_id(nonsense, request.id))

    node.answers = answers
    async with router_world(node) as world:
        reading, writing = world.send(read(b"a", b"b"), write(b"a", b"b", number=1))
        assert isinstance(await reading.error(), RemoteProtocolError)
        assert isinstance(await writing.error(), OutcomeUnknown)
        assert len(node.asked) == 2


def replace_id(answer: Values | Written, request_id: int) -> Values | Written:
    answer.id = request_id
    return answer
