"""Where the replicas of a new keyspace go, and when they are refused."""

from collections import Counter

import pytest

from shardkv.control.state.keyspaces import create_keyspace
from shardkv.errors import InvalidArgument
from tests.shardkv.control.world import replicated_book


@pytest.mark.parametrize(("hosts", "copies"), [("aaa", 3), ("abcde", 3), ("aabbcc", 3), ("aabb", 3), ("abcdef", 5)])
def test_replicas_are_even_and_on_different_hosts(hosts, copies):
    topology = replicated_book(hosts, shards=120, replicas=copies).topology
    shards = topology.keyspace("default").shards
    for shard in shards:
        assert len({*shard.isr}) == copies and shard.min_isr == copies // 2 + 1
        assert len({topology.nodes[name].host for name in shard.holders}) == min(copies, len({*hosts}))
    held = Counter(name for shard in shards for name in shard.holders)
    assert max(held.values()) - min(held.values()) <= 2
    assert len({shard.holders[1] for shard in shards if shard.node == "n1"}) > 1


@pytest.mark.parametrize(("copies", "message"), [(2, "1, 3 or 5"), (0, "1, 3 or 5"), (5, "has 3 active nodes")])
def test_impossible_numbers_are_refused(copies, message):
    with pytest.raises(InvalidArgument, match=message):
        create_keyspace(replicated_book("abc").topology, "k", replicas=copies)
