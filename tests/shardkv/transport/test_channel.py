"""The connection that mends itself: what breaks in the middle of anything is told, once, and truthfully."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

import pytest

from shardkv.errors import BatchTooLarge, DeadlineExceeded, OutcomeUnknown, ShardKVError, UnavailableError
from shardkv.limits import Limits
from shardkv.transport import channel as peer_module
from shardkv.transport.channel import Channel
from shardkv.transport.serving import server as server_module
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Answer, FrameDecoder, RawAnswer, Read, Reply, Values, encode, encode_frame
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Op
from tests.worlds.echo_server import LIMITS, SERVER, Echo, call, world
from tests.worlds.proxy import fault_proxy
from tests.worlds.waiting import async_until

ME = Identity("router", "r")


@contextlib.asynccontextmanager
async def peer_to(port: int, limits: Limits = LIMITS, **options: object) -> AsyncIterator[Channel]:
    peer = Channel([f"127.0.0.1:{port}"], me=lambda: ME, limits=limits, **options)  # type: ignore[arg-type]
    peer.start()
    try:
        yield peer
    finally:
        await peer.close()


class Listener(asyncio.Protocol):
    """Accepts, says hello back when `greets`, then does what the test wants."""

    def __init__(self, *, greets: bool = True, hangs_up: bool = False) -> None:
        self.greets, self.hangs_up = greets, hangs_up
        self.accepted = 0
        self.ended = 0
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.accepted += 1
        self.transport = transport
        self._decoder = FrameDecoder(10**9)
        self._greeted = False

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None
        if self.greets and not self._greeted and self._decoder.feed(data):
            self._greeted = True
            self.transport.write(encode_frame(encode(Answer(0, 1, SERVER.hello()))))
            if self.hangs_up:
                self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended += 1


@contextlib.asynccontextmanager
async def listening(listener: Listener) -> AsyncIterator[int]:
    server = await asyncio.get_running_loop().create_server(lambda: listener, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        if listener.transport is not None:
            listener.transport.abort()


async def test_a_request_made_while_the_connection_breaks_is_not_forgotten() -> None:
    async with world() as w, peer_to(w.port) as peer:
        await peer.wait_connected(5)
        outcomes: list[object] = []

        def on_broken(reply: Reply | ShardKVError) -> None:
            outcomes.append(type(reply))
            try:
                peer.send(call(Op.PING), outcomes.append)
            except UnavailableError:
                outcomes.append("refused")

        peer.send(call(Op.META_READ), on_broken)
        await async_until(lambda: w.service.held)
        w.service.held[0][0].close()
        await async_until(lambda: len(outcomes) == 2)
        assert outcomes == [OutcomeUnknown, "refused"]


async def test_what_never_left_is_not_an_unknown_outcome() -> None:
    async with world() as w, peer_to(w.port) as peer:
        await peer.wait_connected(5)
        outcomes: list[object] = []
        peer.send(call(Op.META_READ), lambda reply: outcomes.append(type(reply)))
        await async_until(lambda: w.service.held)
        assert peer._wire is not None
        peer._wire.abort()
        with pytest.raises(UnavailableError, match="is closing"):
            peer.send(call(Op.META_READ), outcomes.append)
        await async_until(lambda: outcomes)
        assert outcomes == [OutcomeUnknown]
        assert len(w.service.held) == 1


async def test_forgetting_a_request_of_a_broken_connection_forgets_no_other() -> None:
    async with world() as w, peer_to(w.port) as peer:
        await peer.wait_connected(5)
        outcomes: list[object] = []
        old = peer.send(call(Op.META_READ), outcomes.append)
        await async_until(lambda: w.service.held)
        w.service.held[0][0].close()
        await async_until(lambda: len(outcomes) == 1)
        await peer.wait_connected(5)
        peer.send(call(Op.PING), outcomes.append)
        peer.forget(old)
        await async_until(lambda: len(outcomes) == 2)


async def test_requests_sent_together_may_be_more_than_one_frame_holds() -> None:
    async with world() as w, peer_to(w.port) as peer:
        key = b"k" * 40_000
        await asyncio.gather(*(peer.call(Op.COUNT, key, timeout_s=5) for _ in range(10)))
        assert not w.service.closed


async def test_a_request_no_frame_holds_costs_nobody_else() -> None:
    async with world() as w, peer_to(w.port) as peer:
        await peer.wait_connected(5)
        waiting = asyncio.create_task(peer.call(Op.META_READ, None, timeout_s=5))
        await async_until(lambda: w.service.held)
        with pytest.raises(BatchTooLarge, match="a frame holds 100000"):
            await peer.call(Op.COUNT, b"k" * 200_000, timeout_s=5)
        connection, request_id = w.service.held[0]
        connection.reply(request_id, None)
        assert await waiting == NOTHING


async def test_a_peer_that_takes_nothing_is_not_writable_until_it_does() -> None:
    listener, room = Listener(), asyncio.Event()
    limits = Limits(output_bytes_max=1 << 20)
    async with listening(listener) as port, peer_to(port, limits, on_room=room.set) as peer:
        await peer.wait_connected(5)
        assert listener.transport is not None
        listener.transport.pause_reading()
        for _ in range(1000):
            if not peer.writable:
                break
            peer.send(call(Op.COUNT, bytes(65536)), lambda _: None)
            await asyncio.sleep(0)
        assert not peer.writable
        assert peer.connected
        assert not room.is_set()
        listener.transport.resume_reading()
        async with asyncio.timeout(5):
            await room.wait()
        assert peer.writable


async def test_closing_in_the_middle_of_the_hello_leaves_no_socket() -> None:
    listener = Listener(greets=False)
    async with listening(listener) as port:
        async with peer_to(port):
            await async_until(lambda: listener.accepted)
        await async_until(lambda: listener.ended)


async def test_a_process_that_hangs_up_after_every_hello_is_not_stormed() -> None:
    listener = Listener(hangs_up=True)
    started_at = time.monotonic()
    async with listening(listener) as port, peer_to(port):
        await asyncio.sleep(0.6)
        await async_until(lambda: listener.accepted >= 2)
        assert listener.accepted <= 20 * (time.monotonic() - started_at)


def test_another_process_at_the_address_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        listener = Listener()
        async with listening(listener) as port, peer_to(port, expected=Identity("node", "node-9")):
            await async_until(lambda: listener.accepted >= 4)

    asyncio.run(main())
    (line,) = [message for message in caplog.messages if "peer_refused" in message]
    assert "Expected the node 'node-9'" in line


async def test_a_hello_cut_short_is_not_an_unknown_outcome() -> None:
    async with world() as w, fault_proxy("127.0.0.1", w.port) as proxy:
        proxy.refuse()
        async with peer_to(proxy.port) as peer:
            await async_until(lambda: proxy.connections > 1)
            with pytest.raises(UnavailableError):
                await peer.call(Op.PING, None, timeout_s=0.1)
            proxy.heal()
            assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING


async def test_a_name_that_cannot_be_one_is_a_problem_told_and_tried_again() -> None:
    peer = Channel([f"{'a' * 70}.example:1"], me=lambda: ME)
    peer.start()
    with pytest.raises(UnavailableError, match="Cannot connect"):
        await peer.call(Op.PING, None, timeout_s=0.3)
    assert peer._keeper is not None
    assert not peer._keeper.done()
    await peer.close()


async def test_an_idle_connection_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "SWEEP_INTERVAL_S", 0.02)
    limits = Limits(idle_timeout_ms=800)

    service = Echo()
    server = Server(service, me=lambda: SERVER, limits=limits)
    port = await server.listen("127.0.0.1", 0)
    async with peer_to(port, limits) as peer:
        await peer.wait_connected(5)
        await asyncio.sleep(2)
        assert not service.closed
        assert peer.connected
    await server.drain(grace_s=0)


async def test_a_link_that_breaks_after_long_use_is_mended_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_module, "STABLE_AFTER_S", 0.05)

    async with world() as w, fault_proxy("127.0.0.1", w.port) as proxy, peer_to(proxy.port) as peer:
        for _ in range(3):
            assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING
            await asyncio.sleep(0.06)
            proxy.cut()
            await async_until(lambda: not peer.connected)
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING


IMPATIENT = Limits(silence_timeout_ms=800)


async def test_a_link_that_died_without_a_word_is_made_anew() -> None:
    async with world() as w, fault_proxy("127.0.0.1", w.port) as proxy, peer_to(proxy.port, IMPATIENT) as peer:
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING
        proxy.mute()
        with pytest.raises(DeadlineExceeded):
            await peer.call(Op.PING, None, timeout_s=0.05)
        outcomes: list[Reply | ShardKVError] = []
        peer.send(call(Op.META_READ), outcomes.append)
        await async_until(lambda: outcomes)
        proxy.heal()
        assert isinstance(outcomes[0], OutcomeUnknown)
        assert "silent for too long" in str(outcomes[0])
        assert await peer.call(Op.PING, None, timeout_s=5) == NOTHING


async def test_a_peer_that_is_long_in_answering_but_lives_is_kept() -> None:
    async with world() as w, peer_to(w.port, IMPATIENT) as peer:
        await peer.wait_connected(5)
        outcomes: list[Reply | ShardKVError] = []
        peer.send(call(Op.META_READ), outcomes.append)
        await asyncio.sleep(2.4)
        assert not outcomes
        assert peer.connected
        ((connection, request_id),) = w.service.held
        connection.reply(request_id, None)
        await async_until(lambda: outcomes)
        assert isinstance(outcomes[0], RawAnswer)


async def test_rows_apart_are_answered_in_as_many_pieces_as_the_peer_likes() -> None:
    async with world() as w, peer_to(w.port) as peer:
        await peer.wait_connected(5)
        heard: list[bytes | None] = []

        def on_reply(reply: Reply | ShardKVError) -> bool:
            assert isinstance(reply, Values)
            heard.extend(reply.values)
            return len(heard) < 3

        def handle(batch: list[OpenRequest]) -> None:
            (opened,) = batch
            connection, request = opened.connection, opened.request
            connection.answer_some(Values(request.id, 0, [b"2"], places=[2]))
            connection.answer_some(Values(request.id, 0, [b"0"], places=[0]))
            connection.answer(Values(request.id, 0, [b"1"], places=[1]))

        w.service.handle = handle  # type: ignore[method-assign]
        peer.send(Read(0, 0, 0, None, [b"a", b"b", b"c"], apart=True), on_reply)
        await async_until(lambda: len(heard) == 3)
        assert heard == [b"2", b"0", b"1"]
        assert peer._wire is not None
        assert not peer._wire.pending


async def test_a_peer_that_says_nonsense_right_after_its_hello_is_tried_again() -> None:
    class Babbler(Listener):
        def data_received(self, data: bytes) -> None:
            assert self.transport is not None
            self.transport.write(encode_frame(encode(Answer(0, 1, SERVER.hello()))) + encode_frame(b"\xc1"))

    listener = Babbler()
    async with listening(listener) as port:
        peers: list[Channel] = []

        def on_up() -> None:
            peers[0].send(call(Op.PING), lambda _: None)

        async with peer_to(port, on_up=on_up) as peer:
            peers.append(peer)
            await async_until(lambda: listener.accepted > 2)
