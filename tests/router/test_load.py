"""A router under load, in front of a node that the test plays: memory, turns, and clients that do not retry."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest

from shardkv.errors import Overloaded
from shardkv.limits import DEFAULT_LIMITS, MIB, Limits
from shardkv.servers.config import RouterSection
from shardkv.transport.serving.admission import memory_budget
from shardkv.transport.serving.admission.memory_budget import MemoryGrant
from shardkv.transport.serving.admission.stages import Stage
from shardkv.transport.serving.server import Server
from shardkv.wire.checks import PUT
from shardkv.wire.frames import Read, Values, Write
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, Page, ScanRequest
from shardkv_router.bulk_window import BulkWindow
from shardkv_router.client_request import ClientRequest
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.cursors import Cursors
from shardkv_router.protocols.recognizer import Recognizer
from shardkv_router.protocols.redis.server import RedisServer
from shardkv_router.service import RouterService
from tests.router.world import Caller, Node, hold, read, reply_ok, router_world, write
from tests.worlds.echo_server import Raw, call
from tests.worlds.spills import spill_space
from tests.worlds.waiting import async_until

LARGE = b"v" * 300_000
NARROW = Limits(bytes_in_flight_max=100_000)
"""The window for bulk writes holds one."""


@pytest.fixture(autouse=True)
def no_reviews(monkeypatch):
    monkeypatch.setattr(memory_budget, "POLLS_PER_REVIEW", 10**9)


@asynccontextmanager
async def routing(*nodes, limits=DEFAULT_LIMITS, **options):
    me = partial(Identity, "router", "router-1")
    async with router_world(*nodes, shards=len(nodes), limits=limits) as world:
        service = RouterService(world.forwarder, world.scanner, world.snapshots, DEFAULT_LIMITS, dict)
        backend = ProtocolBackend(RouterSection(**options), None, Cursors(me))
        service.update(world.topology)
        backend.update(world.topology)
        server = Server(service, me=me)
        server.memory.resize(256 * MIB, MIB)
        server.new_connection = partial(Recognizer, backend, RedisServer(me, backend, DEFAULT_LIMITS, None))
        yield server, await server.listen("127.0.0.1", 0)
        await async_until(lambda: not server.memory.used_bytes)
        await server.drain(grace_s=0)


def fill(pool):
    grant = MemoryGrant(pool, None)
    grant.take(pool.limit)
    return grant


def resp(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def line(**fields):
    return json.dumps(fields).encode() + b"\n"


def large_values(node, connection, request):
    if isinstance(request, Read):
        connection.answer(Values(request.id, 0, [LARGE if key == b"large" else key for key in request.keys]))
    else:
        connection.reply(request.id, Page([b"large"], [LARGE], None, [1]))


@pytest.mark.parametrize(
    "request_", [Read(1, 0, 0, None, [b"large"]), call(Op.SCAN, ScanRequest(b"", None, False, False, 9, MIB, None))]
)
async def test_a_reply_without_room_is_requested_again_and_delays_no_small_one(request_):
    async with routing(Node("node-1", large_values)) as (server, port):
        taken, client = fill(server.memory.replies), Raw(port)
        await client.connect()
        client.send(request_, Read(2, 0, 0, None, [b"small"]))
        assert (await client.reply()).id == 2
        await async_until(lambda: server.memory.waiting == 1)
        taken.release()
        reply = await client.reply()
        assert (reply if isinstance(reply, Values) else Page.decode(reply.payload)).values == [LARGE]


@pytest.mark.parametrize(
    "command", [resp(b"SET", b"a", LARGE * 9), line(command="put", key="a", value="v" * 2 * MIB)], ids=["redis", "json"]
)
async def test_a_long_command_stays_unread_until_there_is_room(command):
    async with routing(node := Node("node-1")) as (server, port):
        taken = fill(server.memory.requests)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(command)
        await async_until(lambda: server.memory.waiting)
        await asyncio.sleep(0.02)
        assert not node.asked and sum(each.load().bytes for each in server.connections) < MIB
        taken.release()
        assert b"ok" in (await reader.readline()).lower()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (resp(b"GET", b"a"), b"$1"),
        (resp(b"SET", b"a", b"1"), b"+OK"),
        (resp(b"SET", b"a", b"1") + resp(b"SET", b"b", b"1"), b"+OK"),
        (resp(b"KEYS", b"*"), b"*1"),
        (line(command="put", key="a", value=1), b'{"status": "ok"'),
    ],
)
async def test_a_client_that_does_not_retry_waits_for_a_node_that_is_behind(command, expected):
    attempts = count()

    def behind_at_first(node, connection, request):
        if next(attempts) < 3:
            connection.fail(request.id, Overloaded("Behind.", detail={"behind": "reads"}))
        else:
            reply_ok(node, connection, request)

    async with routing(Node("node-1", behind_at_first)) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(command)
        assert (await reader.readline()).startswith(expected)


@pytest.mark.long
async def test_a_command_that_a_busy_node_starts_late_gets_its_whole_timeout():
    async with routing(node := Node("node-1", hold), command_timeout_ms=2000) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(resp(b"SET", b"a", b"1"))
        await async_until(lambda: node.asked)
        node.connection.fail(node.asked[0].id, Overloaded("Behind.", detail={"behind": "writes"}))
        await asyncio.sleep(2.1)
        node.answers = reply_ok
        node.answer_held()
        assert await reader.readline() == b"+OK\r\n"


@pytest.mark.long
async def test_a_nodes_refusal_arrives_before_the_router_gives_up():
    async with router_world(node := Node("node-1")) as world:
        node.server.waiting_room.set_stage("writes", Stage("writes", 0))
        long = write(b"a")
        long.values = [bytes(10_000)]  # a small one would pass the full stage (O2)
        (caller,) = world.send(long, timeout_s=2)
        assert type(await caller.error()) is Overloaded


async def test_a_frame_that_a_node_has_skipped_is_sent_again():
    async with router_world(node := Node("node-1")) as world:
        node.server.memory.resize(256 * MIB, MIB)
        taken, large = fill(node.server.memory.requests), write(b"a")
        large.values = [LARGE]
        writer, reader = world.send(large, read(b"a"))
        await reader.answered()
        assert not writer.answers
        taken.release()
        assert not (await writer.answered()).problems
        assert [*map(type, node.asked)] == [Read, Write]


def test_the_window_for_bulk_writes_shrinks_to_what_its_node_has_room_for():
    window = BulkWindow(DEFAULT_LIMITS)
    for number in range(100):
        window.waiting.add("caller", MIB, number)
    for frame in window.release(0):
        window.on_sent(frame, MIB)
        window.on_ended(frame, 0, was_skipped=frame >= 4)
    assert len(window.release(0)) == 4


async def test_only_light_callers_share_a_frame_and_its_turn():
    async with router_world(node := Node("node-1", hold)) as world:
        callers = [(7, True), (8, False), (7, True), (9, False)]
        requests = []
        for number, is_heavy in callers:
            rows = read(b"%d" % number)
            requests.append(ClientRequest(Caller(rows, world.limits), rows, None, "default", 0, 0, number, is_heavy))
        world.forwarder.place([(request, None) for request in requests])
        await async_until(lambda: len(node.rows) == 4)
        assert {frame.ctx: frame.keys for frame in node.asked} == {7: [b"7", b"7"], 8: [b"8", b"9"]}


async def test_a_get_never_shares_the_frame_of_a_batch():
    async with router_world(node := Node("node-1", hold)) as world:
        requests = []
        for number, size in (7, 100), (8, 1), (9, 100), (10, 1), (11, 100), (11, 1):
            rows, is_heavy = read(*[b"%d" % each for each in range(size)]), number == 11
            requests.append(ClientRequest(Caller(rows, world.limits), rows, None, "default", 0, 0, number, is_heavy))
        world.forwarder.place([(request, None) for request in requests])
        await async_until(lambda: len(node.rows) == 303)
        assert [(frame.ctx, len(frame.keys)) for frame in node.asked] == [(7, 200), (8, 2), (11, 100), (11, 1)]


async def test_frames_that_wait_on_a_node_are_not_part_of_every_check():
    async with router_world(Node("node-1", hold)) as world:
        checked, check_frame = [], world.forwarder._check_frame
        world.forwarder._check_frame = lambda *arguments: checked.append(check_frame(*arguments))
        world.send(read(b"a"))
        for _ in range(10):
            world.forwarder._check()
        assert len(checked) == 1


async def test_a_command_that_has_timed_out_is_not_sent_again(monkeypatch):
    monkeypatch.setattr("shardkv_router.forwarding.PAUSE_INITIAL_S", 0)
    held = []

    def hold_first(node, connection, request):
        if held:
            reply_ok(node, connection, request)
        held.append(partial(connection.fail, request.id))

    async with routing(node := Node("node-1", hold_first)) as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(line(command="put", key="a", value="old"))
        await async_until(lambda: held)
        (connection,) = server.connections
        connection.sweep(server.loop.time() + 6)  # after a pause, the sweep can come before the forwarder's check
        assert b"error" in await reader.readline()
        held[0](Overloaded("Behind.", detail={"behind": "writes"}))
        for _ in range(3):
            writer.write(line(command="put", key="a", value="new"))
            assert b"ok" in await reader.readline()
        assert [b"old" in each.values[0] for each in node.asked] == [True, False, False, False]


async def redis_clients(server, port, number):
    """Return the reader, the writer and the router's connection of each."""
    clients = []
    for _ in range(number):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(resp(b"PING"))
        await reader.readline()
        clients.append((reader, writer, max(server.connections, key=lambda each: each.number)))
    return clients


