import re

import pytest

from shardkv.base.units import TTL_MS_MAX
from shardkv.errors import (
    BatchTooLarge,
    InvalidArgument,
    InvalidKey,
    InvalidRange,
    KeyTooLarge,
    RequestError,
    ValueTooLarge,
)
from shardkv.limits import Limits
from shardkv.wire.checks import check_keys, check_range, check_read, check_values, check_write
from shardkv.wire.frames import EXPIRES_AT, KEEP_TTL, Read, Write
from shardkv.wire.messages import Kind

LIMITS = Limits(key_bytes_max=10, value_bytes_max=20, operations_max=3)


def test_what_is_within_the_limits_passes() -> None:
    check_keys([b"a" * 10], LIMITS)
    check_values([b"", b"v" * 20], LIMITS)
    check_range(b"a", b"a", LIMITS)
    check_range(b"", None, LIMITS)


def test_each_limit_has_its_own_error_that_says_which_and_by_how_much() -> None:
    with pytest.raises(InvalidKey, match="Keys must not be empty"):
        check_keys([b"a", b""], LIMITS)
    with pytest.raises(KeyTooLarge, match="11 bytes long; the limit is 10") as info:
        check_keys([b"a", b"b" * 11], LIMITS)
    assert info.value.detail["index"] == 1
    with pytest.raises(BatchTooLarge, match="4 keys; the limit is 3"):
        check_keys([b"a"] * 4, LIMITS)
    with pytest.raises(ValueTooLarge, match="21 bytes long; the limit is 20"):
        check_values([b"v" * 21], LIMITS)
    with pytest.raises(InvalidRange, match=r"stops at b'a', before its start b'b'"):
        check_range(b"b", b"a", LIMITS)


SESSION = bytes(16)
PUT, DELETE, INCR, CHECK, EXPIRE, POP = Kind.PUT, Kind.DELETE, Kind.INCR, Kind.CHECK, Kind.EXPIRE, Kind.POP


def write(
    kinds: int | bytes, *rows: tuple[bytes, bytes], session: object = None, number: object = 0, **more: object
) -> Write:
    keys, values = [key for key, _ in rows], [value for _, value in rows]
    return Write(1, 0, 0, None, session, number, kinds, keys, values, **more)  # type: ignore[arg-type]


