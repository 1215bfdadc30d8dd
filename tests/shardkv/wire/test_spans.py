"""The arithmetic of ranges."""

import random
from itertools import combinations, product

from shardkv.wire.spans import common_prefix, separator


def test_a_common_prefix_is_the_longest_that_all_keys_have():
    rng = random.Random(1)
    for _ in range(500):
        keys = [bytes(rng.choices(b"\0\0\0\xff", k=rng.randrange(6))) for _ in range(rng.randint(1, 4))]
        shared = [keys[0][:size] for size in range(6) if all(key.startswith(keys[0][:size]) for key in keys)]
        assert common_prefix(keys) == shared[-1]


def test_no_bound_between_two_keys_is_shorter_than_their_separator():
    keys = sorted(bytes(key) for size in range(4) for key in product(b"\0a\xff", repeat=size))
    for below, above in combinations(keys, 2):
        bound = separator(below, above)
        assert below < bound <= above
        assert len(bound) == min(len(key) for key in keys if below < key <= above)
