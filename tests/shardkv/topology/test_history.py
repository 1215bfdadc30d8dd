"""Every later state of the shards can follow an earlier one, and no earlier state a later one, at any revision."""

import random
from itertools import combinations

import msgspec
import pytest

from shardkv.control.controller import Controller
from shardkv.control.shards import shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state import keyspaces
from shardkv.topology.documents import SHARDS, CounterDocument, Loss, Replica, encode_document
from shardkv.topology.history import REBUILD_COUNTER, disputed_shards, lost_change, stays_outdated
from tests.cases import long_only
from tests.shardkv.control.world import Book, commit


def begin_move(book, shard, change):
    builder = MetaTxnBuilder(book.topology)
    shard_changes.begin_move(builder, shard, "b" if shard.node == "a" else "a", change=change, job=1)
    return builder.txn()


def next_step(book, chance, name):
    topology, kind = book.topology, chance.random()
    shard = chance.choice(topology.keyspace("default").shards)
    if shard.change and kind < 0.7:
        return commit(topology, shard.id, shard.change.id)
    if shard.change:
        return shard_changes.abort(topology, shard.id, shard.change.id, "test")
    if kind < 0.4:
        return begin_move(book, shard, name)
    if kind < 0.7:
        builder = MetaTxnBuilder(topology)
        shard_changes.begin_split(builder, shard, (shard.start + (shard.stop or 2**64)) // 2, change=name, job=1)
        return builder.txn()
    if "other" not in topology.keyspace_documents:
        return keyspaces.create_keyspace(topology, "other", shards=2)
    dropping = keyspaces.drop_piece(topology, is_held=lambda _: False, unreported=lambda _: set())
    return dropping or keyspaces.drop_keyspace(topology, "other")


@pytest.mark.parametrize("seed", [0, 1, *long_only(2, 3, 4)])
def test_a_backup_is_recognized_although_its_revision_was_raised(seed):
    book, chance, states = Book("a", "b", shards=2), random.Random(seed), []
    for number in range(40):
        assert book.apply(next_step(book, chance, str(number)))
        states.append(book.topology)
    for earlier, later in combinations(states, 2):
        assert not lost_change(earlier, later)
        assert lost_change(later, msgspec.structs.replace(earlier, revision=10**9))


def test_only_a_rebuild_makes_a_backup_current():
    book = Book("a", "b")
    backup = book.topology
    book.apply(begin_move(book, book.shard(1), "lost"))
    book.apply(commit(book.topology, 1, "lost"))
    known, book.topology = book.topology, msgspec.structs.replace(backup, revision=1000)
    for change in "xyz":
        book.apply(begin_move(book, book.shard(1), change))
        book.apply(shard_changes.abort(book.topology, 1, change, "test"))
        assert lost_change(known, book.topology)
    book.put(**{REBUILD_COUNTER: CounterDocument(1)})
    assert not lost_change(known, book.topology)
    assert lost_change(book.topology, known)


@pytest.mark.parametrize("outdated", ["", "It lacks a move."])
def test_the_controller_changes_nothing_in_an_outdated_store(outdated):
    book, controller = Book("a", shards=100), Controller(str)
    controller.on_report(book.report("a", outdated=outdated), 0)
    assert bool(controller.tick(book.topology, 0, 0)) == (not outdated)


def test_a_new_epoch_does_not_hide_a_lost_change():
    start = Book("a", "b", shards=2).topology
    shard = next(iter(start.shards.values()))

    def with_shard(revision, *, is_b_in_sync, **fields):
        replicas = [Replica("a", "x", 1, in_sync=True), Replica("b", "y", 1, is_b_in_sync)]
        document = msgspec.structs.replace(shard, replicas=replicas, **fields)
        return start.with_entries(start.revision + revision, [(f"{SHARDS}{shard.id}", encode_document(document))])

    saved, known = with_shard(1, is_b_in_sync=True), with_shard(2, is_b_in_sync=False)
    taken_over = with_shard(3, is_b_in_sync=True, node="b", epoch=shard.epoch + 1)
    assert lost_change(known, saved)
    disputed = disputed_shards(known, saved)
    assert stays_outdated(known, taken_over, disputed)
    assert not stays_outdated(known, known, disputed)
    rebuilt = taken_over.with_entries(99, [(REBUILD_COUNTER, encode_document(CounterDocument(1)))])
    assert not stays_outdated(known, rebuilt, disputed)


@pytest.mark.parametrize("fields", [{"pinned_until": 1}, {"losses": [Loss(0, None, term=2)]}])
def test_a_store_follows_the_copy_that_a_node_of_0_3_0_has_saved_without_the_newer_fields(fields):
    start = Book("a", "b", shards=2).topology
    shard = next(iter(start.shards.values()))

    def with_shard(document):
        return start.with_entries(start.revision + 1, [(f"{SHARDS}{shard.id}", encode_document(document))])

    assert not lost_change(with_shard(shard), with_shard(msgspec.structs.replace(shard, **fields)))
