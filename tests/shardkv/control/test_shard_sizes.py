"""Shards grow with the data, unless a user has chosen their size."""

import msgspec
import pytest

from shardkv.base.sizing import SPLIT_NODE_PARTS
from shardkv.control.balance.split_merge import AutoSplitMerge
from shardkv.control.commands.commands import change_settings
from shardkv.control.shards.node_report import ShardReport
from shardkv.control.state.cluster_state import ClusterState, LastReport
from shardkv.control.state.keyspaces import place_piece
from shardkv.control.state.shard_sizes import shard_sizes
from shardkv.control.status.advice import growth_advice
from shardkv.topology.documents import CONTROLLER_SETTINGS, ControllerSettings
from shardkv.topology.remedies import Step
from tests.shardkv.control.world import Book

GIB = 1 << 30


def cluster_of(shard_bytes: int, *nodes: str, shards: int = 128, **settings) -> tuple[Book, ClusterState]:
    book = Book(*nodes or ("n1",), shards=shards)
    while (txn := place_piece(book.topology)) is not None:
        book.apply(txn)
    book.put(**{CONTROLLER_SETTINGS: ControllerSettings(**settings)})
    return book, state_of(book, shard_bytes)


def state_of(book: Book, shard_bytes: int) -> ClusterState:
    sizes = dict.fromkeys(book.topology.shards, shard_bytes)
    reports = {name: msgspec.structs.replace(book.report(name, sizes=sizes), busy=0.0) for name in book.topology.nodes}
    return ClusterState(book.topology, {name: LastReport(each, 0) for name, each in reports.items()}, 0)


def changed(book: Book, **settings) -> ClusterState:
    book.apply(change_settings(state_of(book, 0), changed=settings)[0])
    return state_of(book, 8 * GIB)


@pytest.mark.parametrize(
    ("shard_bytes", "nodes", "expected"),
    [(GIB // 2, ["n1"], (GIB, GIB // 8)), (8 * GIB, ["n1"], (16 * GIB, 8 * GIB)), (GIB, ["n1", "n2"], (GIB, GIB // 8))],
)
def test_the_limits_follow_the_size_of_a_node(shard_bytes, nodes, expected):
    assert shard_sizes(cluster_of(shard_bytes, *nodes, split_node_parts=64)[1]) == expected


def test_a_chosen_size_holds_even_if_it_is_the_default():
    book, _ = cluster_of(0, split_node_parts=64)
    assert shard_sizes(changed(book, auto_merge=True)) == (16 * GIB, 8 * GIB)
    assert shard_sizes(changed(book, merge_bytes=GIB // 8)) == (16 * GIB, GIB // 8)
    assert shard_sizes(changed(book, split_bytes=GIB)) == (GIB, GIB // 8)
    assert shard_sizes(changed(book, split_bytes=1000, split_node_parts=32)).split_bytes == 32 * GIB


def test_a_merge_size_that_was_chosen_in_an_older_release_holds():
    book, _ = cluster_of(0, merge_bytes=0)
    assert shard_sizes(changed(book, split_node_parts=64)) == (16 * GIB, 0)


def test_an_older_cluster_gets_advice_once_it_would_help():
    assert not [*growth_advice(cluster_of(GIB // 2)[1])]
    book, cluster = cluster_of(GIB)
    assert shard_sizes(cluster).split_bytes == GIB
    assert [each.steps for each in growth_advice(cluster)] == [[Step("grow_shards")]]
    assert f"split_node_parts={SPLIT_NODE_PARTS}`" in str(Step("grow_shards"))
    assert not [*growth_advice(changed(book, split_node_parts=0))]
    assert not [*growth_advice(changed(book, split_node_parts=64))]


def test_a_new_controller_splits_nothing_before_it_has_heard_the_largest_node():
    book, cluster = cluster_of(8 * GIB, "n1", "n2", shards=100, split_node_parts=64)
    assert AutoSplitMerge().txn(cluster, 0) is not None
    cluster.last_reports["n2"] = LastReport(None, 0)
    assert AutoSplitMerge().txn(cluster, 0) is None
    cluster.now_ms = book.topology.settings.away_ms + 1
    assert AutoSplitMerge().txn(cluster, 0) is not None


@pytest.mark.parametrize(("free_bytes", "splits"), [(10 * GIB, False), (100 * GIB, True)])
def test_a_grown_shard_is_split_only_if_the_disk_has_room(free_bytes, splits):
    _, cluster = cluster_of(8 * GIB, shards=16, split_node_parts=64)
    report = msgspec.structs.replace(cluster.last_reports["n1"].report, free_bytes=free_bytes)
    cluster.last_reports["n1"] = LastReport(report, 0)
    assert (AutoSplitMerge().txn(cluster, 0) is not None) == splits


@pytest.mark.parametrize(("stored_bytes", "expected"), [(None, 500), (0, 0)], ids=["not measured yet", "empty"])
def test_a_half_has_its_share_of_the_parent_until_its_node_has_measured_it(stored_bytes, expected):
    book, _ = cluster_of(0, shards=1)
    [parent] = book.topology.shards.values()
    half = msgspec.structs.replace(parent, id=parent.id + 1, parents=[parent.id])
    reports = [ShardReport(parent.id, 1000, keys=1000), ShardReport(half.id, 0, stored_bytes=stored_bytes)]
    found = ClusterState(book.topology, {}, 0, {each.shard: each for each in reports}).measurement_of(half)
    assert found.bytes == found.keys == expected
