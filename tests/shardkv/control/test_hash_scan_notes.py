"""The status has a note, and nothing else, when scans of all shards take much of a node's time."""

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
