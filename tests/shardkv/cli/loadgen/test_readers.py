"""What the generator sends is what each server understands, and it takes no wrong answer for a right one."""

import re

import pytest

from shardkv.cli.loadgen.exchange import Exchange, ReplyReader, WrongReply
from shardkv.cli.loadgen.frames import CHECK_EVERY, CTX, REQUEST_ID, Frames
from shardkv.cli.loadgen.resp import Resp
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import (
    FrameDecoder,
    Message,
    Read,
    Values,
    Write,
    Written,
    decode_request,
    encode,
    encode_frame,
    problem,
    refused,
    route_of,
)
from shardkv.wire.messages import Kind

KEYS = [b"bench:%010d" % number for number in range(20)]
VALUES = [b"value-%02d\r\n" % number for number in range(20)]
CLOCK = 1 << 60
NO = InvalidArgument("No.")


def frames_of(*replies: Message) -> bytes:
    return b"".join(encode_frame(encode(reply)) for reply in replies)


def values(found: list[bytes | None], places: list[int] | None = None) -> Values:
    return Values(REQUEST_ID, CLOCK, found, places=places)


WRITTEN = Written(REQUEST_ID, CLOCK)


def answered_at(reader: ReplyReader, exchange: Exchange, pieces: list[bytes]) -> list[int]:
    """After which of the pieces the exchange was answered."""
    return [index for index, piece in enumerate(pieces) if reader.take(piece, exchange.expected)]


def request_of(exchange: Exchange) -> Message:
    (body,) = FrameDecoder(1 << 20).feed(exchange.request)
    return decode_request(body)


def after(exchanges: int, reader: ReplyReader, exchange: Exchange, answer: bytes) -> ReplyReader:
    """The reader when so many exchanges were answered."""
    for _ in range(exchanges):
        assert reader.take(answer, exchange.expected)
    return reader


# What is sent


def test_resp_requests():
    resp = Resp()
    assert resp.set_keys([b"k", b"kk"], [b"v", b""]).request == (
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*3\r\n$3\r\nSET\r\n$2\r\nkk\r\n$0\r\n\r\n"
    )
    assert resp.get_keys([b"k"], [b"v"]).request == b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
    assert resp.greetings() == []
    asked = [exchange.request.split(b"\r\n")[2::2] for exchange in Resp("me", "secret", 3).greetings()]
    assert asked == [[b"AUTH", b"me", b"secret"], [b"SELECT", b"3"]]


def test_an_exchange_with_a_router_is_one_frame_of_rows_apart():
    write = request_of(Frames().set_keys(KEYS, VALUES))
    assert isinstance(write, Write)
    assert (write.id, write.ctx, write.kinds, write.keys, write.values) == (REQUEST_ID, CTX, Kind.PUT, KEYS, VALUES)
    assert (write.apart, write.routes) == (True, None)
    read = request_of(Frames().get_keys(KEYS, VALUES))
    assert isinstance(read, Read)
    assert (read.id, read.ctx, read.keys, read.apart, read.routes) == (REQUEST_ID, CTX, KEYS, True, None)


def test_requests_to_a_node_name_the_shard_of_each_row():
    shards = [
        ShardDocument(id=4, keyspace="default", start=0, stop=1 << 63, epoch=2, node="node-1"),
        ShardDocument(id=9, keyspace="default", start=1 << 63, stop=None, epoch=7, node="node-1"),
    ]
    view = KeyspaceView("default", "hash", shards)
    for exchange in (Frames(shards=shards).get_keys(KEYS, VALUES), Frames(shards=shards).set_keys(KEYS, VALUES)):
        request = request_of(exchange)
        assert request.routes == [route_of(shard.id, shard.epoch) for shard in map(view.shard_for, KEYS)]
        assert set(request.routes) == {route_of(4, 2), route_of(9, 7)}


# What comes back

EXCHANGES = {
    "resp set": (Resp(), "set", b"+OK\r\n" * len(KEYS)),
    "resp get": (Resp(), "get", b"".join(b"$%d\r\n%s\r\n" % (len(value), value) for value in VALUES)),
    "frames set": (Frames(), "set", frames_of(WRITTEN)),
    "frames get": (Frames(), "get", frames_of(values(VALUES))),
    "frames get, in parts, the last first": (
        Frames(),
        "get",
        frames_of(values(VALUES[12:], [*range(12, 20)]), values(VALUES[:12], [*range(12)])),
    ),
}


