"""Many keys are routed to the shards that each one is."""

import random

import pytest

from shardkv.topology import view
from shardkv.topology.tokens import are_within, hash_token, place_keyspace


@pytest.mark.parametrize("partition", ["hash", "range"])
@pytest.mark.parametrize(("count", "nodes"), [(1, 1), (2, 1), (3, 3), (16, 3), (301, 300)])
def test_same_routes_and_parts(partition, count, nodes):
    chance, names = random.Random(count), [f"n{number}" for number in range(nodes)]
    keys = [bytes(chance.choices(b"{}\0az", k=chance.randint(0, 7))) for _ in range(400)]
    shards = place_keyspace("k", partition, shards=count, split_at=keys[: count - 1], nodes=names, first_id=1)
    keyspace = view.KeyspaceView("k", partition, shards)
    positions = list(map(keyspace.position, keys))
    routes, parts = keyspace.by_owner(keys)
    assert routes == keyspace.routes_of(keys) == [keyspace.routes[position] for position in positions]
    owners = [keyspace.owners[position] for position in positions]
    assert parts.keys() == set(owners)
    for owner, (mask, places) in parts.items():
        assert list(mask) == [each == owner for each in owners]
        assert places == [place for place, each in enumerate(owners) if each == owner]


def test_a_shard_has_its_start_but_not_its_stop():
    keys = [b"a", b"x{b}", b"{}c"]
    low, _, high = sorted(map(hash_token, keys))
    assert are_within(keys, low, high + 1) and are_within(keys, 0, None)
    assert not are_within(keys, low + 1, None) and not are_within(keys, low, high)
