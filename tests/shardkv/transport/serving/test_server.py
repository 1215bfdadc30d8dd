"""A real server on loopback, and peers that behave and misbehave."""

import asyncio
import struct

import pytest

from shardkv.errors import (
    BatchTooLarge,
    ClusterMismatch,
    ConditionFailed,
    DeadlineExceeded,
    Draining,
    OutcomeUnknown,
    RemoteProtocolError,
    ShardKVError,
    UnavailableError,
    UnknownOperation,
)
from shardkv.transport.channel import Channel
from shardkv.transport.serving import server as server_module
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import (
    Refused,
    Reply,
    Request,
    Values,
    Write,
    Written,
    encode_frame,
    problem,
)
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Op, decode_any
from tests.worlds.echo_server import HELLO, call, frame, read, world
from tests.worlds.waiting import async_until


async def reply_to(peer: Channel, request: Request) -> Reply | ShardKVError:
    """What comes of a request of any kind."""
    replies: list[Reply | ShardKVError] = []
    await peer.wait_connected(5)
    peer.send(request, replies.append)
    await async_until(lambda: replies)
    return replies[0]


async def test_requests_are_answered_each_with_its_own_reply() -> None:
    async with world() as w, w.peer() as peer:
        keys = [b"%d" % number for number in range(200)]
        payloads = await asyncio.gather(*(peer.call(Op.COUNT, key, timeout_s=5) for key in keys))
        assert [decode_any(payload) for payload in payloads] == keys
        replies = await asyncio.gather(*(reply_to(peer, read(0, key)) for key in keys))
        assert [reply.values for reply in replies if isinstance(reply, Values)] == [[key] for key in keys]
        assert peer.remote is not None
        assert (peer.remote.name, peer.remote.incarnation) == ("node-1", 7)


async def test_a_bug_or_an_unknown_operation_costs_one_request_only() -> None:
    async with world() as w, w.peer() as peer:
        with pytest.raises(UnknownOperation, match="Operation 31"):
            await peer.call(Op.META_TXN, None, timeout_s=5)
        with pytest.raises(ShardKVError, match="ZeroDivisionError"):
            await peer.call(Op.STATUS, None, timeout_s=5)
        with pytest.raises(ShardKVError, match="OverflowError"):
            await peer.call(Op.DELETE_RANGE, None, timeout_s=5)
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING


async def test_a_cancelled_call_never_gives_its_reply_to_the_next() -> None:
    async with world() as w, w.peer() as peer:
        cancelled = asyncio.create_task(peer.call(Op.META_READ, None, timeout_s=5))
        await async_until(lambda: w.service.held)
        cancelled.cancel()
        connection, request_id = w.service.held[0]
        connection.reply(request_id, b"late")
        assert decode_any(await peer.call(Op.COUNT, b"mine", timeout_s=5)) == b"mine"


async def test_no_answer_is_a_deadline_and_a_cut_is_an_unknown_outcome() -> None:
    async with world() as w, w.peer() as peer:
        await peer.wait_connected(10)
        with pytest.raises(DeadlineExceeded):
            await peer.call(Op.META_READ, None, timeout_s=0.05)
        waiting = asyncio.create_task(peer.call(Op.META_READ, None, timeout_s=5))
        await async_until(lambda: len(w.service.held) == 2)
        w.service.held[0][0].close()
        with pytest.raises(OutcomeUnknown, match="broke before the answer came"):
            await waiting
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING, "the peer mends itself"


async def test_nobody_there_is_unavailable_with_the_reason() -> None:
    async with world() as w:
        port = w.port
    peer = Channel([f"127.0.0.1:{port}"], me=lambda: Identity("client", "test"))
    peer.start()
    with pytest.raises(UnavailableError, match=f"Cannot connect to 127.0.0.1:{port}"):
        await peer.call(Op.PING, None, timeout_s=0.3)
    await peer.close()


@pytest.mark.parametrize(
    ("me", "expected", "error", "words"),
    [
        (Identity("router", "r", "cluster-b"), None, ClusterMismatch, "belongs to cluster cluster-b"),
        (Identity("router", "r"), Identity("node", "node-2"), RemoteProtocolError, "met the node 'node-1'"),
        pytest.param(
            Identity("router", "r"),
            Identity("meta", ""),
            RemoteProtocolError,
            "Expected the meta",
            marks=pytest.mark.long,
        ),
        (Identity("stranger", "r"), None, RemoteProtocolError, "does not speak"),
    ],
)
async def test_wrong_peers_refuse_each_other(me: Identity, expected: Identity, error: type, words: str) -> None:
    async with world() as w, w.peer(me, expected) as peer:
        with pytest.raises(error, match=words):
            await peer.call(Op.PING, None, timeout_s=2)


