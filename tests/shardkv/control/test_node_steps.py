"""What a node does about the tablets and fences it has: nothing goes that something may still need."""

import msgspec
import pytest

from shardkv.control.shards import shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_steps import (
    AbortChange,
    Adopt,
    Create,
    Drop,
    Fence,
    JoinChange,
    KeepReplica,
    Label,
    ReportMissing,
    ReportOrphan,
    Serve,
    Step,
    Unfence,
    is_newest_directory,
    owned_label,
    parse_label,
    required_steps,
    staging_label,
)
from shardkv.topology.documents import Change, NodeDocument
from tests.shardkv.control.world import Book, commit

CHANGE = "00c0ffee00c0ffee"


def steps(book: Book, node: str, labels: list[bytes], *fences: Fence, incarnation: int = 1) -> list[Step]:
    found = required_steps(node, incarnation, book.topology, labels, fences)
    assert found is not None
    return found


def moving(book: Book, shard: int = 1, target: str = "n2") -> Book:
    draft = MetaTxnBuilder(book.topology)
    shard_changes.begin_move(draft, book.shard(shard), target, job=1, change=CHANGE)
    assert book.apply(draft.txn())
    return book


@pytest.mark.parametrize("label", [Label(7, "", 1), Label(7, "", 12), Label(7, CHANGE, 0), Label(7, CHANGE, 812)])
def test_a_label_reads_as_it_was_written(label: Label) -> None:
    assert parse_label(label.encode()) == label


def test_labels_of_placed_shards_are_their_ids_and_strange_ones_are_left_alone() -> None:
    assert owned_label(7, 1) == b"7"
    assert [parse_label(each) for each in (b"", b"x", b"7@", b"7/", b"7@x", b"7/a b")] == [None] * 6
    book = Book("n1", shards=1)
    assert ReportOrphan(b"x", "Its label has an unknown format.") in steps(book, "n1", [b"1", b"x"])


def test_a_placed_shard_is_made_and_served() -> None:
    book = Book("n1", shards=1)
    assert steps(book, "n1", []) == [Create(b"1"), Serve(1, 1, b"1")]
    assert steps(book, "n1", [b"1"]) == [Serve(1, 1, b"1")]


def test_a_move_from_begin_to_clean_up() -> None:
    book = moving(Book("n1", "n2", shards=1))
    source, target = steps(book, "n1", [b"1"]), steps(book, "n2", [])
    assert source[0] == KeepReplica(1, b"1")
    assert isinstance(source[1], JoinChange) and source[1].role == "source"
    assert isinstance(target[0], JoinChange) and target[0].role == "target"
    assert shard_changes.commit(book.topology, 1, CHANGE) is None, "the target is not in sync"
    assert book.apply(commit(book.topology, 1, CHANGE))
    assert steps(book, "n2", [b"1@2"]) == [Serve(1, 3, b"1@2")]
    assert [type(step) for step in steps(book, "n1", [b"1"])] == [Drop]
    assert commit(book.topology, 1, CHANGE) is None
    assert shard_changes.abort(book.topology, 1, CHANGE, "") is None


def test_of_commit_and_abort_one_is_applied() -> None:
    for first, second in ((0, 1), (1, 0)):
        book = moving(Book("n1", "n2", shards=1))
        both = [commit(book.topology, 1, CHANGE), shard_changes.abort(book.topology, 1, CHANGE, "Because.")]
        assert book.apply(both[first]) and not book.apply(both[second])
        assert book.shard(1).epoch == 3


def test_an_abort_drops_the_replica_of_the_target() -> None:
    book = moving(Book("n1", "n2", shards=1))
    assert book.apply(shard_changes.abort(book.topology, 1, CHANGE, "Because."))
    assert steps(book, "n1", [b"1"]) == [Serve(1, 3, b"1")]
    assert [type(step) for step in steps(book, "n2", [b"1@2"])] == [Drop]


def test_a_move_that_an_earlier_version_committed_is_adopted() -> None:
    book, staging = Book("n1", "n2", shards=1), staging_label(1, CHANGE, 2)
    moved = msgspec.structs.replace(
        book.shard(1), replicas=[], node="n2", epoch=2, owned_since=2, last_change=CHANGE, source="n1"
    )
    book.put(**{"shards/1": moved})
    assert steps(book, "n2", [staging]) == [Adopt(staging, b"1@2"), Serve(1, 2, b"1@2")]
    assert [type(step) for step in steps(book, "n1", [b"1"], Fence(1, 1, CHANGE))] == [Drop, Unfence]


