"""Which replica `meta rebuild` makes the primary."""

import pytest

from shardkv.control.rebuilt_replicas import Survey, rebuilt
from shardkv.topology.documents import Replica, ShardDocument


def saved(isr="abc"):
    return ShardDocument(1, "k", 0, None, 3, "a", replicas=[Replica(n, n, 1, n in isr) for n in "abc"], min_isr=2)


def survey(**ends):
    return Survey({node: node for node in ends}, ends, 7)


def test_the_highest_epoch_wins_over_a_higher_version():
    after, absent = rebuilt(saved(), survey(a=(3, 900), b=(5, 20)), ())
    assert (after.node, after.isr, absent, after.term_min) == ("b", ["b"], [], 0)
    assert after.epoch > 1005
    assert [each.since for each in after.replicas] == [1, 1, 1]


@pytest.mark.parametrize(("isr", "present"), [("abc", "c"), ("ab", "bc")])
def test_a_shard_in_doubt_has_no_usable_member_until_the_directories_are_back(isr, present):
    after, absent = rebuilt(saved(isr), survey(**dict.fromkeys(present, (3, 9))), ())
    assert absent == sorted({*"abc"} - {*present})
    assert after.isr == ["a"]
    assert after.replica_on("a").disk != "a"
    again, absent = rebuilt(after, survey(a=(3, 10), b=(3, 9), c=(3, 9)), ())
    assert (again.replica_on("a"), absent) == (Replica("a", "a", 1, True), [])


def test_after_an_accepted_loss_versions_jump_and_the_other_replicas_start_over():
    after, _ = rebuilt(saved(), survey(c=(3, 9)), "ab")
    assert (after.node, after.isr, after.term_min) == ("c", ["c"], 1007)
    assert [each.since for each in after.replicas] == [after.epoch, after.epoch, 1]


def test_without_any_copy_an_accepted_shard_starts_empty():
    after, _ = rebuilt(saved(), Survey({"d": "d"}, {}, 7), "abc")
    assert (after.isr, len(after.replicas), after.last_change) == (["d"], 3, "")
    assert after.replica_on("d").since == after.owned_since == after.epoch
