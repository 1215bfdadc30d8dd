"""A refusal names the key or range that the grants lack."""

import pytest

from shardkv import AuthError
from shardkv.topology.users import Grant
from shardkv.transport.security.access import Rights

RIGHTS = Rights("ann", [Grant("write", "default", b"orders:ann#")])


@pytest.mark.parametrize(
    ("key", "named"),
    [
        (b"orders:!definition", "the key 'orders:!definition'."),
        (b"\x1b[2J\n", r"the key '\x1b[2J\n'."),
        (b"k" * 60_000, f"the key '{'k' * 200}'...."),
    ],
    ids=["plain", "control characters", "long"],
)
def test_the_first_refused_key_is_named(key, named):
    with pytest.raises(AuthError) as raised:
        RIGHTS.check_keys("write", "default", [b"orders:ann#1#", key, b"later"])
    assert raised.value.message.endswith(f"start with 'orders:ann#', but not {named}")


@pytest.mark.parametrize(
    ("start", "stop", "named"),
    [
        (b"orders:", b"orders;", "all that start with 'orders:'"),
        (b"orders:ann#", None, "the range from 'orders:ann#' to the end"),
        (b"a", b"c", "the range from 'a' to 'c'"),
        (b"", None, "all keys"),
    ],
)
def test_a_refused_range_is_named(start, stop, named):
    with pytest.raises(AuthError) as raised:
        RIGHTS.check_range("read", "default", start, stop)
    assert raised.value.message.endswith(f"but not {named}.")