def freeze(node):
    for connection in node.server.connections:
        connection.data_received = lambda data: None


@pytest.mark.parametrize("ending", ["left", "timed out"])
async def test_a_combined_write_is_not_renewed_for_a_member_that_has_ended(ending):
    async with routing(node := Node("node-1", hold)) as (server, port):
        (reader, _, staying), (_, _, ended) = clients = await redis_clients(server, port, 2)
        for key, connection in [(b"stays", staying), (b"ends", ended)]:
            connection.is_queued = True  # so that both have their turn in one tick
            connection.data_received(resp(b"SET", key, b"1") + resp(b"SET", key + b"2", b"1"))
            server.ready.append(connection)
        server.process_ready()
        await async_until(lambda: node.asked)
        assert len(node.asked[0].keys) == 2 * len(clients)
        if ending == "left":
            ended.eof_received()
        else:
            ended.sweep(server.loop.time() + 6)
        (frame,) = server.service._forwarder.in_flight
        combined = frame.row_slices[0][0]
        for request in (combined, *combined._members):
            request.deadline -= 6
            request._received_at -= 6
        node.answers = reply_ok
        frame(Overloaded("Behind.", detail={"behind": "writes"}))
        assert await reader.readline() == b"+OK\r\n"
        assert [each.keys for each in node.asked[1:]] == [[b"stays", b"stays2"]]


