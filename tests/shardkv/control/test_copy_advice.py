"""The status names full and slow disks, and copies that may lack writes."""

import pytest
from msgspec.structs import replace

from shardkv.control.shards.node_report import ReplicationReport
from shardkv.control.state.cluster_state import LastReport
from shardkv.control.status.describe import describe_status
from shardkv.topology.remedies import Step
from tests.shardkv.control.replica_world import ReplicaWorld


def status_with(*, disk_full="", **replication):
    cluster = ReplicaWorld("abc").state()
    last = cluster.last_reports["n1"]
    report = replace(last.report, disk_full=disk_full, replication=ReplicationReport(**replication))
    cluster.last_reports["n1"] = LastReport(report, last.at_ms)
    return describe_status(cluster)


@pytest.mark.parametrize(
    ("report", "steps"),
    [({"disk_full": "The disk is full."}, [Step("free_disk", ["n1"])]), ({"slow_sync_s": 2.0}, [])],
)
def test_a_sick_disk_is_named(report, steps):
    status = status_with(**report)
    assert [node.name for node in status.nodes if "disk" in node.disk_problem] == ["n1"]
    assert [each.steps for each in status.remedies if "n1" in each.text and "disk" in each.text] == [steps]


def test_a_failing_disk_is_not_called_full():
    (found,) = [each.text for each in status_with(disk_full="Input/output error.").remedies if "n1" in each.text]
    assert found.startswith("Node n1 refuses writes. Input/output error. If its disk is full, free space")
    assert found.endswith("Otherwise check the disk.")


def test_a_restarted_primary_names_the_member_that_it_waits_for():
    assert status_with(awaited={"n2": [1]}).remedies[0].steps[0] == Step("start", ["n2"])


def test_a_replica_that_has_lost_writes_does_not_count_as_in_sync():
    (keyspace,) = status_with(lost=[1]).keyspaces
    assert keyspace.fully_replicated == keyspace.shards - 1
