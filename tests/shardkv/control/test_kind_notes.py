"""The status has a note, and nothing else, when the other kind of keyspace would save much time."""

import pytest
from msgspec.structs import replace

from shardkv.control.state.cluster_state import LastReport
from shardkv.control.status.describe import describe_status
from tests.shardkv.control.replica_world import ReplicaWorld


@pytest.mark.parametrize(
    ("share", "is_dropped", "is_noted"), [(0.6, False, True), (0.1, False, False), (0.6, True, False)]
)
def test_only_much_time_in_an_existing_keyspace_is_noted(share, is_dropped, is_noted):
    cluster = ReplicaWorld("abc").state()
    before, [keyspace], last = describe_status(cluster), cluster.topology.keyspaces, cluster.last_reports["n1"]
    report = replace(last.report, hash_scans={"dropped" if is_dropped else keyspace: share})
    cluster.last_reports["n1"] = LastReport(report, last.at_ms)
    status = describe_status(cluster)
    assert replace(status, notes=before.notes, findings=before.findings) == before
    notes = [note for note in status.notes if note not in before.notes]
    assert len(notes) == is_noted
    assert all("60% of the time of n1" in note and "{tag}" in note and "--partition range`" in note for note in notes)


@pytest.mark.parametrize(
    ("partition", "rate", "is_noted"), [("range", 60, True), ("range", 30, False), ("hash", 60, False)]
)
def test_many_commits_that_a_hash_would_keep_in_one_shard_are_noted(partition, rate, is_noted):
    world = ReplicaWorld("abc")
    world.ask("create_keyspace", name="shop", partition=partition, shards=2)
    cluster = world.state()
    for node in "n1", "n2":
        last = cluster.last_reports[node]
        cluster.last_reports[node] = LastReport(replace(last.report, parted_commits={"shop": rate}), last.at_ms)
    assert any("shop, 120 commits a second" in note for note in describe_status(cluster).notes) == is_noted
    assert any("commits a second" in note for note in describe_status(cluster).notes) == is_noted
