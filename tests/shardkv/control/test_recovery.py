"""What the status says about lost replicas, and which copy `cluster recover` continues with."""

import pytest
from msgspec.structs import replace

from shardkv.control.commands.losses import all_losses, loss_advice
from shardkv.control.recovery.recovery import plan_recovery
from shardkv.control.shards.node_report import LagReport, NodeReport, ReplicationReport
from shardkv.control.state.cluster_state import LastReport
from shardkv.control.state.replica_status import Behind
from shardkv.control.status.describe import describe_status
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import ClusterDocument, Loss, Replica
from shardkv.topology.remedies import advice_of
from tests.shardkv.control.replica_world import ReplicaWorld


def report(world, node, **fields):
    world.reported[node] = {"replication": ReplicationReport(**fields)}


def without_isr(hosts="abc", **shape):
    """n3 falls behind, and returns after n1 and n2 have failed."""
    world = ReplicaWorld(hosts, **shape)
    world.fail("n3")
    world.down = {"n1", "n2"}
    return world


def test_status_says_who_is_behind_and_by_how_much():
    world = ReplicaWorld("abc", shards=2)
    assert describe_status(world.state()).keyspaces[0].fully_replicated == 2
    world.fail("n3")
    report(world, "n1", lag=[LagReport(1, "n3", 5, 2.0)])
    report(world, "n2", lag=[LagReport(2, "n3", 7, 3.0)])
    (keyspace,) = describe_status(world.state()).keyspaces
    assert (keyspace.fully_replicated, keyspace.behind) == (0, [Behind("n3", 2, 12, 3.0)])
    world.fail("n2")
    assert "missing: n2, n3. Start n2, n3" in describe_status(world.state()).advice[0]
    assert "recover --accept-data-loss n1 n2" in describe_status(without_isr().state()).advice[0]


def test_the_highest_position_wins_and_the_others_start_over():
    world = ReplicaWorld("abcde", shards=1, replicas=5)
    world.fail("n4", "n5")
    world.down = {"n1", "n2", "n3", "n5"}
    report(world, "n4", positions={1: (1, 1, 900)}, term=70)
    report(world, "n5", positions={1: (1, 2, 800)})
    with pytest.raises(InvalidArgument, match="n5 does not answer"):
        world.ask("recover", lost=["n1", "n2", "n3"])
    world.down.remove("n5")
    world.ask("recover", lost=["n1", "n2", "n3"])
    shard = world.book.shard(1)
    assert (shard.node, shard.isr, shard.term_min) == ("n5", ["n5"], 1070)
    assert [each.since for each in shard.replicas] == [shard.epoch] * 4 + [1]


def test_shards_with_an_in_sync_copy_are_left_alone():
    world = without_isr()
    assert world.ask("recover", lost=["n1"])["shards"] == []
    world.down = {"n1"}
    assert world.ask("recover", lost=["n1", "n2"])["shards"] == []
    with pytest.raises(InvalidArgument, match="There is no node n9"):
        world.ask("recover", lost=["n9"])


def test_a_repaired_store_is_better_than_nothing():
    world = without_isr(shards=1)
    world.book.put(**{"nodes/n2": replace(world.book.topology.nodes["n2"], repairs=1)})
    world.down = {"n1"}
    assert world.ask("recover", lost=["n1", "n2"])["shards"][0].data == "repaired"
    assert world.state().in_sync(world.book.shard(1)) == ["n2"]
    assert world.book.shard(1).replica_on("n2").since == 1


def test_many_shards_without_any_copy_start_empty_in_one_term():
    world = without_isr(shards=150)
    first = world.ask("recover", lost=["n1", "n2"])
    assert first["more"] and not world.ask("recover", lost=["n1", "n2"], term=first["term"])["more"]
    for shard in world.shards:
        assert (shard.isr, shard.term_min, shard.last_change) == (["n3"], first["term"], "")
        assert shard.replica_on("n3").since == shard.owned_since == shard.epoch


def test_removing_the_last_in_sync_copy_needs_consent():
    world = without_isr()
    world.ask("recover", lost=["n1", "n2"])
    world.book.join("n4", "d")
    world.down = {"n3"}
    with pytest.raises(InvalidArgument, match="only copy of 12 shards"):
        world.ask("remove_node", name="n3", force=True)
    world.ask("remove_node", name="n3", force=True, accept_data_loss="n3")
    world.finish()
    assert all({*shard.isr} == {"n1", "n2", "n4"} for shard in world.shards)


def test_a_clock_is_accepted_and_never_set_back():
    world = ReplicaWorld("abc")
    world.book.put(cluster=ClusterDocument("c", 3, "hash", 12, []))
    report(world, "n1", clock_ms=1_000, clocks={"n2": 90_000})
    report(world, "n2", clock_ms=91_000)
    assert "recover --accept-clock n2" in describe_status(world.state()).advice[0]
    for node in ("n2", "n1"):
        world.ask("accept_clock", node=node)
        assert world.book.topology.cluster.clock_min_ms == 91_000
    with pytest.raises(InvalidArgument, match="no running node n9"):
        world.ask("accept_clock", node="n9")


def test_an_empty_directory_that_never_registered_does_not_hide_the_real_node():
    world = ReplicaWorld("abc")
    world.controller.on_report(NodeReport("n2", incarnation=9, revision=0), world.now_ms)
    world.ask("move_shard", shard=1, node="n2")
    world.finish()
    assert world.book.shard(1).node == "n2"


