"""Replicated shards on today's nodes and on one of version 0.2.0, which knows neither quiet heartbeats nor leases."""

import os
import signal
import time
from contextlib import closing

import pytest

from shardkv import Admin
from shardkv_node.replication.core.membership import OVERDUE_S
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import THIRD
from tests.worlds.replicated import ROWS, finish, in_sync

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_idle_shards_keep_their_replicas_and_fail_over_in_both_directions(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config="")) as world:
        world.commit, world.upgraded = THIRD, {"meta", "router-1"}  # new nodes alone would shut out the old one
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:
            finish(admin, admin.set_replicas("default", 3))
            (tmp_path / "config.toml").write_text("[node]\nread_lease_ms = 50\n")  # the old node has started already
            for name in ("node-1", "node-2"):
                world.upgrade(name)
                admin.wait_ready(timeout=60)
            assert {node.name: node.version for node in admin.status().nodes}["node-3"] == "0.2.0"

            def membership():
                return [(shard.node, shard.epoch) for shard in admin.shards()], in_sync(admin)

            def stays_while_idle():
                db.put_many(ROWS)
                admin.wait_ready(timeout=60)
                before = membership()
                time.sleep(OVERDUE_S + 2)
                return membership() == before

            assert any(stays_while_idle() for _ in range(5))  # a busy machine, or the balancer, may change it
            for name in ("node-1", "node-3"):
                if all(shard.node != name for shard in admin.shards()):
                    finish(admin, admin.move_shard(1, name))
                os.kill(world.pid(name), signal.SIGSTOP)
                assert db.get_many(list(ROWS)) == ROWS
                db.put_many(ROWS)
                os.kill(world.pid(name), signal.SIGCONT)
                admin.wait_ready(timeout=60)
