"""Filters reject absent keys in any shard, and old ones are rewritten only on request."""

import random

import pytest

from shardkv.topology.tokens import are_within
from shardkv_node.engine import Engine
from shardkv_node.engine.tables import filter as key_filter
from shardkv_node.offline.store_command import store as store_command
from tests.node.engine.table_builders import old_filters


def keys_of_a_shard(shards: int) -> list[bytes]:
    keys = (b"user:%06d" % number for number in range(4000 * shards))
    return [key for key in keys if are_within([key], (shards - 1) * 2**64 // shards, None)]


def load(path, keys: list[bytes]) -> None:
    with Engine.open(path, durability="os", workers=0) as engine:
        engine.put_many(dict.fromkeys(keys[::2], b"v"))
        engine.compact()


def passing_share(path, keys: list[bytes]) -> float:
    with Engine.open(path, durability="os", workers=0) as engine:
        assert [*map(engine.get, keys)] == [None if place % 2 else b"v" for place in range(len(keys))]
        stats = engine.stats()
    assert stats["blocks_read"] == len(keys[::2]) + stats["filter_false_positives"]
    return stats["filter_false_positives"] / (stats["filter_false_positives"] + stats["filter_rejections"])


@pytest.mark.parametrize("shards", [1, 2, 3, 8, pytest.param(138, marks=pytest.mark.long)])
def test_few_absent_keys_pass(shards, tmp_path):
    load(tmp_path, keys := keys_of_a_shard(shards))
    assert passing_share(tmp_path, keys) < 0.03


@pytest.mark.parametrize("splits", range(0, 21, 2))
def test_any_range_of_hashes_fills_the_words_evenly(splits):
    chance = random.Random(splits)
    width = 2**64 >> splits
    start = chance.randint(0, 2**64 - width)
    words = key_filter.build([start + chance.randrange(width) for _ in range(2000)], 10)
    assert sum((word.bit_count() / 64) ** 4 for word in words) / len(words) < 0.025
    assert words.count(0) < 5


def test_old_filters_are_rewritten_only_on_request_and_only_once(tmp_path):
    def compact(*flags):
        before = {*tmp_path.glob("tables/*")}
        store_command.main(["compact", *flags, str(tmp_path)], standalone_mode=False)
        return before - {*tmp_path.glob("tables/*")}

    with old_filters():
        load(tmp_path, keys := keys_of_a_shard(16))
    assert not compact()
    assert passing_share(tmp_path, keys) > 0.9
    assert compact("--rewrite-filters")
    assert passing_share(tmp_path, keys) < 0.03
    assert not compact("--rewrite-filters")