HELLO_OF_VERSION_9 = call(Op.HELLO, ["shardkv", 9, "client", "x", None, 0, False], request_id=0)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "frame_too_large"),
        (struct.pack(">I", 2**32 - 1), "frame_too_large"),
        (struct.pack(">I", 4097) + b"x" * 10, "frame_too_large"),
        (encode_frame(b"\xc1\xff"), "protocol_remote"),
        (encode_frame(b""), "protocol_remote"),
        (encode_frame(b"\x91" * 4000), "protocol_remote"),
        (frame(read(1)), "protocol_remote"),
        (frame(call(Op.HELLO, [1, 2], request_id=0)), "protocol_remote"),
        (frame(call(Op.PING)), "protocol_remote"),
        (frame(HELLO_OF_VERSION_9), "version_mismatch"),
        (b"\x00\x00", "protocol_remote"),
        (b"", "protocol_remote"),
    ],
)
async def test_a_peer_that_breaks_the_rules_gets_one_error_and_is_closed(
    data: bytes, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "SWEEP_INTERVAL_S", 0.02)

    async with world() as w:
        replies = await w.say(data)
        assert [(reply.id, reply.code) for reply in replies if isinstance(reply, Refused)] == [(0, code)]
        assert len(replies) == 1
        async with w.peer() as peer:
            assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING, "others are not disturbed"


async def test_the_rules_hold_after_the_hello_too() -> None:
    async with world() as w:
        for rest in (
            struct.pack(">I", 100_001),
            encode_frame(b"\xc0"),
            frame(HELLO),
            frame(*(call(Op.META_READ, request_id=5) for _ in range(2))),
        ):
            replies = await w.say(rest, after_hello=True)
            assert isinstance(replies[-1], Refused), rest[:20]
            assert replies[-1].id == 0


async def test_a_connection_over_its_limit_is_not_read_until_half_is_answered(monkeypatch) -> None:
    monkeypatch.setattr("shardkv.transport.serving.frame_connection.STALL_S", 60)
    async with world() as w, w.peer() as peer:
        await peer.wait_connected(5)
        answers: list[object] = []
        for _ in range(40):
            peer.send(call(Op.META_READ), answers.append)
            await asyncio.sleep(0.002)
        held = w.service.held
        assert len(held) < 40
        while len(answers) < 40:
            await async_until(lambda: held or len(answers) == 40)
            for connection, request_id in [held.pop() for _ in range(len(held))]:
                connection.reply(request_id, None)
            await asyncio.sleep(0)


async def test_a_reply_that_fits_no_frame_is_an_error_that_says_so() -> None:
    async with world() as w, w.peer() as peer:
        with pytest.raises(BatchTooLarge, match="a frame holds 100000"):
            await peer.call(Op.SCAN, None, timeout_s=5)
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING


async def test_a_write_with_more_to_tell_than_a_frame_holds_is_not_called_refused() -> None:
    def handle(batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            error = ConditionFailed("It has another version.", detail={"key": b"k" * 60_000})
            connection.answer(Written(request.id, 0, None, problems=[problem([place], error) for place in (1, 2)]))

    async with world() as found, found.peer() as peer:
        found.service.handle = handle  # type: ignore[method-assign]
        reply = await reply_to(peer, Write(0, 0, 0, None, None, 0, 1, [b"k"] * 3, [b"v"] * 3, apart=True))
        assert isinstance(reply, Written), reply
        assert [(one.places, one.code, one.detail) for one in reply.problems] == [
            ([1], "condition_failed", {}),
            ([2], "condition_failed", {}),
        ]


async def test_a_drain_refuses_new_requests_and_waits_for_those_in_flight() -> None:
    async with world() as w, w.peer() as peer:
        waiting = asyncio.create_task(peer.call(Op.META_READ, None, timeout_s=5))
        await async_until(lambda: w.service.held)
        draining = asyncio.create_task(w.server.drain(grace_s=5))
        await async_until(lambda: w.server.draining)
        with pytest.raises(Draining):
            await peer.call(Op.COUNT, b"k", timeout_s=5)
        connection, request_id = w.service.held[0]
        connection.reply(request_id, b"done")
        assert decode_any(await waiting) == b"done"
        await draining
        assert not w.server.connections
