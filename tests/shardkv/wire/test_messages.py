"""Payloads of calls: what does not fit is an invalid argument, refused before it costs memory."""

import tracemalloc

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.errors import InvalidArgument
from shardkv.wire.frames import Call, decode_request, encode
from shardkv.wire.messages import (
    ADMIN_BYTES_MAX,
    Count,
    DeleteRange,
    MetaRead,
    MetaTxn,
    Op,
    Page,
    ScanRequest,
    decode_admin,
    raw,
)
from tests.shardkv.wire.odd_values import ODD

MAP_BOMB = b"\x91\xdd\x00\xff\xff\xff" + b"\x80" * 0xFFFFFF


def test_a_payload_arrives_as_it_was_sent() -> None:
    scan = ScanRequest(b"a", None, True, False, 10, 1000, [(4, 2)], partial=True)
    found = decode_request(encode(Call(1, 0, 0, None, Op.SCAN, raw(scan))))
    assert isinstance(found, Call)
    assert ScanRequest.decode(found.payload) == scan


def test_a_bomb_in_a_payload_is_refused_without_building_it() -> None:
    tracemalloc.start()
    with pytest.raises(InvalidArgument, match="A Page message is malformed"):
        Page.decode(msgspec.Raw(MAP_BOMB))
    assert tracemalloc.get_traced_memory()[1] < 100_000
    tracemalloc.stop()


@pytest.mark.parametrize("text", [b"\xa2\xff\xfe", b"\xa3\xed\xa0\x80"], ids=["not UTF-8", "surrogate"])
def test_text_that_is_not_utf_8_is_an_invalid_argument(text: bytes) -> None:
    with pytest.raises(InvalidArgument, match="A MetaRead message is malformed"):
        MetaRead.decode(msgspec.Raw(b"\x91" + text))


@settings(deadline=None)
@given(st.lists(st.sampled_from(ODD), max_size=9))
def test_wrong_types_in_a_payload_are_invalid_arguments(value: object) -> None:
    for decode in (ScanRequest.decode, Count.decode, DeleteRange.decode, MetaTxn.decode):
        try:
            decode(raw(value))
        except InvalidArgument as error:
            assert "malformed" in error.message


@pytest.mark.parametrize("asked", [{"verb": 1}, {}, [], {"verb": "x", "more": bytes(ADMIN_BYTES_MAX)}])
def test_an_admin_request_names_a_verb_and_is_short(asked: object) -> None:
    with pytest.raises(InvalidArgument, match="An admin request"):
        decode_admin(raw(asked))
