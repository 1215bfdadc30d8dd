"""The status warns of a disk that is filling up, while it still takes writes."""

import pytest

from shardkv.control.status.advice import disk_advice
from tests.shardkv.control.replica_world import ReplicaWorld

GB = 10**9


def warnings(hosts, *, size, free, used, **fields):
    world = ReplicaWorld(hosts)
    disk = {"disk_bytes": size * GB, "free_bytes": round(free * GB), "reserve_bytes": GB // 4, "file_system": "a"}
    world.reported = dict.fromkeys(world.book.topology.nodes, disk | {"disk_data_bytes": used * GB} | fields)
    return disk_advice(world.state())


@pytest.mark.parametrize(
    ("size", "free", "used", "warns"),
    [(50, 6, 40, False), (50, 5, 40, True), (50, 5, 0, True), (2000, 150, 1800, True), (2000, 150, 1, False)],
)
def test_it_warns_if_the_room_is_small_for_the_disk_and_for_its_nodes(size, free, used, warns):
    assert len(warnings("abc", size=size, free=free, used=used)) == 3 * warns


def test_nodes_that_share_a_disk_get_one_warning_with_steps():
    [warning] = warnings("aaa", size=100, free=3, used=30)
    assert "3.0 GB of 100.0 GB are free" in warning.text and "uses 90.0 GB" in warning.text
    assert [(step.action, len(step.names)) for step in warning.steps] == [("free_disk", 3), ("add_node", 0)]
    assert "history" not in warning.text


def test_it_names_a_large_history():
    [warning] = warnings("aaa", size=10, free=1, used=2, history_bytes=GB)
    assert "`shardkv cluster history`" in warning.text
