"""Which copy a shard continues with, and when that is proven."""

import pytest
from msgspec.structs import replace

from shardkv.control.recovery.survivors import Survey, after_loss, settled, unheard
from shardkv.control.shards.node_report import TabletReport
from shardkv.control.shards.node_steps import ParentPiece, Salvage, required_steps
from shardkv.topology.documents import Change, Doubt, Replica, ShardDocument
from tests.shardkv.control.world import Book


def saved(isr="abc", holders="abc", min_isr=2, **more):
    replicas = [Replica(node, node, 1, node in isr) for node in holders]
    return ShardDocument(1, "k", 0, None, 3, "a", replicas=replicas, min_isr=min_isr, doubt=Doubt(), **more)


def survey(**ends):
    tablets = [(node, TabletReport(1, 1, end=end)) for node, end in ends.items()]
    return Survey({node: node for node in ends}, {1: tablets}, [*ends])


def test_the_highest_position_wins_whatever_was_saved():
    after = settled(saved("a", min_isr=1), survey(a=(3, 900), b=(5, 20), c=(5, 20)))
    assert (after.node, after.isr, after.doubt, after.term_min) == ("b", ["b"], None, 0)
    assert after.epoch > 1005 and [each.since for each in after.replicas] == [1, 1, 1]
    assert settled(saved(), survey(b=(3, 9), c=(3, 9))).isr == ["b", "c"]


def test_min_isr_counts_the_learners_that_may_have_joined():
    gaining = saved("a", min_isr=1)
    assert settled(gaining, survey(a=(3, 9), b=(3, 5), c=None)).min_isr == 2
    assert settled(gaining, survey(a=(3, 9), b=(0, 0), c=None)).min_isr == 1, "it would wait for a whole snapshot"
    assert settled(saved("ab", "abcde"), survey(**dict.fromkeys("abcde", (3, 9)))).min_isr == 3
    assert settled(saved(), survey(a=(3, 9), b=None, c=None)).min_isr == 2


def test_a_learner_that_may_have_joined_also_counts_after_an_accepted_loss():
    gaining, remains = saved("a", min_isr=1), survey(a=(3, 9), b=(3, 9))
    assert after_loss(gaining, remains, 7)[0].min_isr == 2
    assert after_loss(gaining, survey(a=(3, 9)), 7)[0].min_isr == 2, "nothing shows that the lost ones had not"
    assert after_loss(replace(gaining, doubt=None), remains, 7)[0].min_isr == 1, "intact metadata knows who has joined"


def test_an_only_copy_that_has_not_started_its_log_is_the_latest():
    assert settled(saved("a", "ab", 1), survey(a=None, b=(3, 9))).node == "a"


@pytest.mark.parametrize(
    ("shard", "ends"),
    [
        (saved(), {"c": (3, 9)}),
        (saved("ab"), {"b": (3, 9), "c": (3, 9)}),
        (saved("a", "ab", 1), {"a": (3, 9)}),
        (saved(), {"b": (3, 9), "c": (4, 9)}),
    ],
)
def test_the_doubt_stays_while_an_absent_node_may_have_more(shard, ends):
    assert settled(shard, survey(**ends)) is None
    assert unheard(shard, survey(**ends)) == sorted({*shard.holders} - {*ends})


def test_a_node_that_lost_its_disk_or_its_tablet_proves_nothing():
    both = survey(a=(3, 9), b=(3, 9))
    assert settled(saved(), replace(both, disks={"a": "a", "b": "b+1"})) is None
    without_tablet = replace(survey(a=(3, 9)), disks=both.disks)
    assert settled(saved(last_change="c0ffee"), without_tablet) is None
    assert settled(saved(), without_tablet).isr == ["a"], "it had not created the tablet of a new shard yet"


def test_the_extra_replica_of_a_move_goes_when_the_doubt_ends():
    moving = saved("a", "ab", 1, change=Change("c0ffee", "move", 1, 1, "b", 1, leaving="a"))
    assert settled(moving, survey(a=(3, 9), b=(3, 5))).holders == ["a"]
    assert after_loss(moving, survey(b=(3, 5)), 7)[0].holders == ["b"]


def test_after_a_loss_versions_jump_and_the_other_replicas_start_over():
    after, remains = after_loss(saved(), survey(c=(3, 9)), 1007)
    assert (after.isr, after.term_min, after.doubt, remains) == (["c"], 1007, None, "older")
    assert [each.since for each in after.replicas] == [after.epoch, after.epoch, 1]
    after, remains = after_loss(saved(), Survey({"d": "d"}, {}, ["d"]), 1007)
    assert (after.isr, len(after.replicas), after.last_change, remains) == (["d"], 3, "", "empty")
    assert after.replica_on("d").since == after.owned_since == after.epoch


def test_a_shard_without_a_copy_is_cut_from_its_parents_the_newest_first():
    bounds = {5: (10, 20), 2: (0, 30), 3: (30, 40)}
    shard = replace(saved(parents=[5, 2, 3], parent_bounds=bounds), id=9, start=10, stop=50, doubt=None)
    parents = {number: [("c", TabletReport(number, 1))] for number in bounds}
    after, remains = after_loss(shard, Survey({"c": "c"}, parents), 7)
    book = Book(shards=0)
    book.put(**{"shards/9": after})
    step, *drops = required_steps("c", 1, book.topology, [b"2", b"3", b"5"], ())
    assert (remains, type(step)) == ("older", Salvage)
    assert step.pieces == (ParentPiece(b"5", 10, 20), ParentPiece(b"2", 20, 30), ParentPiece(b"3", 30, 40))
    assert [each.awaits for each in drops] == [(9,)] * 3
