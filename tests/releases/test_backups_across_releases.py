"""The backups of earlier releases, and backups while some nodes still run the last release."""

from contextlib import closing

import pytest

from shardkv import Admin, Client
from tests.releases.launched_cluster import old_cluster
from tests.releases.mixed_cluster import MixedCluster, accept_older_servers
from tests.shardkv.backup.world import cluster, contents, fill
from tests.worlds.following import following
from tests.worlds.releases import LAST, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_7_0, V0_8_0, release
from tests.worlds.replicated import finish
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

OLD_RESTORE = """
import sys
from shardkv import Admin
with Admin(sys.argv[1], timeout=60) as admin:
    admin.restore_backup(sys.argv[2], at="latest", keyspace="data", as_name="by-old")
"""


@pytest.mark.parametrize("commit", [V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_7_0, V0_8_0])
def test_a_backup_that_a_release_has_made_restores_exactly(tmp_path, monkeypatch, commit):
    accept_older_servers(monkeypatch)
    keys = [b"key-%05d" % number for number in range(300)]
    with old_cluster(commit, tmp_path) as old, Client(old.address, timeout=60) as db:
        db.put_many({key: key * 20 for key in keys})
        old.run("cluster compact")
        db.put(keys[1], "only in memory", ttl=86_400)
        db.delete(keys[2])
        expected = db.get_many(keys, with_version=True)
        old.run("backup create backups")
    with cluster(tmp_path / "new", 1) as world:
        world.admin.restore_backup(tmp_path / "backups", keyspace="default", as_name="restored")
        assert contents(world, "restored") == {key: found for key, found in expected.items() if found}
        with world.client(keyspace="restored", timeout=60) as db:
            assert db.count() == 299 and 80_000 < db.ttl(keys[1]) <= 86_400


def test_backups_work_beside_old_nodes_and_the_old_release_restores_them(tmp_path):
    def back_up_with_primary(node):
        world.admin.wait_ready(timeout=60)
        [shard] = world.admin.shards("data")
        if shard.node != node:
            finish(world.admin, world.admin.move_shard(shard.id, node))
        return world.admin.create_backup(location, keyspaces=["data"]).copied_bytes

    def compacted():
        """A follower applies the last write only with the next heartbeat."""
        world.admin.compact()
        return world.admin.status()

    location = tmp_path / "backups"
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config="")) as world:
        world.start()
        world.upgrade("node-1", "node-2")
        with Admin(world.addresses, timeout=60) as world.admin:
            world.admin.create_keyspace("data", shards=1, replicas=3)
            fill(world, "data", size=1000)
            until(lambda: all(node.disk_data_bytes > 250_000 for node in compacted().nodes))
            full = back_up_with_primary("node-1")
            assert back_up_with_primary("node-3") < full / 10
            assert back_up_with_primary("node-2") < full / 10
            with following(world, location, keyspaces=["data"]) as moment, world.client(keyspace="data") as db:
                db.put("later", "x")
                moment()

            world.admin.restore_backup(location, at="latest", keyspace="data", as_name="by-new")
            release(LAST).run(OLD_RESTORE, world.addresses[0], str(location))
            rows = contents(world, "data")
            assert contents(world, "by-new") == contents(world, "by-old") == rows