async def test_bulk_writes_for_a_frozen_node_end_after_one_timeout():
    async with routing(node := Node("node-1"), limits=NARROW, command_timeout_ms=100) as (server, port):
        clients = await redis_clients(server, port, 4)
        freeze(node)
        for _, _, connection in clients:
            connection.data_received(resp(b"SET", b"a", bytes(50_000)))
        while server.ready:
            server.process_ready()
        (window,) = server.service._forwarder.bulk.windows.values()
        assert window.waiting
        deadlines = {request: pytest.approx(request.deadline, abs=0.001) for (request, _), _ in window.waiting}
        assert [(await reader.readline())[:1] for reader, _, _ in clients] == [b"-"] * 4
        assert {request: request.deadline for request in deadlines} == deadlines


@pytest.mark.parametrize("is_parked", [False, True])
async def test_writes_for_a_frozen_node_leave_room_for_others(monkeypatch, is_parked):
    monkeypatch.setattr("shardkv_router.forwarding.WINDOW_CHECKS", 1)
    async with routing(frozen := Node("node-1"), Node("node-2"), limits=NARROW) as (server, port):
        client = Raw(port)
        await client.connect()
        freeze(frozen)
        forwarder = server.service._forwarder
        forwarder.parked_bytes_max = 4 * MIB
        forwarder.calls.links.peers["node-1"].writable = not is_parked
        monkeypatch.setattr("shardkv.transport.serving.admission.frame_gate.PAUSE_S", 60)
        for number, key in enumerate([b"a"] * 10 + [b"b"], 1):
            client.send(Write(number, 0, 0, None, None, 0, PUT, [key], [LARGE]))
        while (reply := await client.reply()).id != 11:
            assert reply.problems[0].code == Overloaded.code
        assert not reply.problems
        client.writer.close()


