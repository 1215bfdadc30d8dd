"""Every path that places a copy follows the same goals: create, restore, replicas, repair, removal and rebalance."""

from collections import Counter

import pytest
from msgspec.structs import replace

from shardkv.control.balance.live_layout import LiveLayout
from shardkv.control.commands import restore
from shardkv.control.commands.commands import plan
from shardkv.control.planning.layout import Layout
from shardkv.control.shards.node_report import ShardReport
from shardkv.control.status.describe import describe_status
from shardkv.topology.documents import HASH_TOKENS, KeyspaceDocument, Restoring
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld

GB = 1 << 30


def world_in(zones, **shape):
    """One node on a host of its own for each letter, which names its zone. The default keyspace ignores the zones."""
    world = ReplicaWorld([f"h{n}" for n in range(len(zones))], **shape)
    nodes = zip(world.book.topology.nodes.values(), zones, strict=True)
    world.book.put(**{f"nodes/{node.name}": replace(node, zone=zone.strip("-")) for node, zone in nodes})
    return world


def shards_of(world, keyspace):
    return [shard for shard in world.shards if shard.keyspace == keyspace]


def zones_per_shard(world, keyspace="default"):
    nodes = world.book.topology.nodes
    return {len({nodes[name].zone for name in shard.holders}) for shard in shards_of(world, keyspace)}


def held(world, keyspace):
    return Counter(name for shard in shards_of(world, keyspace) for name in shard.holders)


def most_peers(world):
    return max(map(len, Layout(world.state().loads()).copysets.peers.values()))


@pytest.mark.parametrize(("zones", "peers"), [("abc" * 8, 2), ("aaaabbbbcccc", 2), ("abc" * 8 + "a", 8), ("aabbbc", 5)])
def test_new_keyspaces_are_in_all_zones_with_few_peers(zones, peers):
    world = world_in(zones, shards=1, replicas=1)
    for name, shards in (("large", 8 * len(zones)), ("small", 5), ("single", 1)):
        world.ask("create_keyspace", name=name, shards=shards, replicas=3)
        world.tick(6)
        assert zones_per_shard(world, name) == {3}
    assert most_peers(world) <= peers
    for name, count in held(world, "large").items():
        assert count <= 1.2 * 8 * len(zones) / zones.count(world.book.topology.nodes[name].zone)


def unequal_disks():
    world = world_in("---", shards=1, replicas=1)
    for name, size, free in (("n1", 100, 90), ("n2", 50, 45), ("n3", 100, 0)):
        world.reported[name] = {"disk_bytes": size * GB, "free_bytes": free * GB}
    world.tick()
    return world


def test_a_new_keyspace_follows_the_disks():
    world = unequal_disks()
    world.ask("create_keyspace", name="new", shards=12, replicas=1)
    assert held(world, "new") == {"n1": 8, "n2": 4}
    world.ask("create_keyspace", name="everywhere", shards=2, replicas=3)
    assert held(world, "everywhere") == {"n1": 2, "n2": 2, "n3": 2}


def restoring(world, shards, replicas):
    staging = KeyspaceDocument("staging", "hash", replicas=replicas, restoring=Restoring("new", "backup", "loading"))
    world.book.put(**{"keyspaces/staging": staging})
    bounds = [(HASH_TOKENS * n // shards, HASH_TOKENS * (n + 1) // shards) for n in range(shards - 1)]
    assert world.apply(restore.place(world.state(), staging="staging", bounds=[*bounds, (bounds[-1][1], None)]))
    uploaded = [(shard.id, shard.node) for shard in shards_of(world, "staging")]
    assert world.apply(restore.loaded(world.book.topology, staging="staging", shards=uploaded))
    world.tick(10)


def test_a_restore_follows_the_disks_and_the_zones():
    restoring(world := unequal_disks(), shards=12, replicas=1)
    assert held(world, "staging") == {"n1": 8, "n2": 4}
    restoring(world := world_in("aabbcc", shards=1, replicas=1), shards=12, replicas=3)
    assert zones_per_shard(world, "staging") == {3} and most_peers(world) == 2


def test_more_and_fewer_replicas_stay_in_all_zones():
    world = world_in("aaabbbccc", shards=18, replicas=1)
    for replicas in (3, 5, 3):
        world.ask("set_replicas", keyspace="default", replicas=replicas)
        world.finish()
        assert zones_per_shard(world) == {3}


def test_new_replicas_and_a_removal_wait_for_room():
    world = unequal_disks()
    world.ask("set_replicas", keyspace="default", replicas=3)
    world.tick(3)
    assert "n3 may have no room" in world.jobs[0].problem and held(world, "default") == {"n1": 1}
    world.ask("cancel_job", job=world.jobs[0].id)
    world.tick(2)
    world.ask("set_replicas", keyspace="default", replicas=1)
    world.reported["n2"]["free_bytes"] = SHARD_BYTES - 1
    world.ask("remove_node", name="n1")
    world.tick(3)
    assert "No other running node has room" in world.jobs[-1].problem and held(world, "default") == {"n1": 1}


def test_one_rebalance_moves_several_copies_of_a_shard_and_later_jobs_keep_the_zones():
    world = world_in("aaabbbccc", shards=18)
    assert zones_per_shard(world) == {1}
    moves = plan(world.state(), {"kind": "rebalance"}).moves
    world.ask("rebalance", moves=moves)
    world.finish()
    assert zones_per_shard(world) == {3} and len(world.jobs[0].done) == 18 and len(moves) >= 36
    assert not plan(world.state(), {"kind": "rebalance"}).moves
    world.ask("remove_node", name="n1")
    world.finish()
    world.fail("n4")
    world.tick(2, step_ms=600_000)
    world.finish()
    assert zones_per_shard(world) == {3} and not {"n1", "n4"} & world.held().keys()


def test_no_rebalance_is_advised_that_would_move_nothing():
    world = world_in("ab----")
    assert not plan(world.state(), {"kind": "rebalance"}).moves
    assert not [each for each in describe_status(world.state()).advice if "share a" in each]


def test_the_number_of_primaries_is_not_evened_out_onto_a_busy_node():
    world = ReplicaWorld("abc")
    world.fail("n1")
    world.down.clear()
    world.book.put(**{"shards/1": replace(world.book.shard(1), successor="n1")})
    reports = world.reports

    def with_load():
        def loaded(shard):
            return ShardReport(shard.shard, shard.bytes, 6000 if shard.shard == 1 else 1000)

        return [replace(report, shards=[*map(loaded, report.shards)]) for report in reports()]

    world.reports = with_load
    world.tick(2)
    world.ask("move_shard", shard=1, node="n1")
    world.tick(10)
    assert world.led()["n1"] == 1 and {world.led()["n2"], world.led()["n3"]} == {5, 6}


def test_a_kept_layout_plans_like_a_new_one_and_stays_as_it_was():
    world, kept = world_in("abcabc", shards=24), LiveLayout()
    assert kept.update(world.state()) and not kept.next_moves(world.state(), moves_max=4)
    world.ask("split_shard", shard=1)
    world.finish()
    world.book.join("n7", "h7")
    cluster, new = world.state(), LiveLayout()
    assert kept.update(cluster) and new.update(cluster)
    moves = kept.next_moves(cluster, moves_max=4)
    assert moves and moves == new.next_moves(cluster, moves_max=4) == kept.next_moves(cluster, moves_max=4)
    assert kept.layout.shards == {load.shard: load for load in cluster.loads()}
    assert not kept.next_moves(cluster, moves_max=4, resting=["n7"])
