"""What came in one tick of the loop, from however many connections, is one list for the service.

Connections here have no sockets, so that a test decides what arrives together.
"""

import asyncio

import pytest

from shardkv.errors import DeadlineExceeded
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.transport.serving.admission.open_request import FRAME_ROWS
from shardkv.transport.serving.admission.open_requests import OPEN_INITIAL
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv.transport.serving.server import ROWS_PER_TICK, Server
from shardkv.transport.serving.server_connection import ROWS_PER_TURN, OpenRequest, ServerConnection
from shardkv.wire.frames import FrameDecoder, Read, Refused, Reply, Values, decode_reply
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Hello, Op
from tests.worlds.echo_server import SERVER, call, frame, read
from tests.worlds.waiting import async_until


class Link(asyncio.Transport):
    """Keeps what the server sends."""

    def __init__(self) -> None:
        super().__init__()
        self.decoder = FrameDecoder(10**7)
        self.replies: list[Reply] = []
        self.closing = False

    def write(self, data: bytes) -> None:  # type: ignore[override]
        self.replies += [decode_reply(body) for body in self.decoder.feed(data)]

    def is_closing(self) -> bool:
        return self.closing

    def get_write_buffer_size(self) -> int:
        return 0

    def close(self) -> None:
        self.closing = True

    abort = write_eof = close

    def ignore(self, *_: object, **__: object) -> None: ...

    set_write_buffer_limits = pause_reading = resume_reading = set_protocol = ignore  # type: ignore[assignment]


class Service:
    """Notes each list it is given. Answers with the keys, or when told."""

    def __init__(self) -> None:
        self.batches: list[list[OpenRequest]] = []
        self.answers = True

    def handle(self, batch: list[OpenRequest]) -> None:
        self.batches.append(batch)
        if self.answers:
            self.answer(batch)

    def answer(self, batch: list[OpenRequest]) -> None:
        for opened in batch:
            connection, request = opened.connection, opened.request
            assert isinstance(request, Read)
            connection.answer(Values(request.id, 0, list(request.keys)))

    def on_closed(self, connection: ServerConnection) -> None: ...

    @property
    def ids(self) -> list[list[int]]:
        return [[opened.request.id for opened in batch] for batch in self.batches]


class World:
    def __init__(self, limits: Limits = DEFAULT_LIMITS) -> None:
        self.service = Service()
        self.server = Server(self.service, me=lambda: SERVER, limits=limits, serves_all_accounts=True)

    def connect(self, *, ordered: bool = False) -> tuple[ServerConnection, Link]:
        connection, link = FrameConnection(self.server), Link()
        connection.connection_made(link)
        hello = Identity("router", "r").hello(ordered=ordered)
        connection.data_received(frame(call(Op.HELLO, hello, request_id=0)))
        return connection, link

    async def hear(self, *heard: tuple[ServerConnection, bytes]) -> None:
        """Have all of this arrive in one tick, and wait until the next ones are over."""
        for _ in range(3):  # until every hello is dealt with
            await asyncio.sleep(0)
        self.server.tick.defer(lambda: None)
        for connection, data in heard:
            connection.data_received(data)
        for _ in range(20):
            await asyncio.sleep(0)


def frames(first: int, count: int) -> bytes:
    return frame(*(read(number) for number in range(first, first + count)))


def values(link: Link) -> list[list[bytes | None]]:
    """The keys that came back, without the hello's answer."""
    return [reply.values for reply in link.replies if isinstance(reply, Values)]


async def test_what_comes_in_one_tick_from_many_connections_is_one_list() -> None:
    world = World()
    peers = [world.connect() for _ in range(5)]
    await asyncio.sleep(0)
    await world.hear(*((peer, frames(10 * number, 2)) for number, (peer, _) in enumerate(peers, 1)))
    assert world.service.ids == [[10, 11, 20, 21, 30, 31, 40, 41, 50, 51]]
    assert [len(link.replies) for _, link in peers] == [3] * 5


async def test_a_request_that_comes_alone_is_a_list_of_one() -> None:
    world = World()
    peer, link = world.connect()
    for number in range(1, 4):
        await world.hear((peer, frame(read(number, b"%d" % number))))
    assert world.service.ids == [[1], [2], [3]]
    assert values(link) == [[b"1"], [b"2"], [b"3"]]


