"""What one peer may cost a server: requests in flight, answers it does not read, connections, idleness."""

import asyncio

import pytest

from shardkv.errors import OutcomeUnknown
from shardkv.limits import MIB, Limits
from shardkv.transport.serving import server as server_module
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op
from tests.worlds.echo_server import Raw, call, serve, world
from tests.worlds.waiting import async_until


async def test_bytes_in_flight_are_bounded_and_go_on_when_answered() -> None:
    server, service, client = await serve(Limits(bytes_in_flight_max=100_000))
    for number in range(1, 11):
        client.send(call(Op.META_READ, b"x" * 30_000, request_id=number))
    await async_until(lambda: len(service.held) >= 4)
    await asyncio.sleep(0.05)
    assert len(service.held) == 4
    answered = 0
    while answered < 10:
        await async_until(lambda: service.held)
        connection, request_id = service.held.pop(0)
        connection.reply(request_id, None)
        await client.answer()
        answered += 1
    await server.drain(grace_s=0)


async def test_a_peer_that_reads_late_is_served_no_faster_than_it_reads() -> None:
    limits = Limits(output_bytes_max=16 * MIB, bytes_in_flight_max=16 * MIB, frame_bytes_max=MIB)
    server, service, client = await serve(limits)
    value = b"x" * 200_000
    service.on_call = lambda opened, call: opened.reply(value)  # type: ignore[method-assign]
    client.send(*(call(Op.SCAN, request_id=number) for number in range(1, 201)))
    (connection,) = server.connections
    transport = connection._transport
    assert transport is not None
    await async_until(lambda: transport.get_write_buffer_size())
    await asyncio.sleep(0.05)
    assert transport.get_write_buffer_size() < 10 * MIB
    assert connection._bodies
    for _ in range(200):
        await client.answer()
    await server.drain(grace_s=0)


async def test_a_peer_that_leaves_too_much_unread_is_closed() -> None:
    server, service, client = await serve(Limits(output_bytes_max=MIB, frame_bytes_max=MIB))
    client.send(*(call(Op.META_READ, request_id=number) for number in range(1, 16)))
    await async_until(lambda: len(service.held) == 15)
    for connection, request_id in service.held:
        connection.reply(request_id, b"x" * 800_000)
    await async_until(lambda: service.closed)
    await server.drain(grace_s=0)


async def test_one_connection_too_many_is_told_so_and_closed() -> None:
    server, _, first = await serve(Limits(connections_max=1))
    second = Raw(first.port)
    second.reader, second.writer = await asyncio.open_connection("127.0.0.1", first.port)
    second.send(call(Op.HELLO, Identity("client", "second").hello()))
    assert (await second.refusal()).code == "overloaded"
    assert await second.reader.read() == b""
    first.send(call(Op.PING))
    await first.answer()
    await server.drain(grace_s=0)


async def test_who_says_nothing_for_long_is_closed_unless_an_answer_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "SWEEP_INTERVAL_S", 0.02)

    server, service, waiting = await serve(Limits(idle_timeout_ms=500))
    waiting.send(call(Op.META_READ))
    silent = Raw(waiting.port)
    await silent.connect()
    async with asyncio.timeout(30):
        assert await silent.reader.read() == b""
    await asyncio.sleep(0.1)
    connection, request_id = service.held[0]
    connection.reply(request_id, None)
    await waiting.answer()
    await server.drain(grace_s=0)


async def test_what_a_server_refused_a_connection_for_reaches_those_who_waited() -> None:
    async with world() as w, w.peer(Identity("client", "test")) as peer:
        waiting = asyncio.create_task(peer.call(Op.META_READ, None, timeout_s=5))
        await async_until(lambda: w.service.held)
        with pytest.raises(OutcomeUnknown, match="the limit here is 100000 bytes"):
            await peer.call(Op.COUNT, b"k" * 200_000, timeout_s=5)
        with pytest.raises(OutcomeUnknown, match="the limit here is 100000 bytes"):
            await waiting
