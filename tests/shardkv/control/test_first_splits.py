"""From about 1,000 keys, each node gets a part of a range keyspace."""

from collections import Counter

import pytest

from shardkv.cli.admin.cluster_nodes import _say_why_short
from shardkv.control.state import first_splits
from tests.shardkv.control.spread_world import SpreadWorld


def loaded(keys, nodes=3, *, row_bytes=100, shape=None, **options):
    world = SpreadWorld(nodes, row_bytes=row_bytes, **options)
    world.create(**shape or {})
    world.write([b"city:%06d" % number for number in range(keys)])
    return world


def assert_stays_idle(world):
    world.tick(10)
    jobs = [job.id for job in world.jobs]
    world.tick(30, step_ms=100_000)
    assert [job.id for job in world.jobs] == jobs


@pytest.mark.parametrize(("nodes", "replicas"), [(2, 1), (3, 1), (5, 1), (7, 1), (3, 3), (4, 3), (6, 3)])
@pytest.mark.parametrize("row_bytes", [30, 20_000])
def test_each_node_gets_a_part_at_once_and_then_nothing_happens(nodes, replicas, row_bytes):
    world = loaded(1000, nodes, replicas=replicas, row_bytes=row_bytes)
    world.tick(4 * nodes + 8 * replicas, step_ms=500)
    assert len(world.shards_of()) == nodes
    assert all(0.75 <= fill <= 1.25 for fill in world.fills("events").values())
    assert_stays_idle(world)
    assert all(world.fills("events").values())


@pytest.mark.parametrize(
    ("keys", "nodes", "settings"),
    [
        (800, 3, {}),
        (5000, 1, {}),
        (5000, 3, {"auto_split": False}),
        (5000, 3, {"auto_balance": False}),
        (5000, 3, {"split_bytes": 1 << 29, "split_node_parts": 0}),
    ],
)
def test_few_keys_one_node_and_the_settings_keep_one_shard(keys, nodes, settings):
    world = loaded(keys, nodes, **settings)
    world.tick(30)
    assert not world.jobs


def test_no_first_split_starts_while_a_node_is_down():
    world = SpreadWorld(4, row_bytes=100)
    world.create()
    world.fail(min(world.book.topology.nodes.keys() - {world.shards_of()[0].node}))
    world.write([b"%06d" % number for number in range(1000)])
    world.tick(20)
    assert len(world.shards_of()) == 1


@pytest.mark.parametrize("auto_balance", [False, True])
@pytest.mark.parametrize(("nodes", "added"), [(1, 2), (3, 1), (3, 3)])
def test_new_nodes_get_their_share(nodes, added, auto_balance):
    world = loaded(1000, nodes, auto_balance=auto_balance)
    world.tick(20)
    names = world.add_nodes(added)
    assert min(world.fills("events")[name] for name in names) >= 0.6
    world.tick(30)
    assert_stays_idle(world)


def imported(early_keys, row_bytes=100, **options):
    """`early_keys`: those that an ordered import has written by the time of the first splits."""
    world = loaded(early_keys, hash_shards=1, row_bytes=row_bytes, **options)
    world.tick(20)
    world.write([b"city:%06d" % number for number in range(early_keys, 34_000)])
    world.tick()
    return world


@pytest.mark.parametrize("early_keys", [34_000, 25_000, 17_000, 8000, 4000, 1000])
@pytest.mark.parametrize(("added", "share"), [(1, 0.75), (2, 0.5)])
def test_add_node_leaves_a_small_keyspace_as_even_as_a_rebalance(capsys, early_keys, added, share):
    world = imported(early_keys)
    world.add_nodes(added)
    _say_why_short(world.preview())
    assert not capsys.readouterr().err and min(world.fills("events").values()) >= share


def test_add_node_moves_a_larger_keyspace_only_to_the_new_node_and_advises_a_rebalance(capsys):
    world = imported(1000, row_bytes=1500, balance_min_bytes=1 << 40)
    [name] = world.add_nodes(1)
    assert {move.target for job in world.jobs if job.kind == "add" for move in job.moves} == {name}
    _say_why_short(world.preview())
    assert "A rebalance would move more data" in capsys.readouterr().err


def test_add_node_fills_no_node_that_was_added_without_its_share():
    world = imported(1000)
    world.ask("add_node", name="spare", rebalance=False)
    world.book.join("spare", "host-of-spare")
    world.add_nodes(1)
    assert not world.fills("events")["spare"]


def test_a_rebalance_shares_a_keyspace_that_has_grown_at_one_end():
    world = loaded(1000)
    world.tick(20)
    world.write([b"city:%06d" % number for number in range(1000, 20_000)])
    world.tick(30)
    assert len(world.shards_of()) == 3 and world.preview().splits
    world.rebalance()
    assert min(world.fills("events").values()) >= 0.6
    assert not world.preview().splits and not world.preview().moves


def test_shards_that_have_stayed_empty_are_no_parts():
    world = loaded(1000, shape={"shards": 16})
    world.tick(30)
    assert all(world.fills("events").values())
    assert_stays_idle(world)


def test_a_keyspace_that_is_emptied_is_merged_again():
    world = loaded(1000)
    world.tick(20)
    assert len(world.shards_of()) == 3
    world.keys["events"].clear()
    world.tick(40, step_ms=5000)
    assert len(world.shards_of()) == 1


def test_a_node_that_is_full_of_other_data_keeps_its_part():
    world = loaded(1000, row_bytes=25_000)
    world.create("mail")
    world.write([b"queue:{mail}:%d" % number for number in range(4000)], "mail")
    world.tick(60)
    assert_stays_idle(world)
    world.rebalance()
    assert all(world.fills("events").values())


def test_many_keyspaces_are_only_split_while_the_nodes_have_few_shards(monkeypatch):
    monkeypatch.setattr(first_splits, "RANGE_SHARDS_MAX", 4)
    world = SpreadWorld(3, row_bytes=100)
    for name in "abcdefgh":
        world.create(name)
        world.write([b"%04d" % number for number in range(1000)], name)
    world.tick(60)
    assert 12 <= Counter(isinstance(shard.start, bytes) for shard in world.shards)[True] <= 13


def test_a_small_shard_is_split_by_hand_without_a_key():
    world = loaded(200)
    world.wait(world.ask("split_shard", shard=world.shards_of()[0].id)["job"])
    assert [shard.start for shard in world.shards_of()] == [b"", b"city:000100"]
