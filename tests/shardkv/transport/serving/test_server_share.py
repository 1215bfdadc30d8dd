"""What connections owe each other: turns, and room in the process; and peers too slow with their part."""

import asyncio
import itertools

import pytest

from shardkv.limits import MIB, Limits
from shardkv.transport import outbox
from shardkv.transport.serving import server as server_module
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call, encode_frame
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Context, Op, decode_any
from tests.worlds.echo_server import Raw, call, frame, serve
from tests.worlds.waiting import async_until


@pytest.fixture(autouse=True)
def quick_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "SWEEP_INTERVAL_S", 0.02)


def many(op: Op, numbers: range) -> list[Call]:
    return [call(op, request_id=number) for number in numbers]


async def test_a_flood_is_worked_in_turns_with_the_others() -> None:
    server, service, flood = await serve()
    other = Raw(flood.port)
    await other.connect()
    done = 0

    def work(opened: OpenRequest, request: Call) -> None:
        nonlocal done
        done += 1
        if done == 10:
            other.send(call(Op.STATUS))
        opened.reply(done)

    service.on_call = work  # type: ignore[method-assign]
    calls = many(Op.STATUS, range(1, 2001))
    flood.send(*calls)
    told = decode_any((await other.answer()).payload)
    assert told < 1000, "the other waited for the flood's end"
    for _ in calls:
        await flood.answer()
    await server.drain(grace_s=0)


@pytest.mark.parametrize(("role", "begun"), [("client", 10), ("router", 50)])
async def test_a_client_has_fewer_at_work_at_once_than_a_router(role: str, begun: int, monkeypatch) -> None:
    monkeypatch.setattr("shardkv.transport.serving.frame_connection.STALL_S", 60)
    server, service, first = await serve(Limits(client_requests_in_flight_max=10))
    peer = Raw(first.port)
    await peer.connect(call(Op.HELLO, Identity(role, "r").hello(), request_id=0))
    peer.send(*many(Op.META_READ, range(1, 51)))
    await async_until(lambda: len(service.held) == begun)
    await asyncio.sleep(0.02)
    assert len(service.held) == begun
    await server.drain(grace_s=0)


async def test_a_full_process_refuses_those_who_fill_it_and_serves_the_others() -> None:
    server, service, flood = await serve(Limits(process_requests_in_flight_max=10))
    modest = Raw(flood.port)
    await modest.connect()
    flood.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: server.admission.is_overloaded)
    flood.send(call(Op.META_READ, request_id=99))
    refused = await flood.refusal()
    assert (refused.id, refused.code) == (99, "overloaded")
    assert 20 <= refused.detail["retry_after_ms"] <= 5000
    modest.send(call(Op.PING))
    await modest.answer()
    for connection, request_id in service.held:
        connection.reply(request_id, None)
    for _ in range(15):
        await flood.answer()
    await async_until(lambda: not server.admission.is_overloaded)
    flood.send(call(Op.PING, request_id=99))
    await flood.answer()
    await server.drain(grace_s=0)


async def test_a_full_process_registers_contexts_for_what_comes_after() -> None:
    server, service, flood = await serve(Limits(process_requests_in_flight_max=10))
    flood.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: server.admission.is_overloaded)
    flood.send(call(Op.CONTEXT, Context(1, "orders", None, None), request_id=99))
    await flood.answer()
    assert service.held[0][0].contexts[1].keyspace == "orders"
    await server.drain(grace_s=0)


async def test_a_pause_during_a_check_of_the_load_does_not_delay_the_next(monkeypatch) -> None:
    minutes = itertools.count(step=60)
    monkeypatch.setattr(server_module, "monotonic", lambda: next(minutes))
    server, service, flood = await serve(Limits(process_requests_in_flight_max=10))
    flood.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: server.admission.is_overloaded)
    for connection, request_id in service.held:
        connection.reply(request_id, None)
    await async_until(lambda: not server.admission.is_overloaded)
    await server.drain(grace_s=0)


async def test_unfinished_frames_are_finished_one_by_one_when_they_fill_the_process(monkeypatch) -> None:
    server, _, first = await serve(Limits(process_bytes_in_flight_max=8 * MIB))
    clients = [first, *(Raw(first.port) for _ in range(4))]
    for client in clients[1:]:
        await client.connect()
    ping = frame(call(Op.PING, bytes(16 * MIB)))
    with monkeypatch.context() as unmeasured:  # or the time of the first check would decide how much has arrived
        unmeasured.setattr(server.admission, "update", lambda *_: None)
        for client in clients:
            client.writer.write(ping[: 9 * MIB])
        await async_until(lambda: all(each.unfinished_bytes > 8 * MIB for each in server.connections))
    await async_until(lambda: server.admission.is_overloaded)
    for client in clients:
        client.writer.write(ping[9 * MIB : -1])
    await async_until(lambda: server.finishing.unfinished_bytes >= 16 * MIB)
    await async_until(lambda: sum(each._reading for each in server.connections) == 1)
    assert sum(each.unfinished_bytes for each in server.connections) < 60 * MIB
    for client in clients:
        client.writer.write(ping[-1:])
    for client in clients:
        await client.answer()
    await server.drain(grace_s=0)


