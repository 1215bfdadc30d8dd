"""The lone GETs and SETs of many connections share a frame, and each is answered as if it had been alone."""

import asyncio
import random
import signal
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv.errors import AuthError, KeyspaceFull, OutcomeUnknown, RemoteProtocolError, ShardUnavailable
from shardkv.limits import DEFAULT_LIMITS
from shardkv.topology.view import Topology
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Values, Written, problem
from shardkv.wire.hello import Identity
from shardkv_router.protocols.recognizer import Recognizer
from shardkv_router.protocols.redis.parser import Parser, lone_command
from shardkv_router.write_ids import WriteIds
from tests.router.protocols.backend import redis_server
from tests.router.protocols.peers import NIL, Nil, RedisPeer, pack
from tests.worlds.waiting import async_until


@asynccontextmanager
async def held_frames(commands):
    """Send each command on a connection of its own, in one tick. Yields the streams, and the frames of the service."""
    frames, redis = [], redis_server()
    redis.connection_ids = iter(range(99))
    redis.backend.topology, redis.backend.write_ids = Topology(), WriteIds()

    def handle(batch):
        frames.extend((opened.connection, opened.request) for opened in batch)

    server = Server(SimpleNamespace(handle=handle, on_closed=lambda _: None), me=lambda: Identity("router", "r"))
    server.new_connection = partial(Recognizer, redis.backend, redis)
    port = await server.listen("127.0.0.1", 0)
    peers = [await asyncio.open_connection("127.0.0.1", port) for _ in commands]
    for reader, writer in peers:
        writer.write(pack("PING"))
        await reader.readline()
    server.tick._sparse = False  # or the first command would be served before the others are read
    for (_, writer), command in zip(peers, commands, strict=True):
        writer.write(pack(command))
    await async_until(lambda: sum(len(frame.keys) for _, frame in frames) == len(commands))
    try:
        yield peers, frames
    finally:
        for _, writer in peers:
            writer.close()
        await server.drain(grace_s=0)


async def test_gets_share_one_frame_and_sets_with_any_expiry_another():
    commands = ["GET a", "get b", "SET c 1", "SET d 2 EX 3", "set e 3 px 40", "SETEX f 5 4"]
    async with held_frames(commands) as (peers, [(coalescer, read), (_, write)]):
        assert sorted(read.keys) == [b"a", b"b"]
        rows = sorted(zip(write.keys, write.values, write.ttl_ms, strict=True))
        assert rows == [(b"c", b"1", 0), (b"d", b"2", 3000), (b"e", b"3", 40), (b"f", b"4", 5000)]
        assert write.apart and len(set(write.sessions)) == 4
        coalescer.answer(Values(read.id, 0, [b"A" if key == b"a" else None for key in read.keys]))
        coalescer.answer(Written(write.id, 0))
        assert [await reader.read(99) for reader, _ in peers] == [b"$1\r\nA\r\n", b"$-1\r\n", *[b"+OK\r\n"] * 4]
        assert sum(coalescer._server.meter._operations["put"].counts) == 4


@pytest.mark.parametrize(
    ("error", "reply"),
    [(AuthError, None), (KeyspaceFull, None), (ShardUnavailable, b"-TRYAGAIN"), (OutcomeUnknown, b"-ERR")],
)
async def test_a_refused_command_runs_again_alone_before_those_behind_it(error, reply):
    async with held_frames(["SET a 1", "SET b 2"]) as (peers, frames):
        coalescer, write = frames.pop()
        (reader, writer), (other, _) = peers
        writer.write(pack("ECHO next"))
        await async_until(lambda: any(each._session.buffer for each in coalescer._server.connections))
        place = write.keys.index(b"a")
        coalescer.answer_some(Written(write.id, 0, places=[1 - place]))
        assert await other.readline() == b"+OK\r\n"
        coalescer.answer(Written(write.id, 0, places=[], problems=[problem([place], error("No."))]))
        if reply is None:
            await async_until(lambda: frames)
            connection, again = frames.pop()
            assert connection is not coalescer and again.keys == [b"a"]
            connection.answer(Written(again.id, 0))
        assert (await reader.readline()).startswith(reply or b"+OK")
        assert await reader.readline() == b"$4\r\n"
        assert not frames


def test_each_connection_keeps_its_database_protocol_and_state(world, redis):
    calls = [
        ([], "SET a new EX 500", "+OK"),
        ([], "SET b new", "+OK"),
        ([], ["SET", "", "no key"], "-ERR"),
        ([], "SET c 1 EX 0", "-ERR"),
        (["SET old 1"], "SET old 2 NX", NIL),
        (["SET here 1"], "GET here", b"1"),
        (["SELECT 9"], "GET here", NIL),
        (["HELLO 3"], "GET nothing", Nil(b"_")),
        (["MULTI"], "GET here", "+QUEUED"),
        (["SUBSCRIBE crowd"], "GET here", "-ERR"),
        ([["SET", "long", bytes(100_000)]], "GET long", bytes(100_000)),
    ]
    with ExitStack() as stack:
        peers = [stack.enter_context(RedisPeer(world.address_of("router-1"))) for _ in calls]
        for peer, (before, _, _) in zip(peers, calls, strict=True):
            peer("SELECT 1")
            peer("GET warm")
            peer.pipeline(*before)
        world.kill("router-1", number=signal.SIGSTOP)
        try:
            for peer, (_, command, _) in zip(peers, calls, strict=True):
                peer.send(pack(command))
        finally:
            world.kill("router-1", number=signal.SIGCONT)
        replies = [reply[:4] if str(reply).startswith("-") else reply for reply in map(RedisPeer.read, peers)]
    assert replies == [expected for _, _, expected in calls]
    ttl, no_ttl = redis.pipeline("TTL a", "TTL b")
    assert 400 < ttl <= 500 and no_ttl == -1


def parsed(pieces):
    parser, commands = Parser(DEFAULT_LIMITS), []
    with suppress(RemoteProtocolError):
        for piece in pieces:
            parser.buffer += piece
            while (taken := parser.take()) is not None:
                commands += map(list, taken)
    return commands


def test_short_commands_are_parsed_as_they_are_byte_by_byte():
    rng, found = random.Random(1), 0
    for _ in range(1500):
        words = [b"GET", b"", b"k", b"*1"] * 3 + [b"\r\n", b"$1", b"a\r\n$1\r\nb"]
        data = bytearray().join(pack(rng.choices(words, k=rng.randint(1, 4))) for _ in range(rng.choice([1, 1, 3])))
        for _ in range(rng.choice([0, 0, 1, 2])):
            at = rng.randrange(len(data))
            data[at : at + rng.randint(0, 1)] = rng.choice([b"", b"1", b"\r\n", b"*", b"$"])
        commands = parsed([bytes([byte]) for byte in data])
        assert parsed([data]) == commands
        if (lone := lone_command(bytes(data))) is not None:
            assert commands == [lone]
            found += 1
    assert found > 300
