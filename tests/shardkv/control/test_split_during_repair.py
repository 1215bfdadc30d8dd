"""Which replicas an automatic split waits for."""

import pytest

from shardkv.control.balance.split_merge import AutoSplitMerge
from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.shards.replicas import with_isr
from shardkv.control.state.cluster_state import ClusterState, LastReport
from shardkv.topology.documents import ControllerSettings
from tests.shardkv.control.world import replicated_book


@pytest.mark.parametrize(
    ("learner", "copying", "waits"),
    [
        ("wiped", [], False),
        ("wiped", [1], True),
        ("returned", [], True),
        ("down", [], True),
    ],
)
@pytest.mark.parametrize("size", [1500, 2000])
def test_a_split_waits_only_for_a_replica_that_would_lose_work_and_only_up_to_twice_the_size(
    learner, copying, waits, size
):
    book = replicated_book("abc", shards=1)
    primary, follower, behind = book.shard(1).node, *({"n1", "n2", "n3"} - {book.shard(1).node})
    settings = ControllerSettings(split_bytes=1000)
    book.put(**{"shards/1": with_isr(book.shard(1), [primary, follower]), "settings/controller": settings})
    replication = {
        primary: ReplicationReport(copying=copying),
        follower: ReplicationReport(),
        behind: ReplicationReport(positions={1: (1, 1, 1)} if learner == "returned" else {}),
    }
    reports = {
        name: LastReport(book.report(name, sizes={1: size}, replication=each), 0) for name, each in replication.items()
    }
    if learner == "down":
        reports[behind] = LastReport(reports[behind].report, -60_000)
    txn = AutoSplitMerge().txn(ClusterState(book.topology, reports, 0), 0)
    assert (txn is None) == (waits and size < 2000)
