"""The steps of docs/upgrading.md for an upgrade of the last release that fails halfway."""

import os
import signal

import pytest

from shardkv import Client, __version__
from shardkv.launcher.readiness import release_at
from shardkv.launcher.running_cluster import launcher_pid
from shardkv.launcher.state import ClusterPaths
from tests.releases.launched_cluster import old_cluster
from tests.worlds.releases import LAST
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ROWS = {b"%03d" % number: b"value" for number in range(200)}


def test_a_restart_that_fails_halfway_leaves_the_rest_serving_and_can_be_repeated(tmp_path):
    with (
        old_cluster(LAST, tmp_path, "--nodes 3 --replicas 3") as cluster,
        Client(cluster.address, timeout=60) as db,
    ):
        db.put_many(ROWS)
        cluster.installation.upgrade()
        later = {name: cluster.record_of(name)["pid"] for name in ("node-3", "router-1", "router-2", "meta")}
        identity = tmp_path / "shardkv-data/node-2/node.json"
        intact = identity.read_bytes()
        identity.write_text("damaged")

        assert "node-2 was restarted, but" in cluster.run("cluster restart --rolling --timeout 30", code=3)
        assert "node.json" in cluster.run("cluster logs node-2")
        assert release_at(cluster.record_of("node-1")["address"], 60) == __version__
        assert "Nothing was restarted" in cluster.run("cluster restart --rolling --timeout 1", code=3)
        assert {name: cluster.record_of(name)["pid"] for name in later} == later
        db.put("halfway", "kept")
        assert db.get_many(ROWS) == ROWS

        layout = ClusterPaths(tmp_path / "shardkv-data")
        os.kill(launcher_pid(layout), signal.SIGKILL)
        until(lambda: launcher_pid(layout) is None)
        identity.write_bytes(intact)
        assert "no running launcher" in cluster.run("cluster restart --rolling", code=3)
        cluster.run("cluster restart launcher")
        cluster.restart_as_documented()
        assert dict(db.scan()) == ROWS | {b"halfway": b"kept"}
