"""Automatic balance in a cluster that 0.3.0 has created, during and after its upgrade."""

from contextlib import closing

import pytest

from shardkv import Admin
from tests.releases.mixed_cluster import CONFIG, MixedCluster
from tests.worlds.releases import FOURTH, release
from tests.worlds.replicated import ROWS, finish, working
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_ADMIN = """
import sys
from shardkv import Admin
with Admin(sys.argv[1]) as admin:
    admin.status(), admin.settings(), admin.shards(), admin.nodes()
    print(*sorted({job.asked.get("by", "") for job in admin.jobs()}))
"""


def mentions_setting(admin):
    status = admin.status()
    return any("auto_balance=true" in each for each in [*status.advice, *status.notes])


def test_it_is_off_until_it_is_set_and_rests_beside_an_old_node(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config=CONFIG)) as world:
        world.commit = FOURTH
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:
            db.put_many(ROWS)
            world.add_node("node-3")
            world.wait_serving()
            world.upgrade("meta", "router-1", "node-1", "node-3")
            assert admin.settings().auto_balance is None and not mentions_setting(admin)

            admin.change_settings(auto_balance=True, balance_after_ms=0, balance_min_bytes=0)
            on_old_node = next(shard for shard in admin.shards() if shard.node == "node-2")
            finish(admin, admin.move_shard(on_old_node.id, "node-1"))
            finish(admin, admin.split_shard(next(each.id for each in admin.shards() if each.node == "node-2")))
            assert any("different versions" in note for note in admin.status().notes)
            assert all("by" not in job.asked for job in admin.jobs())

            admin.change_settings(auto_balance=None)
            world.upgrade("node-2")
            until(lambda: mentions_setting(admin))
            with working(world):
                admin.change_settings(auto_balance=True)
                until(lambda: any(shard.node == "node-3" for shard in admin.shards()), timeout_s=60)
            assert db.get_many([*ROWS]) == ROWS
        assert "size" in release(FOURTH).run(OLD_ADMIN, world.addresses[0])
