"""Jobs, plans and healing in a replicated cluster."""

import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from shardkv.control.commands.commands import plan
from shardkv.control.controller import Controller
from shardkv.control.planning.planner import ShardLoad, plan_rebalance
from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.status.describe import describe_job, describe_status
from shardkv.errors import InvalidArgument
from tests.cases import seeds
from tests.shardkv.control.replica_world import SHARD_BYTES, ReplicaWorld


def add(world, name, host):
    world.ask("add_node", name=name)
    world.book.join(name, host)


def hosts_per_shard(world):
    return {len({world.book.topology.nodes[name].host for name in shard.holders}) for shard in world.shards}


def test_the_number_of_replicas_goes_up_and_down_as_previewed():
    world = ReplicaWorld("aabbcc", replicas=1)
    for replicas in (3, 5, 3, 1):
        preview = plan(world.state(), {"kind": "replicas", "keyspace": "default", "replicas": replicas})
        world.ask("set_replicas", keyspace="default", replicas=replicas)
        assert describe_job(world.state(), world.jobs[-1]).shards_total == 12
        with pytest.raises(InvalidArgument, match="already changing"):
            world.ask("set_replicas", keyspace="default", replicas=3)
        world.finish()
        assert {(len(each.isr), each.min_isr) for each in world.shards} == {(replicas, replicas // 2 + 1)}
        assert hosts_per_shard(world) == {min(replicas, 3)}
        assert preview.after == {name: count * SHARD_BYTES for name, count in world.held().items()}


def test_the_followers_of_a_lost_primary_are_not_removed():
    world = ReplicaWorld("abc")
    world.fail("n1", "n2")
    world.ask("set_replicas", keyspace="default", replicas=1)
    world.tick(5)
    assert all("n3" in shard.isr for shard in world.shards)
    assert "Waiting for node" in world.jobs[0].problem


def test_followers_are_not_removed_on_reports_from_before_the_job():
    world = ReplicaWorld("abc")
    world.down = {"n1", "n2"}
    world.ask("set_replicas", keyspace="default", replicas=1)
    world.tick(5)
    assert all("n3" in shard.isr for shard in world.shards)


def test_new_replicas_need_consent_if_the_clocks_differ():
    world = ReplicaWorld("aaa", replicas=1)
    for name, clock_ms in (("n1", 1000), ("n2", 6000)):
        world.reported[name] = {"wall_ms": 1000, "replication": ReplicationReport(clock_ms=clock_ms)}
    with pytest.raises(InvalidArgument, match=r"differ by 5\.0 s"):
        world.ask("set_replicas", keyspace="default", replicas=3)
    world.ask("set_replicas", keyspace="default", replicas=3, accept_clocks=True)


def test_nodes_that_are_added_together_all_get_their_share():
    world = ReplicaWorld("aaa")
    for name in ("n4", "n5", "n6"):
        add(world, name, "a")
    world.finish()
    world.tick(10)
    assert {*world.held().values()} == {6}
    assert {*world.led().values()} <= {1, 2, 3} and len(world.led()) == 6


def test_a_second_node_on_a_host_shares_only_the_replicas_of_that_host():
    world = ReplicaWorld("abc")
    add(world, "n4", "c")
    world.finish()
    assert world.held() == {"n1": 12, "n2": 12, "n3": 6, "n4": 6}
    assert not plan(world.state(), {"kind": "rebalance"}).moves


def test_a_rebalance_separates_replicas_that_share_a_host():
    world = ReplicaWorld("aab")
    assert describe_status(world.state()).keyspaces[0].sharing_hosts == 12
    world.book.join("n4", "c")
    assert "share a host" in describe_status(world.state()).advice[0]
    world.ask("rebalance")
    world.finish()
    assert hosts_per_shard(world) == {3}
    assert not describe_status(world.state()).advice


def test_load_is_balanced_by_handovers():
    shards = [ShardLoad(number, "n1", 1000, 1000.0, ("n2", "n3")) for number in range(6)]
    moves = plan_rebalance(shards, ["n1", "n2", "n3"])
    assert sorted((move.target, move.bytes) for move in moves) == [("n2", 0), ("n2", 0), ("n3", 0), ("n3", 0)]


@pytest.mark.parametrize("down", [(), ("n1",), ("n1", "n2")])
def test_nodes_are_removed_without_a_loss_even_if_they_are_dead(down):
    world = ReplicaWorld("abcde")
    world.fail(*down)
    for name in ("n1", "n2"):
        world.ask("remove_node", name=name, force=True)
    with pytest.raises(InvalidArgument, match="3 replicas, but only 2 nodes would remain"):
        world.ask("remove_node", name="n3")
    world.finish()
    assert all({*shard.isr} == {*shard.holders} == {"n3", "n4", "n5"} and not shard.term_min for shard in world.shards)


def test_a_handover_that_a_dead_primary_owes_does_not_block_its_removal():
    world = ReplicaWorld("abcde")
    primary, survivor, other = world.book.shard(1).holders
    world.fail(primary, other)
    world.ask("move_shard", shard=1, node=survivor)
    world.tick()
    for name in (primary, other):
        world.ask("remove_node", name=name, force=True)
    world.finish()
    assert world.book.shard(1).node == survivor


def test_a_move_to_a_follower_is_a_handover_that_lasts():
    world = ReplicaWorld("abc")
    before = world.book.shard(1)
    world.ask("move_shard", shard=1, node="n2")
    world.finish()
    world.tick(10)
    assert (world.book.shard(1).node, world.book.shard(1).replicas) == ("n2", before.replicas)


def test_a_follower_moves():
    world = ReplicaWorld("abcd")
    primary, follower, other = world.book.shard(1).holders
    (free,) = world.held().keys() - {primary, follower, other}
    world.ask("move_shard", shard=1, node=free, source=follower)
    world.finish()
    assert world.book.shard(1).isr == [primary, other, free]


def test_automatic_splits_and_merges_keep_the_replicas():
    world = ReplicaWorld("abcdef", shards=2)
    world.ask("change_settings", changed={"split_bytes": SHARD_BYTES})
    world.tick(8)
    assert len(world.shards) > 4
    world.ask("change_settings", changed={"split_bytes": 1 << 30, "merge_quiet_ms": 0})
    world.tick(80)
    world.finish()
    assert len(world.shards) <= 2 and {len(shard.isr) for shard in world.shards} == {3}


def test_a_split_waits_for_an_absent_replica_until_the_shard_has_twice_its_size():
    world = ReplicaWorld("abc", shards=1)
    world.fail("n3")
    world.tick(step_ms=60_000)
    world.ask("change_settings", changed={"split_bytes": SHARD_BYTES * 2 // 3})
    world.tick(8)
    assert len(world.shards) == 1
    world.ask("change_settings", changed={"split_bytes": SHARD_BYTES // 2})
    world.tick(8)
    assert len(world.shards) > 1


def test_a_node_that_stays_away_is_replaced_once_there_is_room():
    world = ReplicaWorld("abc")
    world.book.join("n4", "d")
    world.fail("n1")
    world.tick(step_ms=500_000)
    world.reported["n4"] = {"free_bytes": SHARD_BYTES}
    world.tick(step_ms=500_000)
    assert not world.jobs
    world.reported.clear()
    world.tick(step_ms=10_000)
    world.finish()
    assert all({*shard.isr} == {*shard.holders} == {"n2", "n3", "n4"} for shard in world.shards)


def test_successive_repairs_leave_half_of_the_free_space():
    world = ReplicaWorld("abc")
    world.book.join("n4", "d")
    world.fail("n1")
    for _ in range(30):
        world.reported["n4"] = {"free_bytes": (12 - world.held()["n4"]) * SHARD_BYTES}
        world.tick(step_ms=600_000)
    assert world.held()["n4"] == 6


def test_a_repair_stops_when_the_node_returns():
    world = ReplicaWorld("abcd", shards=40)
    world.fail("n1")
    world.tick(2, step_ms=600_000)
    world.down.clear()
    world.finish()
    assert world.held()["n1"] == len(world.jobs[0].skipped) > 20


@pytest.mark.parametrize("has_reported", [True, False])
def test_a_node_that_has_just_registered_again_gets_time_to_report(has_reported):
    world = ReplicaWorld("abcd")
    if not has_reported:
        world.controller = Controller(world.controller.new_change_id)
    world.fail("n1")
    world.book.put(**{"nodes/n1": replace(world.book.topology.nodes["n1"], incarnation=2)})
    world.tick(step_ms=600_000)
    world.tick(5)
    assert not world.jobs
    world.tick(step_ms=world.book.topology.settings.away_ms)
    assert [job.args for job in world.jobs] == [{"repair": "n1"}]


def test_a_node_that_only_the_controller_misses_is_not_replaced():
    world = ReplicaWorld("abcd")
    world.unheard.add("n1")
    world.tick(3, step_ms=600_000)
    assert not world.jobs


def test_primaries_spread_again_and_then_stay():
    world = ReplicaWorld("abc")
    world.fail("n1")
    assert world.led() == {"n2": 6, "n3": 6}
    world.down.clear()
    world.tick(8)
    assert world.led() == {"n1": 4, "n2": 4, "n3": 4}
    revision = world.book.topology.revision
    world.tick(5)
    assert world.book.topology.revision == revision


def test_a_handover_to_a_failed_node_is_withdrawn():
    world = ReplicaWorld("abc")
    world.book.put(**{"shards/1": replace(world.book.shard(1), successor="n2")})
    world.fail("n2")
    assert world.book.shard(1).successor != "n2"


@pytest.mark.parametrize("seed", seeds(1, long=39))
def test_jobs_end_and_the_cluster_settles_after_any_mix_of_commands_and_failures(seed):
    rng, world = random.Random(seed), ReplicaWorld("aabbcc", shards=6)
    for _ in range(40):
        names, shards = sorted(world.book.topology.members), world.book.topology.keyspace("default").shards
        at, node = rng.randrange(len(shards)), rng.choice(names)
        verbs = {
            "set_replicas": {"keyspace": "default", "replicas": rng.choice((1, 3, 5))},
            "remove_node": {"name": node},
            "rebalance": {},
            "move_shard": {"shard": shards[at].id, "node": node, "source": rng.choice([None, None, *names])},
            "split_shard": {"shard": shards[at].id},
            "merge_shards": {"left": shards[at - 1].id, "right": shards[at].id},
        }
        with suppress(InvalidArgument):
            world.ask(verb := rng.choice([*verbs]), **verbs[verb])
        if rng.random() < 0.15:
            add(world, f"n{len(world.book.topology.nodes) + 1}", rng.choice("abcd"))
        if rng.random() < 0.3:
            world.down = {*rng.sample(names, min(len(names), rng.randrange(3)))}
        world.tick(rng.randrange(3), step_ms=rng.choice((1000, 1000, 400_000)))
        assert all(len(shard.isr) >= shard.min_isr for shard in world.shards), seed
    world.down.clear()
    world.ask("change_settings", changed={"auto_merge": False})
    world.tick(120, step_ms=30_000)
    status = describe_status(world.state())
    assert not status.jobs and status.keyspaces[0].fully_replicated == len(world.shards), seed
    world.tick(5)
    assert world.book.topology.revision == status.revision, seed