def test_any_other_move_of_an_earlier_version_is_aborted_with_its_fence_and_staging() -> None:
    book = Book("n1", "n2", shards=1)
    book.put(**{"shards/1": msgspec.structs.replace(book.shard(1), change=Change(CHANGE, "move", 1, 1, "n2", 1))})
    staging, fence = staging_label(1, CHANGE, 2), Fence(1, 1, CHANGE)
    assert [type(step) for step in steps(book, "n1", [b"1"], fence) + steps(book, "n2", [staging])] == [AbortChange] * 2
    assert book.apply(shard_changes.abort(book.topology, 1, CHANGE, "Because."))
    assert steps(book, "n1", [b"1"], fence) == [Unfence(fence), Serve(1, 2, b"1")]
    assert steps(book, "n2", [staging]) == [Drop(staging, f"Change {CHANGE} is over.")]
    assert book.shard(1).problem == "Because."


@pytest.mark.parametrize(("node", "labels"), [("n1", [b"1"]), ("n2", [b"1@2"])])
def test_a_node_that_was_started_again_aborts_instead_of_joining(node: str, labels: list[bytes]) -> None:
    book = moving(Book("n1", "n2", shards=1))
    found = steps(book, node, labels, incarnation=2)
    assert [type(step) for step in found] == [AbortChange, KeepReplica]


def test_a_shard_that_came_back_is_never_served_from_what_was_left_of_its_first_life() -> None:
    book = moving(Book("n1", "n2", shards=1))
    book.apply(commit(book.topology, 1, CHANGE))
    draft = MetaTxnBuilder(book.topology)
    shard_changes.begin_move(draft, book.shard(1), "n1", job=1, change="beef")
    book.apply(draft.txn())
    book.apply(commit(book.topology, 1, "beef"))
    found = steps(book, "n1", [b"1", b"1@4"])
    assert found == [Drop(b"1", "Its range is in shard 1 at epoch 5."), Serve(1, 5, b"1@4")]
    assert isinstance(steps(book, "n1", [b"1"])[0], ReportMissing)


def test_a_split_leaves_the_parent_until_both_halves_have_a_tablet() -> None:
    book = Book("n1", shards=1)
    draft = MetaTxnBuilder(book.topology)
    shard_changes.begin_split(draft, book.shard(1), 2**63, job=1, change=CHANGE)
    assert book.apply(draft.txn())
    work = steps(book, "n1", [b"1"])[1]
    assert isinstance(work, JoinChange)
    assert book.apply(commit(book.topology, 1, CHANGE))
    book.topology.keyspace("default").check()
    lower, upper = work.stagings
    assert [type(step) for step in steps(book, "n1", [b"1", lower, upper])] == [Adopt, Adopt, Drop, Serve, Serve]
    half = steps(book, "n1", [b"1", lower])
    assert [type(step) for step in half] == [Adopt, ReportMissing, Drop, Serve] and half[2].awaits == (3,)


def merging() -> Book:
    book = Book("n1", shards=2)
    draft = MetaTxnBuilder(book.topology)
    shard_changes.begin_merge(draft, book.shard(1), book.shard(2), job=1, change=CHANGE)
    assert book.apply(draft.txn())
    return book


def test_a_merge_is_carried_by_both_and_ends_for_both() -> None:
    topology = merging().topology
    for end in (commit(topology, 1, CHANGE), shard_changes.abort(topology, 1, CHANGE, "Because.")):
        assert end is not None
        assert {compare.key for compare in end.compares} >= {"shards/1", "shards/2"}
    book = merging()
    assert book.apply(commit(book.topology, 2, CHANGE))
    (merged,) = book.topology.keyspace("default").shards
    assert (merged.id, merged.parents, merged.epoch) == (3, [1, 2], 2)
    staging = staging_label(3, CHANGE, 1)
    assert [type(step) for step in steps(book, "n1", [b"1", b"2", staging])] == [Adopt, Drop, Drop, Serve]


def test_an_old_copy_of_the_store_deletes_nothing() -> None:
    old = moving(Book("n1", "n2", shards=1))
    old.apply(commit(old.topology, 1, CHANGE))
    assert [type(step) for step in steps(old, "n1", [b"1"])] == [Drop]
    since_then = [b"1@4", b"77", b"77@2", staging_label(1, "beef", 900)]
    found = steps(old, "n1", since_then)
    assert [type(step) for step in found] == [ReportOrphan] * 4
    assert required_steps("n1", 1, old.topology, since_then, [], revision_seen=900) is None


def test_tablets_of_a_dropped_shard_go_wherever_they_are() -> None:
    book = Book("n1", shards=1)
    book.put(**{"shards/1": msgspec.structs.replace(book.shard(1), dropped=True, epoch=2)})
    assert [type(step) for step in steps(book, "n1", [b"1"])] == [Drop]
    assert [type(step) for step in steps(book, "n2", [b"1"])] == [Drop]
    assert steps(book, "n1", []) == []


def test_an_old_copy_of_a_directory_is_found_out_however_often_it_is_started() -> None:
    known = NodeDocument("n1", "s", 5, "n1:1", 1, start_id="five")
    assert is_newest_directory(None, "s", [])
    assert is_newest_directory(known, "s", ["five", "six, never registered", "seven"])
    assert not is_newest_directory(known, "s", ["four", "a", "b", "c", "d"])
    assert not is_newest_directory(known, "another store", ["five"])
