"""A range within one `{tag}` needs only the shard of that tag."""

import itertools

from shardkv.topology.tokens import has_one_tag, hash_token
from shardkv.wire.checks import next_prefix
from shardkv.wire.messages import Count, DeleteRange
from tests.router.range_world import Shards
from tests.router.world import Node, router_world


def test_a_range_of_one_tag_has_one_token():
    keys = sorted(bytes(key) for size in range(1, 6) for key in itertools.product(b"a{}~", repeat=size))
    narrowed = 0
    for place, start in enumerate(keys):
        assert not has_one_tag(start, None)
        for last, stop in itertools.pairwise(keys[place : place + 30]):
            if has_one_tag(start, stop):
                narrowed += 1
                assert hash_token(last) == hash_token(last + b"\0") == hash_token(start)
    assert narrowed > 100


async def test_scans_counts_and_deletes_of_a_tag_reach_one_shard():
    start = b"index:{alice}"
    stop = next_prefix(start)
    async with router_world(Node("node-1"), Node("node-2"), partition="hash", shards=4) as world:
        shard = world.view().shard_for(start)
        for reverse in (False, True):
            assert (await world.page(start=start, stop=stop, reverse=reverse)).keys == [b"%c" % (96 + shard.id)]
        shards = Shards(s1="", s2="", s3="", s4="")
        shards.keys[shard.id] = [start + b"1"]
        for node in world.nodes:
            node.answers = shards.answer
        assert (await world.ranges.count(world.view, Count(start, stop), None, lambda: False)).count == 1
        assert (await world.ranges.delete(world.view, DeleteRange(start, stop, None), None)).deleted == 1
        assert {node.name: len(node.asked) for node in world.nodes if node.asked} == {shard.node: 4}
