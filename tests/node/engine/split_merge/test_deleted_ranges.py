"""The rows that remember deleted ranges after a loss, and which saved keys they hide."""

import random

from shardkv.wire.spans import overlap
from shardkv_node.engine.split_merge.deleted_ranges import deleted_at, shares_of
from shardkv_node.engine.writes.hidden_keys import DeletedRange, deleted_range_key, parse_deleted_range

GOLDEN = {
    b"\xff" * 16 + b"x\x93\x07\x92\xc4\x01a\xc4\x01b\x92\x00\xc0": DeletedRange(7, (b"a", b"b"), (0, None)),
    b"\xff" * 16 + b"x\x93\x07\x92\xc4\x00\xc0\x92\x05\x09": DeletedRange(7, (b"", None), (5, 9)),
}
"""Format 1. Never change these."""


def test_the_stored_rows_stay_readable():
    for key, deleted in GOLDEN.items():
        assert parse_deleted_range(key) == deleted and deleted_range_key(deleted) == key


def test_a_key_is_hidden_in_exactly_the_tokens_in_which_it_was_deleted():
    rng = random.Random(1)

    def span(bound):
        start = rng.randrange(8)
        return bound(start), rng.choice([None, bound(rng.randint(start + 1, 8))])

    def key(number):
        return bytes([number])

    for _ in range(500):
        tokens, deletes = span(int), [DeletedRange(1, span(key), span(int)) for _ in range(rng.randrange(8))]
        shares = shares_of(tokens, deletes)
        for token in (at for at in range(9) if overlap(tokens, (at, at + 1))):
            (share,) = (each for each in shares if overlap(each, (token, token + 1)))
            found, own = (
                deleted_at(share[0], deletes),
                [e for e in deletes if overlap(e.hash_tokens, (token, token + 1))],
            )
            for one in ((key(number), key(number + 1)) for number in range(9)):
                assert sum(bool(overlap(each, one)) for each in found) == any(overlap(each.keys, one) for each in own)
