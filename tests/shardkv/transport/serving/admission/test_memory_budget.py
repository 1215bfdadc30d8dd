"""Large frames and replies wait for memory, and keep nothing else waiting."""

import asyncio
import random
import socket
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import Mock

import pytest

from shardkv.base.hybrid_clock import COUNTER_BITS
from shardkv.base.sizing import request_bytes
from shardkv.limits import MIB, Limits
from shardkv.transport.channel import sender_clock
from shardkv.transport.serving.admission import frame_gate, memory_budget
from shardkv.transport.serving.admission.memory_budget import MemoryGrant, MemoryPool
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.server import Server
from shardkv.wire.checks import PUT
from shardkv.wire.frames import LARGE_BYTES, FrameDecoder, Read, Values, Write, Written, encode, head_fields
from shardkv.wire.messages import Op
from tests.worlds.echo_server import HELLO, SERVER, Raw, call, frame, read
from tests.worlds.spills import spill_space
from tests.worlds.waiting import async_until

POOL_BYTES = MIB


class Holding:
    """Holds all writes. The key of a read is the size of its value."""

    def __init__(self):
        self.writes = []
        self.requests = []
        self.built = 0

    def handle(self, batch):
        for opened in batch:
            connection, request = opened.connection, opened.request
            if not isinstance(request, Read):
                self.requests.append((request, opened.deadline))
                self.writes.append(partial(connection.answer, Written(request.id, 0)))
            elif opened.reserve_reply(size := int(request.keys[0])):
                self.built += 1
                connection.answer(Values(request.id, 0, [bytes(size)]))

    def on_closed(self, connection):
        pass


@pytest.fixture(autouse=True)
def no_reviews(monkeypatch):
    monkeypatch.setattr(memory_budget, "POLLS_PER_REVIEW", 10**9)
    monkeypatch.setattr(frame_gate, "PAUSE_S", 0.01)


@asynccontextmanager
async def serving(peers, **limits):
    server = Server(Holding(), me=lambda: SERVER, limits=Limits(**limits))
    server.memory.resize(256 * MIB, POOL_BYTES)
    port = await server.listen("127.0.0.1", 0)
    clients = [Raw(port) for _ in range(peers)]
    for client in clients:
        await client.connect()
    yield server, *clients
    for client in clients:
        client.writer.transport.abort()
    await async_until(lambda: not server.connections)
    assert (server.memory.used_bytes, server.memory.waiting) == (0, 0)
    await server.drain(grace_s=0)


def put(key, size=2 * POOL_BYTES, *, request_id=1, ms=None):
    return Write(request_id, 0, 0, ms, None, 0, PUT, [key], [bytes(size)])


@pytest.mark.parametrize("piece_bytes", [3, 100, 40_000, 10**6])
def test_a_decoder_skips_and_delays_frames_however_they_arrive(piece_bytes):
    requests = [put(b"k", size, request_id=number) for number, size in enumerate([LARGE_BYTES, 1, LARGE_BYTES, 1], 300)]
    verdicts = {300: [None, False], 302: [None, True]}
    decoder = FrameDecoder(MIB, lambda head, _: verdicts[head_fields(head, 2)[0][1]].pop(0))
    data = frame(*requests)
    pieces = [data[at : at + piece_bytes] for at in range(0, len(data), piece_bytes)]
    skipped = []
    decoder.on_skipped = skipped.append
    assert [body for piece in [*pieces, b"", b""] for body in decoder.feed(piece)] == [*map(encode, requests[1:])]
    assert not decoder.held_bytes
    assert b"".join(skipped) == encode(requests[0])


async def test_a_frame_without_memory_keeps_its_turn_and_delays_nothing_behind_it(monkeypatch):
    monkeypatch.setattr(memory_budget, "INVITED_S", 60)
    async with serving(3) as (server, first, second, third):
        writes = server.service.writes
        first.send(put(b"a"))
        await async_until(lambda: writes)
        second.send(put(b"b"), call(Op.PING, request_id=2), read(3, b"100000"))
        assert {(await second.reply()).id for _ in range(2)} == {2, 3}
        assert server.memory.requests.used_bytes < 3 * POOL_BYTES
        writes.pop()()
        assert (await second.refusal()).detail["resend"]
        first.send(put(b"newer"))
        await async_until(lambda: server.memory.waiting)
        third.send(put(b"b"))  # as from another connection of a pool
        await async_until(lambda: writes)
        writes.pop()()
        assert isinstance(await third.reply(), Written)


async def test_a_short_wait_needs_no_second_transfer(monkeypatch):
    monkeypatch.setattr(frame_gate, "PAUSE_S", 60)
    async with serving(1) as (server, client):
        client.send(put(b"a"), put(b"b", request_id=2))
        await async_until(lambda: server.memory.waiting)
        for _ in range(2):
            await async_until(lambda: len(server.service.writes) == 1)
            server.service.writes.pop()()
            assert isinstance(await client.reply(), Written)


