"""The compiled routing finds the shards that the one in Python does."""

from __future__ import annotations

import random

import pytest

from shardkv.topology import tokens, view
from shardkv.topology.tokens import hash_token, place_keyspace

pytestmark = pytest.mark.skipif(tokens.compiled is None, reason="routing is not compiled")


@pytest.mark.parametrize("partition", ["hash", "range"])
@pytest.mark.parametrize(("count", "nodes"), [(1, 1), (2, 1), (3, 3), (16, 3), (301, 300)])
def test_same_routes_and_parts(partition, count, nodes, monkeypatch):
    chance, names = random.Random(count), [f"n{number}" for number in range(nodes)]
    keys = [bytes(chance.choices(b"{}\0az", k=chance.randint(0, 7))) for _ in range(400)]
    shards = place_keyspace("k", partition, shards=count, split_at=keys[: count - 1], nodes=names, first_id=1)
    keyspace = view.KeyspaceView("k", partition, shards)
    found = keyspace.routes_of(keys), keyspace.by_owner(keys)
    monkeypatch.setattr(view, "compiled", None)
    assert (keyspace.routes_of(keys), keyspace.by_owner(keys)) == found


@pytest.mark.parametrize("are_within", [tokens.are_within, tokens.python_are_within])
def test_a_shard_has_its_start_but_not_its_stop(are_within):
    keys = [b"a", b"x{b}", b"{}c"]
    low, _, high = sorted(map(hash_token, keys))
    assert are_within(keys, low, high + 1) and are_within(keys, 0, None)
    assert not are_within(keys, low + 1, None) and not are_within(keys, low, high)
    assert tokens.compiled.routes_of(keys[:1], [hash_token(b"a")], [7, 8]) == [8]
