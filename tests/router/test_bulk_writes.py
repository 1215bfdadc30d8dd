"""The writes of bulk callers leave room for others on the connection to a node."""

from types import SimpleNamespace

import pytest

from shardkv.errors import Overloaded
from shardkv.limits import KIB, Limits
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import WANT_TURN
from shardkv.wire.hello import Identity
from shardkv_router import bulk_window
from shardkv_router.protocols.text_connection import TextConnection
from tests.router.world import Node, hold, reply_ok, router_world, write
from tests.worlds.waiting import async_until

LIMITS = Limits(bytes_in_flight_max=400 * KIB)
"""The window holds two writes."""


@pytest.fixture(autouse=True)
def nothing_is_set_aside(monkeypatch):
    monkeypatch.setattr(bulk_window, "SET_ASIDE_AFTER_S", 60)


def load(world, caller, count, **options):
    writes = [write(b"a-%d" % caller, b"a-%d" % number, number=1) for number in range(count)]
    for each in writes:
        each.values = [bytes(20 * KIB)] * 2
    return world.send(*writes, bulk_caller=caller, **options)


def callers(node):
    return [rows.ctx if rows.want & WANT_TURN else None for rows in node.asked]


async def test_other_writes_pass_and_bulk_callers_take_turns():
    node = Node("node-1", hold)
    async with router_world(node, limits=LIMITS) as world:
        sent = load(world, 7, 8) + load(world, 9, 1) + world.send(write(b"a"))
        await async_until(lambda: len(node.asked) == 3)
        assert callers(node) == [7, 7, None]
        node.answers = reply_ok
        node.answer_held()
        await async_until(lambda: all(each.answers for each in sent))
        assert 9 in callers(node)[3:5]
        assert [rows.keys[1] for rows in node.asked if rows.ctx == 7] == [b"a-%d" % number for number in range(8)]
        assert not any(each.answers[0].problems for each in sent)
        await async_until(lambda: not world.forwarder.bulk.windows)


async def test_writes_that_wait_on_the_node_leave_the_window(monkeypatch):
    monkeypatch.setattr(bulk_window, "SET_ASIDE_AFTER_S", 0.01)
    node = Node("node-1", hold)
    async with router_world(node, limits=LIMITS) as world:
        load(world, 7, 5)
        await async_until(lambda: len(node.asked) == 5)


async def test_a_write_that_was_never_sent_is_reported_as_not_applied():
    node = Node("node-1", hold)
    async with router_world(node, limits=LIMITS) as world:
        load(world, 7, 2, timeout_s=60)
        [late] = load(world, 7, 1, timeout_s=0.05)
        assert type(await late.error()) is Overloaded
        node.answer_held()
        await async_until(lambda: not world.forwarder.bulk.windows)
        assert len(node.asked) == 2


@pytest.mark.parametrize("event", ["move", "restart"])
async def test_waiting_writes_follow_their_shard(event):
    one, two = Node("node-1", hold), Node("node-2")
    async with router_world(one, two, limits=LIMITS) as world:
        sent = load(world, 7, 6)
        await async_until(lambda: len(one.asked) == 2)
        if event == "move":
            world.follow(epoch=2, owners={1: "node-2"})
        else:
            await world.stopped(one)
            one.answers = reply_ok
            await one.start()
        await async_until(lambda: all(each.answers for each in sent))
        assert not any(each.answers[0].problems for each in sent)


@pytest.mark.parametrize(("size", "is_bulk"), [(KIB, False), (100 * KIB, True)])
async def test_a_long_pipeline_is_bulk_before_its_first_turn(size, is_bulk):
    session = SimpleNamespace(name="redis", contexts={}, buffer=bytearray(), on_received=lambda _: None)
    connection = TextConnection(Server(None, me=lambda: Identity("router", "r")), None, session)
    connection.is_queued = True
    connection.data_received(bytes(size))
    assert connection.is_bulk == is_bulk