async def test_a_frame_that_never_finds_room_is_refused():
    async with serving(1) as (server, client):
        client.send(put(b"a"), put(b"b", request_id=2, ms=50))
        refusal = await client.refusal()
        assert (refusal.id, refusal.code, refusal.detail["behind"]) == (2, "overloaded", "memory")
        assert len(server.service.writes) == 1


async def test_the_clusters_own_traffic_does_not_wait():
    async with serving(1) as (server, peer):
        next(iter(server.connections)).has_priority = True
        peer.send(put(b"a"), put(b"b", request_id=2))
        await async_until(lambda: len(server.service.writes) == 2)


async def test_a_large_reply_is_built_only_when_the_last_one_was_read():
    async with serving(2) as (server, slow, other):
        slow.send(read(1, b"16000000"))
        await async_until(lambda: server.service.built)
        other.send(read(1, b"100000"), read(2, b"10"))
        assert (await other.reply()).id == 2
        assert (server.service.built, server.memory.waiting) == (2, 1)
        await slow.reply()
        assert (await other.reply()).values == [bytes(100_000)]


async def test_room_for_one_reply_invites_only_one_call(monkeypatch):
    monkeypatch.setattr(memory_budget, "INVITED_S", 60)
    async with serving(1) as (server, client):
        holder = MemoryGrant(server.memory.replies, None)
        assert holder.take(POOL_BYTES)
        client.send(*(read(number, b"%d" % POOL_BYTES) for number in range(1, 6)))
        await async_until(lambda: server.memory.waiting == 5)
        invited = []
        server.service.handle = invited.extend
        holder.release()
        await async_until(lambda: invited)
        assert (len(invited), server.memory.waiting) == (1, 4)


@pytest.mark.parametrize("kind", ["reader", "sender"])
async def test_without_a_disk_one_slow_peer_is_set_aside_and_the_next_makes_way(kind, monkeypatch):
    monkeypatch.setattr(frame_gate, "PAUSE_S", 60)
    data = frame(read(1, b"16000000")) if kind == "reader" else frame(put(b"a"))[:1000]
    async with serving(3) as (server, *peers):
        pool = server.memory.replies if kind == "reader" else server.memory.requests
        peers[0].writer.write(data)
        await async_until(lambda: pool.used_bytes)
        size = pool.used_bytes
        peers[1].writer.write(data)
        await async_until(lambda: pool.review() or pool.used_bytes > size)
        for _ in range(5):
            pool.review()
            await asyncio.sleep(0)
        assert len(server.connections) == 3, "no call waits for them"
        peers[2].writer.write(data)
        await async_until(lambda: pool.review() or len(server.connections) == 2)
        await async_until(lambda: not pool.waiting)
        assert sorted(each.number for each in server.connections) == [1, 3]


async def test_a_small_call_passes_large_ones_that_wait():
    pool, order = MemoryPool(), []
    pool.limit = 10
    holder = MemoryGrant(pool, None)
    assert holder.take(1000), "the largest call proceeds"
    for name, size in [("large", 1000), ("larger", 2000), ("small", 5)]:
        grant = MemoryGrant(pool, None)
        assert not grant.take(size)
        pool.wait(grant, size, name, partial(order.append, name))
    holder.release()
    await asyncio.sleep(0)
    assert order == ["small", "large"]


async def test_requests_in_the_waiting_room_leave_their_slots(monkeypatch):
    monkeypatch.setattr("shardkv.transport.serving.frame_connection.STALL_S", 60)
    monkeypatch.setattr("shardkv.transport.serving.admission.wait_queue.PASSING_MAX", 0)
    async with serving(1, requests_in_flight_max=4) as (server, client):
        server.waiting_room.set_stage("reads", Stage("reads", 0))
        client.send(*(read(number, b"1") for number in range(1, 30)), call(Op.PING, request_id=99))
        assert (await client.answer()).id == 99


async def test_a_read_of_many_keys_does_not_wait_behind_writes():
    async with serving(2) as (server, writer, reader):
        writer.send(put(b"a"))
        await async_until(lambda: server.service.writes)
        reader.send(Read(1, 0, 0, 2000, [b"1".zfill(60)] * 1000))
        assert isinstance(await reader.reply(), Values)


async def test_without_a_disk_steady_slow_senders_stay_connected(monkeypatch):
    monkeypatch.setattr(frame_gate, "PAUSE_S", 60)
    async with serving(3) as (server, *peers):
        pool = server.memory.requests
        for peer in peers:
            peer.writer.write(frame(put(b"a", 8 * MIB))[:1000])
        await async_until(lambda: len(pool.waiting) == 2)
        for _ in range(12):
            for connection in server.connections:
                if connection.memory.arriving:
                    connection.data_received(bytes(125_000))
            pool.review()
            await asyncio.sleep(0)
        assert (len(server.connections), len(pool.waiting)) == (3, 1)


