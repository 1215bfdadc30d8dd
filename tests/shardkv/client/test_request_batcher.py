"""Joined requests each get an outcome, and one timer serves many deadlines: each is told, in time, once, and only while
somebody waits."""

import asyncio
import time
from unittest.mock import patch

from shardkv.client.aio.request_batcher import Deadlines, RequestBatcher
from shardkv.client.core.outcome import ConnectionLost
from shardkv.errors import BatchTooLarge, InvalidArgument
from shardkv.transport.channel import Channel, OnReply
from shardkv.wire import rows
from shardkv.wire.frames import Read, Request, Values, problem, refused
from shardkv.wire.hello import Identity


class Call:
    """Notes when it was told."""

    def __init__(self, deadlines: Deadlines, after_s: float) -> None:
        self.deadline = asyncio.get_running_loop().time() + after_s
        self.told: list[float] = []
        self.ended = asyncio.Event()
        deadlines.watch(self)  # type: ignore[arg-type]  # has what a frame needs

    def time_out(self) -> None:
        self.told.append(asyncio.get_running_loop().time())
        self.ended.set()


async def test_each_is_told_once_and_never_early() -> None:
    deadlines = Deadlines()
    calls = [Call(deadlines, after_s) for after_s in (0.03, 0.01, 0.05, 0.01, 0.02, 0)]
    for call in calls:
        await call.ended.wait()
    assert all(len(call.told) == 1 and call.told[0] >= call.deadline for call in calls)


async def test_what_is_forgotten_is_not_told_and_holds_up_nobody() -> None:
    deadlines = Deadlines()
    forgotten, call, later = Call(deadlines, 0.01), Call(deadlines, 0.02), Call(deadlines, 1000)
    deadlines.forget(forgotten)
    await call.ended.wait()
    assert not forgotten.told
    assert not later.told
    deadlines.forget(later)


async def test_one_that_comes_later_with_less_time_is_told_first() -> None:
    deadlines = Deadlines()
    long = Call(deadlines, 1000)
    await asyncio.sleep(0)
    await Call(deadlines, 0.01).ended.wait()
    assert not long.told
    await Call(deadlines, 0.01).ended.wait()


async def test_a_closed_one_leaves_no_timer_and_may_be_used_again() -> None:
    deadlines = Deadlines()
    call = Call(deadlines, 0.01)
    deadlines.forget(call)
    deadlines.close()
    await asyncio.sleep(0.02)
    await Call(deadlines, 0.01).ended.wait()
    assert not call.told


class SilentPeer(Channel):
    """A peer that answers only when a test calls `on_reply`."""

    def __init__(self) -> None:
        super().__init__(["h:1"], me=lambda: Identity("client", "test"))

    def send(self, request: Request, on_reply: OnReply) -> int:
        self.on_reply = on_reply
        return 1


async def test_a_row_that_is_answered_twice_leaves_no_other_without_an_outcome() -> None:
    batcher, peer = RequestBatcher(), SilentPeer()
    deadline = asyncio.get_running_loop().time() + 0.05
    first, second = [batcher.send(peer, Read(0, 0, 0, None, [key]), deadline) for key in (b"a", b"b")]
    await asyncio.sleep(0)
    for _ in range(2):
        assert peer.on_reply(Values(1, 0, [b"A"], places=[0])), "the other row has no answer yet"
    assert (await first).values == [b"A"]  # type: ignore[union-attr]
    outcome = await asyncio.wait_for(second, 10)
    assert isinstance(outcome, ConnectionLost) and outcome.timed_out


async def test_a_row_that_fits_only_without_the_others_is_sent_again() -> None:
    """A router names the shard of each row to the node, so its frame may be too long if that of the client was not."""
    batcher, peer = RequestBatcher(), SilentPeer()
    deadline = asyncio.get_running_loop().time() + 10
    first, second = [batcher.send(peer, Read(0, 0, 0, None, [key]), deadline) for key in (b"a", b"b")]
    await asyncio.sleep(0)
    joined = peer.on_reply
    assert joined(Values(1, 0, [b"A"], places=[0], problems=[problem([1], BatchTooLarge("too long"))])) is False
    assert (await first).values == [b"A"] and not second.done()  # type: ignore[union-attr]
    peer.on_reply(Values(2, 0, [b"B"]))
    assert (await second).values == [b"B"]  # type: ignore[union-attr]


async def test_rows_that_are_answered_one_by_one_cost_one_answer_each() -> None:
    batcher, peer = RequestBatcher(), SilentPeer()
    deadline = asyncio.get_running_loop().time() + 60
    keys = [b"%d" % number for number in range(100)]
    outcomes = [batcher.send(peer, Read(0, 0, 0, None, [key]), deadline) for key in keys]
    await asyncio.sleep(0)
    with patch.object(rows, "keep", wraps=rows.keep) as keep:
        for place, key in enumerate(keys):
            peer.on_reply(Values(1, 0, [key], places=[place]))
    assert [(await each).values[0] for each in outcomes] == keys  # type: ignore[union-attr]
    assert keep.call_count == len(keys)


class BrokenPeer(SilentPeer):
    def send(self, request: Request, on_reply: OnReply) -> int:
        raise TypeError("cannot be encoded")


async def test_a_request_that_fails_inside_the_client_gets_an_outcome_that_does_not_deny_the_write() -> None:
    """Other rows of its tick may have been sent before."""
    deadline = asyncio.get_running_loop().time() + 10
    outcome = await RequestBatcher().send(BrokenPeer(), Read(0, 0, 0, None, [b"k"]), deadline)
    assert isinstance(outcome, ConnectionLost) and outcome.sent and "cannot be encoded" in outcome.reason


async def test_an_argument_that_the_server_refuses_fails_only_its_own_request() -> None:
    """During an upgrade, a router refuses a frame with an option that some nodes lack."""
    batcher, peer = RequestBatcher(), SilentPeer()
    deadline = asyncio.get_running_loop().time() + 10
    _, other = [batcher.send(peer, Read(0, 0, 0, None, [key]), deadline) for key in (b"a", b"b")]
    await asyncio.sleep(0)
    peer.on_reply(refused(1, 0, InvalidArgument("Upgrade all nodes.")))
    peer.on_reply(Values(3, 0, [b"B"]))
    assert await other == Values(3, 0, [b"B"])


async def test_the_parts_of_a_call_end_at_the_same_time_although_each_is_sent_later() -> None:
    clock = [0.0]
    ends_ms = []

    class SlowPeer(SilentPeer):
        def send(self, request: Request, on_reply: OnReply) -> int:
            ends_ms.append(1000 * clock[0] + (request.deadline_ms or 0))
            clock[0] += 0.25
            return 1

    parts = [Read(0, 0, 0, None, [key]) for key in (b"a", b"b")]
    with patch.object(time, "monotonic", lambda: clock[0]):
        RequestBatcher().send_parts([SlowPeer(), SlowPeer()], parts, asyncio.get_running_loop().time() + 5)
    assert ends_ms[0] == ends_ms[1]
