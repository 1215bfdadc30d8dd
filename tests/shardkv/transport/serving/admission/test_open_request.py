"""A request that waits holds no slot and no memory, and its wait ends once: by `resume`, or at its deadline."""

from contextlib import asynccontextmanager

import pytest

from shardkv.limits import MIB, Limits
from shardkv.transport.serving.server import Server
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Write
from tests.worlds.echo_server import SERVER, Raw
from tests.worlds.waiting import async_until


class Collecting(list):
    handle = list.extend

    def on_closed(self, connection):
        pass


@asynccontextmanager
async def one_write(ms=None):
    """Give the server, its peer, and the open request of a write that has the only slot."""
    server = Server(Collecting(), me=lambda: SERVER, limits=Limits(requests_in_flight_max=1))
    client = Raw(await server.listen("127.0.0.1", 0))
    await client.connect()
    client.send(write(1, ms))
    await async_until(lambda: server.service)
    yield server, client, server.service.pop()
    client.writer.transport.abort()
    await server.drain(grace_s=0)


def write(request_id, ms=None):
    return Write(request_id, 0, 0, ms, None, 0, PUT, [b"k"], [b"v"])


async def test_a_wait_frees_the_slot_and_the_room_for_the_reply():
    async with one_write() as (server, _, opened):
        assert opened.reserve_reply(MIB) and server.memory.used_bytes == MIB
        opened.wait(None)
        assert not server.memory.used_bytes and not opened.connection._requests.at_limit(1)
        assert opened.resume() and opened.connection._requests.at_limit(1)


async def test_a_wait_ends_only_once():
    async with one_write() as (_, _, opened):
        ended = []
        opened.wait(lambda: ended.append("resumed"), longest_s=0)
        assert opened.resume()
        opened.wait(lambda: ended.append("late"), longest_s=0)
        await async_until(lambda: ended)
        assert ended == ["late"] and not opened.resume()


async def test_a_write_behind_unread_replies_is_refused_and_never_starts():
    async with one_write(ms=300) as (server, client, opened):
        opened.connection.pause_writing()
        assert opened.wait_for_reader()
        assert (await client.refusal()).code == "deadline_exceeded"
        opened.connection.resume_writing()
        client.send(write(2))
        await async_until(lambda: server.service)
        assert [each.request.id for each in server.service] == [2]


async def test_a_sweep_after_a_pause_leaves_a_write_that_waits_for_memory_to_its_refusal():
    async with one_write(ms=300) as (server, client, opened):
        server.memory.replies.limit = 0
        opened.wait_for_memory(MIB)
        opened.connection.sweep(opened.deadline + 1)
        assert (await client.refusal()).code == "overloaded"
        assert not opened.connection._requests.late


@pytest.mark.parametrize(("waited_s", "order"), [(20, [2, 1]), (40, [1, 2])])
async def test_new_requests_pass_a_postponed_one_only_for_a_third_of_its_time(waited_s, order):
    async with one_write(ms=60_000) as (server, client, old):
        old.connection.pause_writing()
        assert old.wait_for_reader()
        old.read_at -= waited_s
        client.send(write(2))
        await async_until(lambda: old.connection._bodies)
        old.connection.resume_writing()
        await async_until(lambda: len(server.service) == 2)
        assert [each.request.id for each in server.service] == order