K, L = (b"k", b"v"), (b"l", b"w")
GONE, ONE = (b"k", b""), (b"k", b"1")


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        (write(PUT), "holds no operation"),
        (Write(1, 0, 0, None, None, 0, PUT, [b"k"], []), "1 keys and 0 values"),
        (write(PUT, (b"", b"v")), "Keys must not be empty"),
        (write(PUT, K, K, K, K), "4 keys; the limit is 3"),
        # ids
        (write(PUT, K, session=b"short", number=1), "a session of 16 bytes"),
        (write(PUT, K, session=SESSION, number=0), "a number from 1"),
        (write(PUT, K, session=SESSION, number=1 << 64), "a number from 1"),
        (write(PUT, K, L, session=SESSION, number=1, apart=True), "has one id"),
        (write(PUT, K, L, session=[SESSION] * 2, number=[1, 2]), "has one id"),
        (write(PUT, K, L, session=[SESSION] * 2, number=1, apart=True), "has one id"),
        (write(PUT, K, L, session=[SESSION], number=[1], apart=True), "has one id"),
        (write(PUT, K, session=[SESSION], number=[], apart=True), "has one id"),
        (write(PUT, K, session=[], number=[1], apart=True), "has one id"),
        (write(PUT, K, L, session=[SESSION] * 2, number=[1, 0], apart=True), "a number from 1"),
        (write(PUT, K, L, session=[SESSION, b""], number=[1, 1], apart=True), "a session of 16 bytes"),
        # kinds
        (write(0, K), "unknown kind"),
        (write(3, K), "unknown kind"),
        (write(4, K), "unknown kind"),
        (write(-1, K), "unknown kind"),
        (write(10**12, K), "unknown kind"),
        (write(b"\1\3", K, GONE), "unknown kind"),
        (write(b"\1", K, GONE), "2 keys and 1 kinds"),
        (write(b"", K), "1 keys and 0 kinds"),
        (write(DELETE, K), "delete with a value"),
        (write(b"\1\2", K, L), "delete with a value"),
        # increments
        (write(INCR, ONE, ONE), "the only row of its write"),
        (write(b"\1\5", K, ONE), "the only row of its write"),
        (write(INCR, GONE), "64-bit integer"),
        (write(INCR, (b"k", b"+1")), "64-bit integer"),
        (write(INCR, (b"k", b"9223372036854775808")), "64-bit integer"),
        (write(b"\1\5", K, L, apart=True), "64-bit integer"),
        # other rows that need the value of their key
        (write(EXPIRE, GONE, GONE), "the only row of its write"),
        (write(b"\1\7", K, GONE), "the only row of its write"),
        (write(b"\1\x08", K, GONE), "the only row of its write"),
        (write(POP, GONE, GONE, apart=True), "a pop the only row of its frame"),
        (write(POP, K), "with a value"),
        (write(EXPIRE, K), "with a value"),
        # expected versions
        (write(PUT, K, expected=[]), "1 keys and expects 0 versions"),
        (write(PUT, K, expected=[-1]), "or a negative one"),
        (write(CHECK, GONE, expected=[1]), "only checks"),
        (write(b"\1\6", K, GONE), "without the version"),
        (write(b"\1\6", K, GONE, expected=[1, None]), "without the version"),
        (write(b"\1\6", K, GONE, expected=[None, 1], apart=True), "check as a separate write"),
        # times to live
        (write(PUT, K, ttl_ms=-1), "not -1"),
        (write(PUT, K, ttl_ms=-2), "not -2"),
        (write(INCR, ONE, ttl_ms=KEEP_TTL - TTL_MS_MAX - 1), "A TTL must be from 1 to"),
        (write(EXPIRE, GONE, ttl_ms=KEEP_TTL), "not -1"),
        (write(INCR, ONE, ttl_ms=EXPIRES_AT + 1), "A TTL must be from 1 to"),
        (write(PUT, K, ttl_ms=EXPIRES_AT), "A TTL must be from 1 to"),
        (write(PUT, K, ttl_ms=EXPIRES_AT + TTL_MS_MAX + 1), "A TTL must be from 1 to"),
        (write(PUT, K, ttl_ms=TTL_MS_MAX + 1), "A TTL must be from 1 to"),
        (write(PUT, K, ttl_ms=[1, 1]), "1 keys and 2 TTLs"),
        (write(DELETE, GONE, ttl_ms=1), "Only puts, increments and expires"),
        (write(POP, GONE, ttl_ms=1), "Only puts, increments and expires"),
        (write(b"\1\2", K, GONE, ttl_ms=[0, 1]), "Only puts, increments and expires"),
    ],
)
def test_columns_that_do_not_agree_are_refused(wrong: Write, told: str) -> None:
    with pytest.raises(RequestError, match=re.escape(told)):
        check_write(wrong, LIMITS)


@pytest.mark.parametrize(
    "right",
    [
        write(b"\1\2", K, GONE, want=2),
        write(INCR, (b"k", b"-9223372036854775808"), ttl_ms=TTL_MS_MAX),
        write(INCR, ONE, ttl_ms=KEEP_TTL),
        write(b"\1\5\5", K, ONE, ONE, ttl_ms=[7, KEEP_TTL, 0], apart=True),
        write(INCR, ONE, ttl_ms=KEEP_TTL - TTL_MS_MAX),
        write(EXPIRE, GONE, ttl_ms=1),
        write(EXPIRE, GONE, GONE, ttl_ms=[0, 1], apart=True),
        write(POP, GONE, apart=True),
        write(DELETE, GONE, expected=[7]),
        write(b"\2\6", GONE, (b"other", b""), expected=[None, 0]),
        write(PUT, K, L, ttl_ms=1),
        write(PUT, K, L, session=SESSION, number=(1 << 64) - 1),
        write(PUT, K, session=SESSION, number=1, apart=True),
        write(PUT, K, L, session=[SESSION, SESSION], number=[1, 2], apart=True),
        write(PUT, K, L, expected=[None, 4], apart=True),
    ],
)
def test_what_a_write_may_be(right: Write) -> None:
    check_write(right, LIMITS)


def test_a_read_has_a_key() -> None:
    check_read(Read(1, 0, 0, None, [b"k"]), LIMITS)
    with pytest.raises(InvalidArgument, match="no key"):
        check_read(Read(1, 0, 0, None, []), LIMITS)
