"""Frames are plain msgpack arrays; hostile and broken ones are refused before they cost memory."""

import tracemalloc
from dataclasses import dataclass

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.errors import BY_CODE, FrameTooLarge, KeyTooLarge, ShardKVError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import (
    COLUMN_LENGTH_HARD_MAX,
    KEEP_TTL,
    UNDECODABLE,
    WANT_VERSIONS,
    Answer,
    Call,
    FrameDecoder,
    Problem,
    RawAnswer,
    Read,
    Refused,
    Reply,
    Request,
    Values,
    Write,
    Written,
    decode_reply,
    decode_request,
    encode,
    encode_frame,
    malformed,
    problem,
    refused,
    route_of,
    shard_of,
)
from shardkv.wire.messages import Kind, Op, decode_any, raw
from tests.shardkv.wire.odd_values import ODD

REQUESTS: list[Request] = [
    Read(9, 77, 1, 250, [b"a", b"b"], [route_of(4, 2)] * 2, WANT_VERSIONS, apart=True, partial=True),
    Write(9, 77, 1, None, None, 0, Kind.PUT, [b"a"], [b"v"]),
    Write(9, 77, 1, 5, [bytes(16)] * 2, [1, 2], b"\5\1", [b"a", b"b"], [b"1", b"v"], ttl_ms=[KEEP_TTL, 7], apart=True),
    Write(9, 77, 1, 5, bytes(16), 3, b"\1\6", [b"a", b"b"], [b"v", b""], again=True, expected=[None, 8]),
    Call(9, 77, 1, None, Op.PING, raw(None), route_of(4, 2)),
]
REPLIES: list[Reply] = [
    Values(9, 77, [b"v", None], [5, 0]),
    Written(9, 77, 6, b"\0\1", [None, -3]),
    Written(9, 77, [6], places=[1], problems=[Problem([0], "overloaded", "Full.", {"limit": 3}, "Wait.")]),
    Refused(9, 77, "invalid_argument", "No.", {"key": b"k"}, "Ask for less."),
]


def test_what_is_encoded_is_decoded() -> None:
    assert [decode_request(encode(request)) for request in REQUESTS] == REQUESTS
    assert [decode_reply(encode(reply)) for reply in REPLIES] == REPLIES
    answer = decode_reply(encode(Answer(9, 77, ["anything", 1])))
    assert isinstance(answer, RawAnswer)
    assert decode_any(answer.payload) == ["anything", 1]


def test_the_wire_is_plain_msgpack() -> None:
    body = encode(Read(1, 5, 0, None, [b"k"]))
    assert msgpack.unpackb(body) == [10, 1, 5, 0, None, [b"k"], None, 0, False, False]


def test_what_a_later_version_adds_is_ignored_and_what_has_a_default_may_be_left_out() -> None:
    assert decode_request(msgpack.packb([10, 1, 5, 0, None, [b"k"]])) == Read(1, 5, 0, None, [b"k"])
    assert decode_request(msgpack.packb([10, 1, 5, 0, None, [b"k"], None, 0, False, False, "new"])) == Read(
        1, 5, 0, None, [b"k"]
    )
    assert decode_reply(msgpack.packb([21, 1, 5])) == Written(1, 5)


@dataclass
class Bomb:
    opening: bytes
    rest: bytes


@pytest.mark.parametrize(
    "bomb",
    [
        pytest.param(Bomb(b"\x96\x0a\x01\x00\x00\xc0\xdd\x00\xff\xff\xff", b"\xc0" * 0xFFFFFF), id="a column of nil"),
        pytest.param(Bomb(b"\x96\x0a\x01\x00\x00\xc0\xdd\x00\xff\xff\xff", b"\xc4\0" * 0xFFFFFF), id="too many keys"),
        pytest.param(Bomb(b"\x97\x0c\x01\x00\x00\xc0\x02", b"\x91" * 1_000_000), id="deep nesting"),
    ],
)
def test_a_bomb_is_refused_without_building_it(bomb: Bomb) -> None:
    body = bomb.opening + bomb.rest
    tracemalloc.start()
    with pytest.raises(UNDECODABLE):
        decode_request(body)
    assert tracemalloc.get_traced_memory()[1] < 100_000
    tracemalloc.stop()


