"""`cluster recover` continues from a replica that missed splits and merges."""

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.replicated import CONFIG, ROWS, finish, in_sync, wipe
from tests.worlds.waiting import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_shards_are_cut_from_the_tablets_of_their_parents(tmp_path, partition):
    shape = ("--shards", "2") if partition == "hash" else ("--partition", "range", "--split-at", "row:2")
    with (
        cluster_world(tmp_path, "--nodes", "3", "--replicas", "3", *shape, config=CONFIG % 1000) as world,
        Admin(world.address, timeout=45) as admin,
        world.client(timeout=30) as db,
    ):
        admin.wait_ready()
        db.put_many(ROWS)
        with frozen(world, "node-3"):
            until(lambda: not in_sync(admin)["node-3"])
            finish(admin, admin.split_shard(admin.shards()[0].id))
            finish(admin, admin.merge_shards(*(shard.id for shard in admin.shards()[1:])))
            version = db.put("late", "write")
            wipe(world, "node-1", "node-2")
        until(lambda: admin.nodes()[2].kept == [1, 2])
        assert [each.data for each in admin.recover(["node-1", "node-2"])] == ["older", "older"]
        admin.wait_ready()
        assert dict(db.scan()) == ROWS and db.put("late", "again") > version
        assert {each.state for each in admin.verify()} == {"equal"}
        until(lambda: not any(node.kept for node in admin.nodes()))
