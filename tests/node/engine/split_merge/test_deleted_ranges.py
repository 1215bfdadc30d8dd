"""The rows that remember deleted ranges after a loss, and which saved keys they hide."""

import random

from shardkv.wire.spans import overlap
from shardkv_node.engine.split_merge.deleted_ranges import deleted_in
from shardkv_node.engine.writes.hidden_keys import DeletedRange, deleted_range_row, parse_deleted_range

GOLDEN = {
    b"\xff" * 16 + b"x\x93\x07\x92\xc4\x01a\xc4\x01b\x92\x00\xc0": DeletedRange(7, (b"a", b"b"), (0, None)),
    b"\xff" * 16 + b"x\x93\x07\x92\xc4\x00\xc0\x92\x05\x09": DeletedRange(7, (b"", None), (5, 9)),
}
"""Format 1. Never change these."""


def test_the_stored_rows_stay_readable():
    for key, deleted in GOLDEN.items():
        assert parse_deleted_range(key) == deleted and deleted_range_row(deleted) == {key: b"\1"}


def test_a_key_is_hidden_only_if_it_was_deleted_in_every_token():
    rng = random.Random(1)

    def span(bound):
        start = rng.randrange(8)
        return bound(start), rng.choice([None, bound(rng.randint(start + 1, 8))])

    def key(number):
        return bytes([number])

    for _ in range(500):
        tokens, deletes = span(int), [DeletedRange(1, span(key), span(int)) for _ in range(rng.randrange(8))]
        found = deleted_in(tokens, deletes)
        for one in ((key(number), key(number + 1)) for number in range(9)):
            shares = [each.hash_tokens for each in deletes if overlap(each.keys, one)]
            points = [(at, at + 1) for at in range(9) if overlap(tokens, (at, at + 1))]
            is_deleted = all(any(overlap(share, point) for share in shares) for point in points)
            assert sum(bool(overlap(each, one)) for each in found) == is_deleted