@settings(deadline=None)
@given(st.binary(max_size=200))
def test_garbage_raises_nothing_but_what_is_declared(body: bytes) -> None:
    for decode in (decode_request, decode_reply):
        try:
            decode(body)
        except UNDECODABLE as error:
            assert malformed(error).message.startswith("A frame is malformed: ")


@settings(deadline=None)
@given(st.sampled_from([10, 11, 12, 20, 21, 22, 23]), st.lists(st.sampled_from(ODD), max_size=16))
def test_fields_of_wrong_types_raise_nothing_but_what_is_declared(kind: int, fields: list[object]) -> None:
    body = msgpack.packb([kind, *fields])
    for decode in (decode_request, decode_reply):
        try:
            decode(body)
        except UNDECODABLE:
            continue


def test_no_column_with_far_more_rows_than_a_request_has_is_built() -> None:
    keys = [b""] * (COLUMN_LENGTH_HARD_MAX + 1)
    assert 11 * DEFAULT_LIMITS.operations_max > COLUMN_LENGTH_HARD_MAX, "decoding holds up everyone else"
    with pytest.raises(UNDECODABLE, match="length"):
        decode_request(encode(Read(1, 0, 0, None, keys)))


@pytest.mark.parametrize("code", sorted(BY_CODE))
def test_every_error_survives_the_wire(code: str) -> None:
    cls = BY_CODE[code]
    sent = cls.__new__(cls)
    ShardKVError.__init__(sent, "It happened.", detail={"shard": 3}, hint="Do this.")
    whole = decode_reply(encode(refused(1, 0, sent)))
    some = decode_reply(encode(Values(1, 0, [], problems=[problem([0], sent)])))
    assert isinstance(whole, Refused)
    assert isinstance(some, Values)
    for found in (whole.error(), some.problems[0].error()):
        assert type(found) is cls
        assert (found.message, found.detail, found.hint) == ("It happened.", {"shard": 3}, "Do this.")
        assert str(found) == "It happened. Do this."


def test_an_unknown_code_is_a_plain_error() -> None:
    sent = refused(1, 0, KeyTooLarge("x"))
    sent.code = "of_the_future"
    found = decode_reply(encode(sent))
    assert isinstance(found, Refused)
    assert type(found.error()) is ShardKVError


@settings(deadline=None, max_examples=20)
@given(st.integers(0, 2**40 - 1), st.integers(0, 2**24 - 1))
def test_a_route_names_a_shard_and_no_two_epochs_have_the_same(shard: int, epoch: int) -> None:
    route = route_of(shard, epoch)
    assert shard_of(route) == shard
    assert route < 2**64
    assert route_of(shard, epoch ^ 1) != route


@settings(deadline=None)
@given(st.lists(st.binary(max_size=300)), st.lists(st.integers(1, 50), min_size=1))
def test_any_cutting_of_the_stream_gives_the_same_bodies(bodies: list[bytes], cuts: list[int]) -> None:
    stream = b"".join(map(encode_frame, bodies))
    decoder, found, at, turn = FrameDecoder(300), [], 0, 0
    while at < len(stream):
        size = cuts[turn % len(cuts)]
        found += decoder.feed(stream[at : at + size])
        at, turn = at + size, turn + 1
    assert found == bodies
    assert not decoder.held_bytes


def test_a_giant_length_is_refused_before_its_body_arrives() -> None:
    decoder = FrameDecoder(4096)
    with pytest.raises(FrameTooLarge, match="4097 bytes was announced; the limit here is 4096"):
        decoder.feed((4097).to_bytes(4, "big"))


def test_half_a_frame_is_kept_for_later() -> None:
    decoder = FrameDecoder(100)
    frame = encode_frame(b"hello")
    assert decoder.feed(frame[:6]) == []
    assert decoder.held_bytes == 6
    assert decoder.feed(frame[6:]) == [b"hello"]


def test_a_large_frame_is_copied_once() -> None:
    frame = encode_frame(bytes(4 << 20))
    pieces = [frame[start : start + 200_000] for start in range(0, len(frame), 200_000)]
    decoder = FrameDecoder(1 << 30)
    tracemalloc.start()
    try:
        bodies = [body for piece in pieces for body in decoder.feed(piece)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert bodies == [bytes(4 << 20)]
    assert peak_bytes < 1.2 * len(frame)
