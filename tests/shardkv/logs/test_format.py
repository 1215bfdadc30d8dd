import random
from itertools import pairwise

from shardkv.logs.format import FIRST_GENERATION, LogKeys
from shardkv.topology.tokens import hash_token, tag_range


def test_the_keys_of_a_name_share_a_shard_and_a_prefix_that_no_other_name_has():
    rng = random.Random(1)
    parts = ["%", "}", "{", ":", "7D", "25", "}:", "entry:", "1", "\0", "é"]
    names = {"".join(rng.choices(parts, k=rng.randrange(5))) for _ in range(2000)}
    roots = []
    for name in names:
        keys = LogKeys(name)
        own = [keys.prefix_of(FIRST_GENERATION), keys.generation(1), keys.trimmed]
        assert own == sorted(own) and len({*map(hash_token, own)}) == 1
        [(root, _)] = {*map(tag_range, own)}
        roots.append(root)
    roots.sort()
    assert not any(later.startswith(root) for root, later in pairwise(roots))
