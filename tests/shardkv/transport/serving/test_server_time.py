"""What time does to a server's requests and connections: deadlines, late answers, drains, and a sweep that goes on."""

import asyncio

import pytest

from shardkv.limits import Limits
from shardkv.servers.metadata.store import wall_ms
from shardkv.transport.serving import server as server_module
from shardkv.wire.frames import Refused, Values, Write
from shardkv.wire.messages import Kind, Op, decode_any
from tests.worlds.echo_server import call, read, serve
from tests.worlds.waiting import async_until


@pytest.fixture(autouse=True)
def quick_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "SWEEP_INTERVAL_S", 0.02)


async def test_a_late_answer_is_never_taken_for_that_of_another_request() -> None:
    server, service, client = await serve()
    client.send(call(Op.META_READ, ms=30))
    assert (await client.refusal()).code == "deadline_exceeded"
    client.send(call(Op.META_READ))
    assert (await client.refusal()).id == 0
    connection, request_id = service.held[0]
    connection.reply(request_id, b"late")
    assert not client.replies
    await server.drain(grace_s=0)


async def test_an_id_is_free_again_once_its_work_has_really_ended() -> None:
    server, service, client = await serve()
    client.send(call(Op.META_READ, ms=30))
    await client.refusal()
    connection, request_id = service.held[0]
    connection.reply(request_id, b"late")
    client.send(call(Op.PING))
    reply = await client.answer()
    assert (reply.id, decode_any(reply.payload)) == (1, None)
    await server.drain(grace_s=0)


async def test_a_write_that_ran_out_of_time_is_unknown_and_a_read_is_not() -> None:
    server, service, client = await serve()
    service.handle = lambda batch: None  # type: ignore[method-assign]
    client.send(Write(1, 0, 0, 30, None, 0, Kind.PUT, [b"k"], [b"v"]), read(2, ms=30))
    client.send(call(Op.DELETE_RANGE, request_id=3, ms=30), call(Op.COUNT, request_id=4, ms=30))
    codes = {reply.id: reply.code for reply in [await client.refusal() for _ in range(4)]}
    assert codes == {1: "outcome_unknown", 2: "deadline_exceeded", 3: "outcome_unknown", 4: "deadline_exceeded"}
    await server.drain(grace_s=0)


async def test_a_request_that_waited_past_its_deadline_is_not_begun(monkeypatch) -> None:
    monkeypatch.setattr("shardkv.transport.serving.frame_connection.STALL_S", 60)
    server, service, client = await serve(Limits(requests_in_flight_max=1))
    client.send(call(Op.META_READ, request_id=1), call(Op.META_READ, request_id=2, ms=50))
    await async_until(lambda: service.held)
    await asyncio.sleep(0.1)
    connection, request_id = service.held[0]
    connection.reply(request_id, None)
    replies = {reply.id: reply for reply in [await client.reply(), await client.reply()]}
    late = replies[2]
    assert isinstance(late, Refused)
    assert late.code == "deadline_exceeded"
    assert len(service.held) == 1
    await server.drain(grace_s=0)


async def test_a_drain_waits_until_what_was_answered_is_sent() -> None:
    server, _, client = await serve()
    client.send(*(call(Op.SCAN, request_id=number) for number in range(1, 101)))
    (connection,) = server.connections
    transport = connection._transport
    assert transport is not None
    await async_until(lambda: transport.get_write_buffer_size() and connection.in_flight == 1)
    draining = asyncio.ensure_future(server.drain(grace_s=5))
    for _ in range(100):
        await client.answer()
    await draining
    assert transport.get_write_buffer_size() == 0


async def test_the_drain_does_not_end_before_the_last_byte_left() -> None:
    server, _, client = await serve()
    client.send(*(call(Op.SCAN, request_id=number) for number in range(1, 101)))
    (connection,) = server.connections
    transport = connection._transport
    assert transport is not None
    await async_until(lambda: transport.get_write_buffer_size() and connection.in_flight == 1)
    draining = asyncio.ensure_future(server.drain(grace_s=5))
    await asyncio.sleep(0.05)
    assert not draining.done()
    client.writer.close()
    await draining


async def test_a_failure_in_one_sweep_does_not_end_all_sweeping() -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    server, _, client = await serve()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server_module.ServerConnection, "sweep", lambda connection, now: 1 / 0)
        await asyncio.sleep(0.05)
    client.send(call(Op.META_READ, ms=30))
    assert (await client.refusal()).code == "deadline_exceeded"
    await server.drain(grace_s=0)


async def test_time_a_frame_lay_unread_counts_against_its_deadline() -> None:
    server, _, client = await serve()
    sent_now, sent_long_ago = read(1, ms=5000), read(2, ms=50)
    sent_now.clock, sent_long_ago.clock = wall_ms() << 16, wall_ms() - 10_000 << 16
    client.send(sent_now)
    await client.reply()
    await asyncio.sleep(0.6)
    client.send(sent_long_ago)
    assert (await client.refusal()).code == "deadline_exceeded"
    in_time = read(3, ms=400)
    in_time.clock = wall_ms() << 16
    client.send(in_time)
    assert isinstance(await client.reply(), Values)
    await server.drain(grace_s=0)


async def test_a_step_of_the_servers_clock_fails_no_call_on_an_idle_connection(monkeypatch) -> None:
    server, _, client = await serve()
    for number, deadline_ms in ((1, 5000), (2, 100)):
        request = read(number, ms=deadline_ms)
        request.clock = wall_ms() << 16
        client.send(request)
        assert isinstance(await client.reply(), Values)
        monkeypatch.setattr("shardkv.transport.serving.frame_connection.time_ns", lambda: (wall_ms() + 20_000) * 10**6)
        await asyncio.sleep(0.12 * (number == 1))
    await server.drain(grace_s=0)
