"""A node that fails between the upload and the swap."""

import pytest

from shardkv import Admin
from shardkv.backup.restoring.staging import Stagings
from shardkv.control.commands.restore import shards_of
from shardkv.errors import ShardKVError
from tests.shardkv.backup.world import cluster
from tests.worlds.waiting import until


@pytest.mark.long
def test_no_keyspace_is_replaced_while_another_is_not_served(tmp_path, monkeypatch):
    swap, killed = Stagings._swap, []

    def swap_without_a_node(run, targets, term_min):
        [unaffected] = shards_of(run.cluster.topology(), targets[0].staging)
        killed.extend({"node-1", "node-2"} - {unaffected.node})
        world.kill(*killed)
        until(lambda: any(node.state != "serving" for node in world.admin.nodes()))
        return swap(run, targets, term_min)

    with cluster(tmp_path, 2) as world, world.client(keyspace="a", timeout=60) as db:
        world.admin.create_keyspace("a", shards=1)
        world.admin.create_backup(tmp_path / "backups")
        db.put("key", "newer")
        with monkeypatch.context() as patch, Admin(world.addresses, timeout=8) as impatient:
            patch.setattr(Stagings, "_swap", swap_without_a_node)
            with pytest.raises(ShardKVError, match="is not ready"):
                impatient.restore_backup(tmp_path / "backups", replace=True)
        world.restart(*killed)
        assert db.get("key") == b"newer"
        world.admin.restore_backup(tmp_path / "backups", replace=True)
        assert db.get("key") is None
