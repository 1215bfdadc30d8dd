"""What a node that missed a rebuild adds to the metadata, and what happens to shards in doubt."""

import pytest
from msgspec.structs import replace

from shardkv.control.recovery import rebuilding
from shardkv.control.shards.deletion import is_retired
from shardkv.control.shards.node_report import TabletReport
from shardkv.control.shards.node_steps import Drop, ReportOrphan, required_steps
from shardkv.control.state.keyspaces import create_keyspace, place_piece
from shardkv.control.status.describe import describe_status
from shardkv.errors import StoreMismatch
from shardkv.topology.documents import (
    RESTORED,
    ClusterDocument,
    CounterDocument,
    KeyspaceDocument,
    Restoring,
    ShardDocument,
)
from shardkv.topology.history import REBUILD_COUNTER, lost_change, rebuilds
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import ReplicaWorld


def new_world(**shape):
    world = ReplicaWorld("abc", **{"shards": 3, "replicas": 1} | shape)
    world.book.put(cluster=ClusterDocument("c", 3, "hash", 3, []))
    return world


def rebuild(world, saved):
    """Replace the metadata by a saved topology. Returns what it was."""
    lost, world.book.topology = world.book.topology, replace(saved, revision=world.book.topology.revision)
    shards = {f"shards/{each.id}": rebuilding.in_doubt(each, saved) for each in saved.shards.values()}
    history = {REBUILD_COUNTER: CounterDocument(rebuilds(saved) + 10)}
    world.book.put(**shards, **rebuilding.skipped_ids(saved, 1, []), **history)
    return lost


def bring_back(world, saved):
    while txn := rebuilding.news_txn(world.book.topology, saved, "node-1"):
        before = world.book.topology
        assert world.apply(txn) and not lost_change(before, world.book.topology)
    for keyspace in world.book.topology.keyspaces.values():
        keyspace.check()


def serve(world, *numbers):
    world.book.put(**{f"shards/{n}": replace(world.book.shard(n), doubt=None, epoch=1001) for n in numbers})


def fate(world, label):
    (step,) = required_steps("n9", 1, world.book.topology, [label], ())
    return type(step)


def split_unseen(**shape):
    world = new_world(**shape)
    saved = world.book.topology
    world.ask("split_shard", shard=1)
    world.finish()
    return world, rebuild(world, saved)


def test_a_split_that_only_the_absent_node_knows_replaces_its_parent():
    world, absent = split_unseen()
    serve(world, 2, 3)
    bring_back(world, absent)
    assert sorted(world.book.topology.shards) == [2, 3, 4, 5] and sorted(world.book.topology.shards.in_doubt) == [4, 5]


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize(("replicas", "child"), [(3, Drop), (1, ReportOrphan)])
def test_news_replaces_no_shard_that_was_served_since(replicas, child, again):
    world, absent = split_unseen(replicas=replicas)
    serve(world, 1, 2, 3)
    if again:
        rebuild(world, world.book.topology)
    bring_back(world, absent)
    serve(world, 1)
    assert sorted(world.book.topology.shards) == [1, 2, 3]
    assert fate(world, b"4@2") is child, "an only copy may have had writes"


def create(world, name, shards):
    txn = create_keyspace(world.book.topology, name, shards=shards)
    while txn is not None:
        assert world.book.apply(txn)
        txn = place_piece(world.book.topology)


def test_an_unknown_keyspace_comes_back_with_its_own_ids_but_not_after_its_drop():
    world = new_world()
    saved = world.book.topology
    create(world, "secret", 2)
    absent = rebuild(world, saved)
    create(world, "public", 2)
    bring_back(world, absent)
    by_keyspace = world.book.topology.shards.by_keyspace
    assert sorted(by_keyspace["secret"]) == [4, 5] and min(by_keyspace["public"]) > 5
    world.ask("drop_keyspace", name="secret")
    world.tick(2)
    bring_back(world, absent)
    assert "secret" not in world.book.topology.keyspace_documents and is_retired(world.book.topology, 4)


def test_news_that_no_transaction_holds_needs_another_rebuild():
    world = new_world()
    saved = world.book.topology
    create(world, "large", 150)
    absent = rebuild(world, saved)
    with pytest.raises(StoreMismatch, match="meta rebuild"):
        bring_back(world, absent)


def test_nothing_is_served_or_deleted_in_doubt():
    world, absent = split_unseen()
    bring_back(world, absent)
    world.book.put(**{"shards/4": replace(world.book.shard(4), parents=[1])})
    steps = required_steps(world.book.shard(4).node, 1, world.book.topology, [b"1", b"4@2", b"6/beef@3"], ())
    assert [type(step) for step in steps] == [ReportOrphan]


class StillWorld(ReplicaWorld):
    def _run_nodes(self):
        pass


def in_doubt_without(*absent):
    world = StillWorld("abc", shards=1)
    rebuild(world, world.book.topology)
    world.down = {*absent}
    for name in ("n1", "n2", "n3"):
        tablet = TabletReport(1, 1, end=(1, int(name[1])))
        world.reported[name] = {"history": 10, "tablets": [tablet]}
    world.tick(step_ms=20_000)
    return world


def test_the_controller_ends_a_doubt_once_the_advised_node_follows_the_rebuilt_metadata():
    world = in_doubt_without("n2", "n3")
    steps = describe_status(world.state()).remedies[0].steps
    assert steps == [Step("start", ["n2", "n3"]), Step("recover", ["n2", "n3"], destroys_only_copy=True)]
    world.down, world.reported["n3"]["history"] = {"n2"}, 0
    world.tick()
    assert world.book.shard(1).doubt
    world.reported["n3"]["history"] = 10
    world.tick()
    assert (world.book.shard(1).doubt, world.book.shard(1).node, world.book.shard(1).term_min) == (None, "n3", 0)


def test_a_loss_ends_a_doubt_only_if_all_missing_nodes_are_named():
    world = in_doubt_without("n2", "n3")
    assert world.ask("recover", lost=["n2"])["shards"] == []
    assert world.ask("recover", lost=["n2", "n3"])["shards"][0].data == "older"
    assert world.book.shard(1).isr == ["n1"] and world.book.shard(1).term_min > 1000


def test_a_removal_says_that_it_waits_for_a_doubt():
    world = in_doubt_without("n2", "n3")
    world.book.join("n4")
    world.ask("remove_node", name="n1")
    world.tick(2)
    assert "in doubt" in world.jobs[0].problem and world.book.shard(1).change is None


def test_a_restore_in_doubt_is_neither_started_over_nor_discarded():
    world = StillWorld("abc", shards=1, replicas=1)
    staging = KeyspaceDocument("staging", "hash", restoring=Restoring("default", "backup", "loading"))
    shard = ShardDocument(2, "staging", 0, None, 1, "n2", last_change=RESTORED, restoring=True)
    world.book.put(**{"keyspaces/staging": staging, "shards/2": shard})
    rebuild(world, world.book.topology)
    world.fail("n2")
    assert replace(world.book.shard(2), doubt=None) == shard
    assert "keyspace drop" not in "".join(describe_status(world.state()).advice)


def test_no_restart_is_advised_for_a_node_whose_directory_a_rebuild_missed():
    world = in_doubt_without("n2", "n3")
    world.book.put(
        **{f"nodes/{name}": replace(node, address="unix:/n") for name, node in world.book.topology.nodes.items()}
    )
    remedies = describe_status(world.state()).remedies
    assert {step.action for each in remedies for step in each.steps} == {"start", "recover"}
