"""`follow` leaves out the changes that no moment can restore, and keeps all others."""

import random

from shardkv.backup.following.change_buffer import ChangeBuffer
from shardkv.backup.location.changes_format import CHANGE_OVERHEAD_BYTES, Versions
from shardkv.wire.watch import DELETE, EXPIRE, PUT


def point(version):
    return Versions("hash", [0], [version])


def test_an_expired_value_only_hides_the_one_before_it():
    changes = ChangeBuffer()
    changes.add([(1, b"message", PUT, 5, b"x" * 1000), (2, b"session", PUT, 9, b"alive")], point(2))
    changes.add([(3, b"message", EXPIRE, 0, b""), (4, b"stored earlier", EXPIRE, 0, b"")], point(2))
    assert [*changes] == [(1, b"message", 0, None), (2, b"session", 9, b"alive")]
    assert changes.size == len(b"messagesessionalive") + 2 * CHANGE_OVERHEAD_BYTES


def test_each_restore_point_has_the_last_change_of_each_key_and_little_else():
    rng, keys = random.Random(1), [b"a", b"b", b"c"]
    events = [(version, rng.choice(keys), rng.choice([PUT, DELETE]), 0, b"%d" % version) for version in range(1, 301)]
    stored, read = [], 0
    for point_at in range(50, 301, 50):
        changes, beyond = ChangeBuffer(), point_at + rng.randrange(20)
        changes.add(events[read:beyond], point(point_at))
        stored, read = [*stored, *changes], beyond
        assert len([*changes]) <= 2 * len(keys)
        expected = {key: value if kind == PUT else None for _, key, kind, _, value in events[:point_at]}
        assert {key: value for version, key, _, value in stored if version <= point_at} == expected