async def test_a_command_that_a_stalled_shard_has_no_room_for_is_sent_again(monkeypatch):
    monkeypatch.setattr("shardkv_router.forwarding.PARKED_RETRY_S", 0)
    async with routing(node := Node("node-1", hold)) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(resp(b"SET", b"a", LARGE))
        await async_until(lambda: node.asked)
        node.answers = reply_ok
        node.connection.fail(node.asked[0].id, Overloaded("No room.", detail={"stalled": True}))
        assert await reader.readline() == b"+OK\r\n"


@pytest.mark.parametrize(
    "command", [resp(b"SET", b"a", LARGE), line(command="put", key="a", value=LARGE.decode())], ids=["redis", "json"]
)
async def test_long_commands_arrive_side_by_side_in_a_busy_pool(command):
    async with routing(Node("node-1")) as (server, port):
        server.memory.resize(32 * MIB)
        taken = MemoryGrant(server.memory.requests, None)
        taken.take(4 * MIB)
        clients = [await asyncio.open_connection("127.0.0.1", port) for _ in range(4)]
        for _, writer in clients:
            writer.write(command[:100_000])
        await async_until(lambda: sum(bool(each.memory.arriving) for each in server.connections) == 4)
        assert not server.memory.requests.is_short
        for reader, writer in clients:
            writer.write(command[100_000:])
            assert b"ok" in (await reader.readline()).lower()
        assert [each.arrived_bytes for each in server.connections] == [len(command)] * 4
        taken.release()


@pytest.mark.parametrize("ends", [False, True])
@pytest.mark.parametrize(
    "command", [resp(b"SET", b"a", LARGE), line(command="put", key="a", value=LARGE.decode())], ids=["redis", "json"]
)
async def test_a_slow_command_waits_in_a_file(tmp_path, command, ends):
    async with routing(node := Node("node-1")) as (server, port):
        pool = server.memory.requests
        pool.spill_space = spill_space(tmp_path)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(command[:200_000])
        await async_until(lambda: sum(each.arrived_bytes or 0 for each in server.connections) == 200_000)
        taken, waiting = (MemoryGrant(pool, Mock(moved_bytes=lambda _: None)) for _ in range(2))
        taken.take(pool.limit)
        pool.wait(waiting, 1, "other", waiting.release)
        await async_until(lambda: pool.used_bytes == taken.size)
        assert sum(each.load().bytes for each in server.connections) < 1000
        writer.write(command[200_000:])
        if ends:
            writer.write_eof()
        await async_until(lambda: len(pool.waiting) == 2)
        taken.release()
        assert b"ok" in (await reader.readline()).lower()
        assert node.asked[0].values == [LARGE]
        writer.close()


async def test_commands_for_a_silent_node_are_not_refused_for_memory(monkeypatch):
    monkeypatch.setattr(ClientRequest, "may_stall", lambda _: False)
    async with routing(node := Node("node-1"), limits=NARROW) as (server, port):
        clients = await redis_clients(server, port, 4)
        freeze(node)
        for _, _, connection in clients:
            connection.data_received(resp(b"SET", b"a", bytes(50_000)))
        while server.ready:
            server.process_ready()
        bulk = server.service._forwarder.bulk
        (window,) = bulk.windows.values()
        for _ in range(100):
            bulk.check(server.loop.time())
        assert window.waiting
