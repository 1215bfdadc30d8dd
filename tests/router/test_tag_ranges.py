"""A range within one `{tag}` needs only the shard of that tag."""

import itertools
import random

import pytest

from shardkv.topology.pages import frontier_after
from shardkv.topology.tokens import has_one_tag, hash_token
from shardkv.wire.checks import next_prefix
from shardkv.wire.messages import Count, DeleteRange, Page, ScanRequest
from tests.cases import seeds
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


async def scan_all(keys, *, reverse, start=b"", stop=b"z"):
    """Scan rows of 10 KB on six nodes. Returns the keys, and how many values the nodes have sent."""
    found, sent, value = [], 0, bytes(10_000)

    def answer(node, connection, request):
        nonlocal sent
        scan = ScanRequest.decode(request.payload)
        shards = [shard for shard, _ in scan.shards]
        rest = [key for key, shard in owners.items() if shard in shards and scan.start <= key < scan.stop]
        taken = rest[: min(scan.limit, scan.page_bytes // len(value))]
        frontier = frontier_after(taken[-1], reverse=reverse) if taken != rest else None
        values = None if scan.keys_only else [value] * len(taken)
        sent += len(values or ())
        connection.reply(request.id, Page(taken, values, frontier, shards, []))

    nodes = [Node(f"node-{number}", answer) for number in range(1, 7)]
    async with router_world(*nodes, partition="hash", shards=12) as world:
        owners = {key: world.view().shard_for(key).id for key in sorted(keys, reverse=reverse)}
        while True:
            page = await world.page(start=start, stop=stop, reverse=reverse, limit=10_000, timeout_s=30)
            found += page.keys
            if page.frontier is None:
                return found, sent
            start, stop = (start, page.frontier) if reverse else (page.frontier, stop)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("tag_rows", [7, 20, 150])
async def test_a_long_scan_over_large_tags_fetches_each_row_about_once(tag_rows, reverse):
    keys = [b"a{%03d}%03d" % divmod(number, tag_rows) for number in range(1200)]
    found, sent = await scan_all(keys, reverse=reverse)
    assert found == sorted(keys, reverse=reverse)
    assert sent < 1.3 * len(keys)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
async def test_a_long_scan_misses_no_key_around_tags(seed, reverse):
    keys = sorted(bytes(key) for size in range(1, 6) for key in itertools.product(b"a{}~", repeat=size))
    rng = random.Random(seed)
    low, high = rng.randrange(400), rng.randrange(400, len(keys))
    found, _ = await scan_all(keys, reverse=reverse, start=keys[low], stop=keys[high])
    assert found == sorted(keys[low:high], reverse=reverse)