def test_the_copy_of_a_node_that_is_still_starting_is_not_taken_for_empty():
    cluster = without_isr(shards=1).state()
    starting = NodeReport("n3", cluster.topology.nodes["n3"].incarnation, revision=0)
    cluster.last_reports["n3"] = LastReport(starting, cluster.now_ms)
    with pytest.raises(InvalidArgument, match="n3 has not reported its copy of shard 1"):
        plan_recovery(cluster, ["n1", "n2"])


def test_a_loss_is_accepted_for_a_node_that_has_not_started_since_a_rebuild():
    world = without_isr(shards=1)
    world.ask("recover", lost=["n1", "n2"])
    world.book.join("n4", "d")
    world.down = {"n3"}
    report(world, "n1", positions={1: (world.book.shard(1).replica_on("n1").since, 1, 900)})
    for each in world.reports():
        world.controller.on_report(each, world.now_ms)
    world.ask("remove_node", name="n3", force=True, accept_data_loss="n3")
    world.book.put(**{"nodes/n3": None})
    for txn in world.controller.tick(world.book.topology, world.now_ms, world.now_ms):
        world.apply(txn)
    assert world.book.shard(1).node == "n1"


@pytest.mark.parametrize("hosts", ["abc", "abcd"])
def test_the_advised_removal_of_an_absent_node_is_accepted(hosts):
    world = ReplicaWorld(hosts)
    world.fail("n3")
    (step,) = [each.steps[-1] for each in describe_status(world.state()).remedies if "n3 does not answer" in each.text]
    assert (step.action == "add_node") == (hosts == "abc")
    if step.action == "add_node":
        world.book.join("n4", "d")
        step = step.then
    world.ask(step.action, name=step.names[0])
    world.finish()


def test_one_refusal_names_all_silent_nodes():
    """Naming n2 for the first shard makes the second one lost, which needs n4."""
    world = ReplicaWorld("abcde", shards=2)
    for shard, nodes in zip(world.shards, (["n1", "n2", "n5"], ["n2", "n4", "n5"]), strict=True):
        replicas = [Replica(name, "", 1, in_sync=name == nodes[0]) for name in nodes]
        world.book.put(**{f"shards/{shard.id}": replace(shard, node=nodes[0], replicas=replicas)})
    world.down = {"n1", "n2", "n4"}
    with pytest.raises(InvalidArgument, match="n2, n4 do not answer") as raised:
        world.ask("recover", lost=["n1"])
    step = advice_of(raised.value).steps[-1]
    assert len(world.ask(step.action, lost=step.names)["shards"]) == 2


def test_the_status_offers_an_old_copy_of_a_directory_before_an_empty_shard():
    world = ReplicaWorld("abc", replicas=1)
    world.fail("n1")
    (found,) = [each for each in describe_status(world.state()).remedies if "n1 does not answer" in each.text]
    assert [step.action for step in found.steps[-3:]] == ["rebuild", "recover", "restore_lost"]
    assert "`shardkv meta rebuild DIR --accept-data-loss n1`" in found.text


def test_a_loss_keeps_its_range_through_splits_and_merges_until_it_is_forgotten():
    world = ReplicaWorld("ab", shards=2, replicas=1)
    lost = world.book.shard(2)
    world.fail(lost.node)
    term = world.ask("recover", lost=[lost.node])["term"]
    world.down.clear()
    world.ask("merge_shards", left=1, right=2)
    world.finish()
    world.ask("split_shard", shard=world.shards[0].id, at=lost.start // 2)
    world.finish()
    loss = Loss(lost.start, lost.stop, term, keeps_deletes=True)
    assert [shard.losses for shard in world.shards] == [[], [loss]]
    assert [step.action for step in loss_advice(world.book.topology)[0].steps] == ["restore_lost", "forget_loss"]
    world.ask("forget_loss", keyspace="default", losses=[{"start": 0, "stop": lost.start, "term": term}])
    assert all_losses(world.book.topology) == {"default": [loss]}
    world.ask("forget_loss", keyspace="default")
    assert not loss_advice(world.book.topology)


def test_a_half_that_has_its_keys_back_no_longer_counts_as_lost():
    """Or a backup would say that it lacks them, and after another loss an older one would return deleted keys."""
    world = ReplicaWorld("ab", shards=2, replicas=1)
    lost = world.book.shard(2)
    world.fail(lost.node)
    term = world.ask("recover", lost=[lost.node])["term"]
    world.down.clear()
    world.ask("split_shard", shard=2)
    world.finish()
    _, lower, upper = sorted(world.shards, key=lambda shard: shard.start)
    world.tick()
    underlay = {
        "tokens": (lower.start, lower.stop),
        "sources": {lower.node: 99},
        "versions": [(lower.start, 1)],
        "terms": [term],
    }
    assert world.ask("restore_underlay", shard=lower.id, change="c0ffee", underlay=underlay)["child"]
    world.tick(3)
    assert all_losses(world.book.topology) == {"default": [Loss(upper.start, upper.stop, term, keeps_deletes=True)]}


def test_the_losses_of_many_shards_are_forgotten_in_steps():
    world = without_isr(shards=150)
    while world.ask("recover", lost=["n1", "n2"])["more"]:
        pass
    assert [world.ask("forget_loss", keyspace="default")["more"] for _ in range(2)] == [True, False]
    assert not all_losses(world.book.topology)


def test_the_advice_without_the_store_does_not_claim_that_keys_are_served():
    (text, *_) = describe_status(without_isr().state(), store_problem="No leader.").advice
    assert "a shard that needs an absent node is down" in text and "still served" not in text