@pytest.mark.parametrize("keys", [1, 100])
async def test_a_connection_that_floods_gets_its_turn_only(keys: int) -> None:
    world = World()
    (flood, flooded), (other, _) = world.connect(), world.connect()
    await world.hear((flood, frames(1, OPEN_INITIAL)))  # now it is known how small its replies are
    world.service.batches.clear()
    flooded.replies.clear()
    count = 3 * ROWS_PER_TURN // (FRAME_ROWS + keys)
    much = frame(*(read(number, *[b"k"] * keys) for number in range(1, count + 1)))
    await world.hear((flood, much), (other, frames(9_999, 1)))
    first = world.service.ids[0]
    assert first[-1] == 9_999, "the other waited for more than one turn of the flood"
    assert 0 <= (len(first) - 1) * (FRAME_ROWS + keys) - ROWS_PER_TURN < FRAME_ROWS + keys
    assert len(flooded.replies) == count


async def test_a_list_has_a_bounded_number_of_rows_and_nobody_is_passed_over() -> None:
    world = World()
    peers = [world.connect()[0] for _ in range(2 * ROWS_PER_TICK // ROWS_PER_TURN)]
    await world.hear(*((peer, frames(1, ROWS_PER_TURN)) for peer in peers))
    await async_until(lambda: not any(peer.in_flight for peer in peers))
    assert max(map(len, world.service.batches)) <= ROWS_PER_TICK + ROWS_PER_TURN
    assert sum(map(len, world.service.batches)) == len(peers) * ROWS_PER_TURN


async def test_no_more_are_handed_over_than_may_be_open() -> None:
    world = World(Limits(requests_in_flight_max=10))
    world.service.answers = False
    peer, link = world.connect()
    await world.hear((peer, frames(1, 25)))
    for batch, count in enumerate((10, 10, 5)):
        assert len(world.service.batches) == batch + 1
        assert len(world.service.batches[-1]) == count
        world.service.answer(world.service.batches[-1])
        await world.hear()
    assert len(values(link)) == 25


async def test_an_ordered_connection_has_one_frame_at_work_at_a_time() -> None:
    world = World()
    world.service.answers = False
    (ordered, link), (other, _) = world.connect(ordered=True), world.connect()
    assert Hello.decode(link.replies[0].payload).ordered  # type: ignore[union-attr]
    await world.hear((ordered, frames(1, 3)), (other, frames(10, 2)))
    assert world.service.ids == [[1, 10, 11]]
    for number in (1, 2, 3):
        assert world.service.ids[-1][0] == number
        world.service.answer(world.service.batches[-1][:1])
        await world.hear()
    assert [reply.id for reply in link.replies] == [0, 1, 2, 3]


async def test_a_connection_is_not_ordered_unless_it_asks_to_be() -> None:
    world = World()
    world.service.answers = False
    peer, link = world.connect()
    assert not Hello.decode(link.replies[0].payload).ordered  # type: ignore[union-attr]
    await world.hear((peer, frames(1, 3)))
    for single in reversed(world.service.batches[0]):
        world.service.answer([single])
    assert [reply.id for reply in link.replies] == [0, 3, 2, 1]


async def test_what_is_wrong_with_one_request_is_no_matter_of_the_others() -> None:
    world = World()
    (late, late_link), (bad, bad_link), (good, good_link) = (world.connect() for _ in range(3))
    await world.hear(
        (late, frame(read(1, ms=0), read(2))), (bad, frame(read(3)) + b"\0\0\0\1\xc1"), (good, frames(4, 1))
    )
    assert world.service.ids == [[2, 3, 4]]
    refused = late_link.replies[1]
    assert isinstance(refused, Refused)
    assert isinstance(refused.error(), DeadlineExceeded)
    assert bad_link.replies[-1].id == 0
    assert bad.closed
    assert len(values(good_link)) == 1


async def test_a_service_that_fails_leaves_nobody_waiting() -> None:
    world = World()

    def fail(batch: list[OpenRequest]) -> None:
        raise ValueError("broken")

    world.service.handle = fail  # type: ignore[method-assign]
    peers = [world.connect() for _ in range(3)]
    await world.hear(*((peer, frames(1, 2)) for peer, _ in peers))
    for _, link in peers:
        assert [(reply.id, reply.code) for reply in link.replies[1:] if isinstance(reply, Refused)] == [
            (1, "protocol_local"),
            (2, "protocol_local"),
        ]


async def test_rows_answered_one_after_the_other_leave_their_request_open() -> None:
    world = World()
    world.service.answers = False
    peer, link = world.connect()
    await world.hear((peer, frame(read(1, b"a", b"b"))))
    peer.answer_some(Values(1, 0, [b"b"], places=[1]))
    assert peer.in_flight == 1
    peer.answer(Values(1, 0, [b"a"], places=[0]))
    peer.answer_some(Values(1, 0, [b"late"], places=[0]))
    assert peer.in_flight == 0
    assert values(link) == [[b"b"], [b"a"]]