async def test_the_progress_of_a_reader_shows_before_the_kernel_takes_more():
    async with serving(0) as (server,):
        with socket.socket() as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
            peer.connect(server.port_sockets()[0].getsockname())
            peer.sendall(frame(HELLO, read(1, b"16000000")))
            await async_until(lambda: server.service.built)
            (connection,) = server.connections
            before = connection.read_bytes
            peer.setblocking(False)
            received = 0
            while received < 125_000:
                received += len(await server.loop.sock_recv(peer, 10_000))
            await async_until(lambda: connection.read_bytes - before > memory_budget.STEADY_BYTES, 3)


@pytest.mark.parametrize(("budget_bytes", "is_short"), [(64 * MIB, True), (4096 * MIB, False)])
async def test_waits_are_a_shortage_only_if_more_memory_would_help(budget_bytes, is_short):
    server = Server(Holding(), me=lambda: SERVER)
    server.limit_memory(budget_bytes)
    pool = server.memory.requests
    for caller in range(50):
        pool.wait(MemoryGrant(pool, None), MIB, caller, lambda: None)
    assert (server.meter.pressure() is not None) == is_short


async def test_slow_senders_leave_their_room_to_others_and_finish(tmp_path, monkeypatch):
    monkeypatch.setattr(frame_gate, "PAUSE_S", 60)
    request = Write(1, 0, 0, None, None, 0, PUT, [b"slow"], [random.randbytes(POOL_BYTES)])
    data = frame(request, call(Op.PING, request_id=2))
    async with serving(4) as (server, other, *slow):
        pool, writes = server.memory.requests, server.service.writes
        pool.spill_space = spill_space(tmp_path)
        for peer in slow:
            peer.writer.write(data[:100_000])
        await async_until(lambda: sum(bool(each.unfinished_bytes) for each in server.connections) == 3)
        other.send(put(b"other"))
        await async_until(lambda: writes)
        for peer in slow:
            peer.writer.write(data[100_000:])
            assert (await peer.answer()).id == 2
        for _ in range(4):
            await async_until(lambda: len(writes) == 1)
            writes.pop()()
        assert server.service.requests[1:] == [(request, None)] * 3


@pytest.mark.parametrize("is_closed", [False, True])
async def test_slow_readers_leave_their_room_to_others_and_finish(tmp_path, is_closed):
    async with serving(3) as (server, other, *slow):
        server.memory.replies.spill_space = spill_space(tmp_path)
        transports = {each: each._transport for each in server.connections}
        for transport in transports.values():
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 100_000)
        for peer in slow:
            peer.send(read(1, b"3000000"), read(2, b"7"))
        await async_until(lambda: server.service.built == 4)
        other.send(read(1, b"200000"))
        assert (await other.reply()).values == [bytes(200_000)]
        assert sum(each.load().bytes for each in server.connections) < 200_000
        for connection in transports if is_closed else ():
            connection.close()
        for peer in slow:
            assert {(await peer.reply()).values[0] for _ in range(2)} == {bytes(3_000_000), bytes(7)}
        await async_until(lambda: all(each._transport is transports[each] for each in server.connections))
        await async_until(lambda: len(server.connections) == (0 if is_closed else 3))
        assert all(each.writable for each in server.connections)


@pytest.mark.parametrize(
    ("role", "memory_mib", "is_ample"), [("node", 4096, True), ("router", 2112, True), ("node", 768, False)]
)
async def test_with_ample_memory_nobody_is_disconnected_or_refused(role, memory_mib, is_ample):
    server = Server(Holding(), me=lambda: SERVER)
    server.limit_memory(request_bytes(memory_mib * MIB, role), request_copies=3)
    pool, stalled = server.memory.requests, Mock(moved_bytes=lambda _: 0)
    grants = [MemoryGrant(pool, stalled) for _ in range(16)]
    for grant in grants:
        pool.resize(grant, 16 * MIB)
    pool.wait(MemoryGrant(pool, None), MIB, "other", lambda: None)
    for _ in range(10):
        pool.review()
    assert stalled.evict.called != is_ample
    assert all(map(pool.may_stall, grants)) == is_ample


async def test_a_frame_from_a_file_is_not_started_if_it_has_expired_in_the_socket(tmp_path, monkeypatch):
    monkeypatch.setattr(frame_gate, "PAUSE_S", 60)
    async with serving(2) as (server, other, slow):
        server.memory.requests.spill_space = spill_space(tmp_path)
        expired = put(b"b", request_id=2, ms=60_000)
        expired.clock = sender_clock() - (100_000 << COUNTER_BITS)
        for connection in server.connections:  # as if the server had been frozen for 100 s
            connection._stale_frames.lag_ms = 0
            connection._stale_frames.on_time_at -= 100
        data = frame(expired)
        slow.writer.write(data[:1000])
        await async_until(lambda: server.memory.requests.used_bytes)
        other.send(put(b"a"))
        await async_until(lambda: server.service.writes)
        slow.writer.write(data[1000:])
        await async_until(lambda: server.memory.waiting)
        server.service.writes.pop()()
        assert isinstance(await other.reply(), Written)
        assert (await slow.refusal()).code == "deadline_exceeded"
