"""The frame of a commit, and its participants."""

import random

import pytest
from msgspec.structs import replace

from shardkv.errors import BatchTooLarge, RequestError
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.topology.documents import ShardDocument
from shardkv.topology.participants import by_shard
from shardkv.topology.view import KeyspaceView
from shardkv.wire.checks import DELETE, INCR, PUT, check_write
from shardkv.wire.frames import KEEP_TTL, decode_request, encode
from shardkv.wire.transactions import ReadWriteSet, check_commit, commit_frame, is_commit

CHANGES = {b"m": (PUT, b"v", 5), b"b": (INCR, b"-1", KEEP_TTL), b"x": (DELETE, b"", 0)}
FRAME = commit_frame(CHANGES, {b"m": 7, b"c": 0}, [(b"", b"d"), (b"l", None), (b"z", b"")], bytes(24))


def test_each_shard_gets_its_reads_writes_and_ranges():
    bounds = [b"", b"k", b"w", None]
    view = KeyspaceView("k", "range", [ShardDocument(n, "k", *bounds[n : n + 2], 1, "node") for n in range(3)])
    assert is_commit(FRAME) and FRAME.keys[0] == b"b"
    assert [
        participant for _, participant in by_shard(view, check_commit(decode_request(encode(FRAME)), DEFAULT_LIMITS))
    ] == [
        ReadWriteSet(view.routes[0], [b"c"], [0], [(b"", b"d")], [b"b"], [INCR], [b"-1"], [KEEP_TTL]),
        ReadWriteSet(view.routes[1], [b"m"], [7], [(b"l", None)], [b"m"], [PUT], [b"v"], [5]),
        ReadWriteSet(view.routes[2], [], [], [(b"l", None)], [b"x"], [DELETE], [b""], [0]),
    ]


def test_it_is_never_taken_for_a_plain_write():
    with pytest.raises(RequestError):
        check_write(commit_frame({b"k": (PUT, b"", 0)}, {}), DEFAULT_LIMITS)


def test_a_limit_is_named():
    check_commit(FRAME, Limits(operations_max=3))  # its fourth key is only checked
    with pytest.raises(BatchTooLarge, match="4 keys; the limit operations_max is 2"):
        check_commit(FRAME, Limits(operations_max=2))
    with pytest.raises(BatchTooLarge, match="37 keys; the limit operations_max is 20"):
        check_commit(commit_frame(CHANGES, {b"%d" % number: 0 for number in range(34)}), Limits(operations_max=20))
    with pytest.raises(BatchTooLarge, match="101 ranges; the limit ranges_max is 100"):
        check_commit(commit_frame(CHANGES, {}, [(b"a", None)] * 101), DEFAULT_LIMITS)


def test_a_damaged_frame_is_refused_or_is_a_valid_transaction():
    rng, refused = random.Random(1), 0
    choices = {"keys": [b"", b"b", b"q"], "values": [b"", b"1", b"text"], "expected": [None, -1, 0]}
    choices |= {"ttl_ms": [0, -5, 1 << 60], "kinds": range(12)}
    for _ in range(1500):
        name = rng.choice([*choices])
        column, place = [*getattr(FRAME, name)], rng.randrange(len(FRAME.keys))
        column[place : place + rng.choice([1, 1, 1, 0, 9])] = rng.sample(choices[name], rng.choice([1, 1, 1, 0]))
        frame = replace(FRAME, **{name: bytes(column) if name == "kinds" else column})
        try:
            participant = check_commit(frame, DEFAULT_LIMITS)
        except RequestError:
            refused += 1
            continue
        assert (
            participant.is_consistent()
            and frame.keys[0] in participant.keys
            and len({*participant.keys}) == len(participant.keys)
        )
        assert all(participant.keys + participant.read_keys) and min(participant.expected, default=0) >= 0
        assert {*participant.kinds} <= {PUT, DELETE, INCR} and max(participant.ttl_ms) < 1 << 60
    assert 500 < refused < 1400