@pytest.mark.parametrize("name", EXCHANGES)
@pytest.mark.parametrize("before", [0, 1])
def test_answers_are_counted_however_they_are_cut(name, before):
    """`before` 1: not the first exchange, so replies of ours are counted rather than decoded."""
    dialect, operation, answer = EXCHANGES[name]
    exchange = dialect.set_keys(KEYS, VALUES) if operation == "set" else dialect.get_keys(KEYS, VALUES)
    for step in (1, 2, 7, len(answer)):
        reader = after(before, dialect.reader(), exchange, answer)
        pieces = [answer[at : at + step] for at in range(0, len(answer), step)]
        assert answered_at(reader, exchange, pieces * 2) == [len(pieces) - 1, 2 * len(pieces) - 1]


def test_a_reader_says_about_how_much_to_read():
    for dialect, operation, answer in EXCHANGES.values():
        exchange = dialect.set_keys(KEYS, VALUES) if operation == "set" else dialect.get_keys(KEYS, VALUES)
        assert len(answer) * 0.7 < exchange.reply_bytes < len(answer) * 1.3


@pytest.mark.parametrize("step", [1, 1000])
@pytest.mark.parametrize("wrong", [b"-OOM no room\r\n", b":1\r\n", b"$-1\r\n"])
def test_wrong_resp_replies_to_a_write(wrong, step):
    reader, exchange = Resp().reader(), Resp().set_keys(KEYS, VALUES)
    answer = b"+OK\r\n" * 3 + wrong
    with pytest.raises(WrongReply, match=re.escape(f"The server answered b'{wrong[:1].decode()}")):
        for at in range(0, len(answer), step):
            assert not reader.take(answer[at : at + step], exchange.expected)


def test_more_resp_replies_than_requests():
    reader, exchange = Resp().reader(), Resp().set_keys(KEYS, VALUES)
    with pytest.raises(WrongReply):
        reader.take(b"+OK\r\n" * (len(KEYS) + 1), exchange.expected)


@pytest.mark.parametrize("wrong", [b"$-1\r\n", b"$10\r\nvalue-99\r\n\r\n", b"-MOVED 1 127.0.0.1:1\r\n"])
def test_wrong_resp_replies_to_a_read(wrong):
    reader, exchange = Resp().reader(), Resp().get_keys(KEYS, VALUES)
    with pytest.raises(WrongReply):
        reader.take(b"$10\r\n%s\r\n" % VALUES[0] + wrong, exchange.expected)


def with_one(other: bytes | None) -> bytes:
    """The answer to a read with another value in one place."""
    return frames_of(values([*VALUES[:3], other, *VALUES[4:]]))


@pytest.mark.parametrize("before", [0, 1])
@pytest.mark.parametrize(
    ("operation", "answer", "told"),
    [
        ("set", frames_of(refused(REQUEST_ID, CLOCK, NO)), r"No\."),
        ("set", frames_of(Written(REQUEST_ID, CLOCK, problems=[problem([3], NO)])), r"No\."),
        ("set", frames_of(WRITTEN, WRITTEN), "20 rows with 40"),
        ("set", frames_of(values(VALUES)), "a read as a write"),
        ("get", frames_of(refused(REQUEST_ID, CLOCK, NO)), r"No\."),
        ("get", frames_of(WRITTEN), "a read as a write"),
        ("get", with_one(None), "other values"),
        ("get", with_one(VALUES[3] + b"x"), "other values"),
        ("get", frames_of(values(VALUES[:3])), "other values"),
        ("get", b"\xff\xff\xff\xff", "4294967295 bytes"),
        ("get", b"\0\0\0\1\xc1", "no answer"),
    ],
)
def test_wrong_replies_in_frames(before, operation, answer, told):
    dialect = Frames()
    exchange = dialect.set_keys(KEYS, VALUES) if operation == "set" else dialect.get_keys(KEYS, VALUES)
    right = frames_of(WRITTEN if operation == "set" else values(VALUES))
    reader = after(before, dialect.reader(), exchange, right)
    with pytest.raises(WrongReply, match=told):
        reader.take(answer, exchange.expected)


def test_the_values_of_every_so_many_exchanges_are_compared():
    dialect, exchange = Frames(), Frames().get_keys(KEYS, VALUES)
    right, wrong = frames_of(values(VALUES)), with_one(VALUES[4])
    assert after(1, dialect.reader(), exchange, right).take(wrong, exchange.expected)
    reader = after(CHECK_EVERY, dialect.reader(), exchange, right)
    with pytest.raises(WrongReply, match="other values"):
        reader.take(wrong, exchange.expected)
