"""Keys that are sent to another shard than their own: they are refused, and those already stored are never seen."""

import random

import pytest

from shardkv.errors import WrongShard
from shardkv.topology.bounds import check_routed
from shardkv.topology.documents import KeyspaceDocument, encode_document
from shardkv.topology.tokens import place_keyspace
from shardkv.topology.view import Topology
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Kind, Op, Page, ScanRequest
from tests.node.world import ask, call, error_of, found, put, sent, serving, tag_in

KEYS = [b"%c%d" % (letter, number) for letter in b"0ahz{" for number in range(40)] + [b"x{1}", b"y{1}", b"i", b"r"]


def topology_with_both_kinds():
    entries = []
    for first_id, partition in ((1, "hash"), (11, "range")):
        entries.append((f"keyspaces/{partition}", encode_document(KeyspaceDocument(partition, partition))))
        shards = place_keyspace(partition, partition, shards=3, split_at=[b"i", b"r"], nodes=["n"], first_id=first_id)
        entries += [(f"shards/{shard.id}", encode_document(shard)) for shard in shards]
    return Topology().with_entries(1, entries)


def test_exactly_the_writes_with_a_misrouted_key_are_refused():
    topology, rng = topology_with_both_kinds(), random.Random(1)
    for _ in range(500):
        keys, kinds = rng.sample(KEYS[-8:] + KEYS[::30], rng.choice([1, 4])), rng.choices(["hash", "range"], k=2)
        views = [topology.keyspace(rng.choice(kinds)) for _ in keys]
        routes = [view.routes[view.position(key)] for view, key in zip(views, keys, strict=True)]
        check_routed(topology, keys, routes)
        row = rng.randrange(len(keys))
        routes[row] = rng.choice([route for route in views[row].routes if route != routes[row]])
        with pytest.raises(WrongShard):
            check_routed(topology, keys, routes)


async def test_a_node_applies_nothing_of_a_misrouted_write(tmp_path):
    async with serving(tmp_path) as world, world.peer("client") as client:
        own, stray = tag_in(world, 1), tag_in(world, 2)
        assert isinstance(error_of(await sent(client, put(own, stray))), WrongShard)
        assert await found(world, own, stray) == [(None, 0)] * 2
        assert error_of(await sent(client, put(own))) is None


async def test_stored_strays_and_their_deletes_hide_and_change_nothing(tmp_path):
    async with serving(tmp_path) as world:
        view = world.node._views.newest.keyspace("default")
        real = {key: view.shard_for(key).id for key in KEYS[::2]}
        for key, shard in real.items():
            await world.ask(put(key, value=b"real", shard=shard))
        for shard in view.shards:  # a node takes a router's word, as it took everyone's up to 0.2.0
            strays = [key for key in KEYS if view.shard_for(key) is not shard]
            delete = put(*strays[::3], value=b"", shard=shard.id)
            delete.kinds = int(Kind.DELETE)
            await world.ask_all([put(*strays, value=b"stray", shard=shard.id), delete])
        for reverse in (False, True):
            rows, scan = [], ScanRequest(b"", None, reverse, False, 7, 9999, [(one.id, 1) for one in view.shards])
            while True:
                page = Page.decode((await world.ask(call(Op.SCAN, scan))).payload)
                rows += zip(page.keys, page.values, strict=True)
                if page.frontier is None:
                    break
                setattr(scan, "stop" if reverse else "start", page.frontier)
            assert rows == [(key, b"real") for key in sorted(real, reverse=reverse)]
        for shard in view.shards:  # only the shard of a tag may skip the check of each key
            scan = ScanRequest(b"x{1}", b"x{1~", False, False, 7, 9999, [(shard.id, 1)])
            page = Page.decode((await world.ask(call(Op.SCAN, scan))).payload)
            assert page.values == ([b"real"] if shard.id == real[b"x{1}"] else [])
        in_first = list(real.values()).count(1)
        assert await ask(world, Op.COUNT, Count(b"", None), CountReply.decode) == CountReply(in_first, None)
        assert (
            await ask(world, Op.DELETE_RANGE, DeleteRange(b"", None, None), DeleteRangeReply.decode)
        ).deleted == in_first


@pytest.mark.parametrize("reverse", [False, True])
async def test_the_frontier_of_a_range_shard_stays_within_its_bounds(tmp_path, reverse):
    async with serving(tmp_path) as world:
        await world.ask(put(*KEYS))
        store, middle = world.node._store, topology_with_both_kinds().shards[12]
        tablet = world.node._ownership.tablets[route_of(1, 1)]
        page = store.scan_page([tablet], b"", None, reverse=reverse, limit=5, shards=[middle])
        assert (page.keys, page.frontier) == ([b"i"], None)