async def test_a_frame_in_drops_is_given_up() -> None:
    server, _, slow = await serve(Limits(frame_timeout_ms=100))
    ping = frame(call(Op.PING))
    for _ in range(2):
        slow.writer.write(ping)
        await slow.answer()
    await asyncio.sleep(0.15)
    slow.writer.write(encode_frame(bytes(2000))[:5])
    for _ in range(1000):
        slow.writer.write(b"\0")
        await asyncio.sleep(0.01)
        if not server.connections:
            break
    else:
        raise AssertionError("a frame that never ends was waited for")
    refused = await slow.refusal()
    assert refused.id == 0
    assert "not complete within 100 ms" in refused.message
    await server.drain(grace_s=0)


async def test_frames_that_keep_coming_are_no_frame_that_never_ends() -> None:
    server, _, client = await serve(Limits(frame_timeout_ms=500))
    ping = frame(call(Op.PING))
    client.writer.write(ping[:9])
    for _ in range(60):  # more than twice the timeout
        client.writer.write(ping[9:] + ping[:9])
        await client.answer()
        await asyncio.sleep(0.02)
    await server.drain(grace_s=0)


async def test_who_takes_nothing_of_what_waits_for_it_is_cut_off() -> None:
    server, service, client = await serve(Limits(output_timeout_ms=150, frame_bytes_max=MIB))
    transport = client.writer.transport
    transport.pause_reading()  # type: ignore[attr-defined]
    client.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: len(service.held) == 15)
    for connection, request_id in service.held:
        connection.reply(request_id, bytes(800_000))
    await async_until(lambda: service.closed)
    await server.drain(grace_s=0)


async def test_a_refused_peer_that_does_not_read_why_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "LINGER_S", 0.05)

    server, service, client = await serve(Limits(frame_bytes_max=MIB))
    client.writer.transport.pause_reading()  # type: ignore[attr-defined]
    client.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: len(service.held) == 15)
    for connection, request_id in service.held:
        connection.reply(request_id, bytes(800_000))
    client.writer.write(b"\xff\xff\xff\xff" + bytes(100))
    await async_until(lambda: server.lingering)
    assert not server.connections
    await async_until(lambda: not server.lingering)
    await server.drain(grace_s=0)


async def test_who_is_refused_while_it_sends_can_still_read_why() -> None:
    server, _, client = await serve()
    client.writer.write(b"\xff\xff\xff\xff" + bytes(8 * MIB))
    await client.writer.drain()
    assert (await client.refusal()).code == "frame_too_large"
    assert await client.reader.read() == b""
    assert not server.connections
    client.writer.close()
    await async_until(lambda: not server.lingering)
    await server.drain(grace_s=0)


async def test_replies_nobody_reads_are_bounded_for_the_process_too() -> None:
    limits = Limits(process_bytes_in_flight_max=8 * MIB, frame_bytes_max=MIB)
    server, service, first = await serve(limits)
    clients = [first, *(Raw(first.port) for _ in range(5))]
    for client in clients[1:]:
        await client.connect()
    for client in clients:
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        client.send(*many(Op.META_READ, range(1, 16)))
    await async_until(lambda: len(service.held) == 90)
    for connection, request_id in service.held:
        connection.reply(request_id, bytes(800_000))
    await async_until(lambda: service.closed and not server.admission.over_unread_limit)
    assert server.connections
    await server.drain(grace_s=0)


@pytest.mark.parametrize("modest_callers", [1, 16])
async def test_others_go_before_bulk_callers_without_starving_them(modest_callers: int) -> None:
    server, order = server_module.Server(None, me=lambda: Identity("node", "n")), []

    class Busy:
        has_priority, is_queued = False, True

        def __init__(self, *, is_bulk: bool) -> None:
            self.is_bulk = is_bulk

        def collect(self, batch: list, now: float, wall: int) -> int:
            order.append(self)
            self.is_queued = len(order) < 500
            return 100 if self.is_bulk else 1000

    bulk, modest = [Busy(is_bulk=True) for _ in range(32)], [Busy(is_bulk=False) for _ in range(modest_callers)]
    for connection in bulk + modest:
        server.add_ready(connection)
    await async_until(lambda: len(order) >= 500)
    assert order.index(modest[0]) <= 1
    assert {*order[:500]} == {*bulk, *modest}
    if modest_callers == 1:
        assert order.count(modest[0]) > 500 / (2 + server_module.BULK_TURNS_PER_TICK)
