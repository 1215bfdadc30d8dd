"""The setting `gather_primaries` beside a node and a metadata process of 0.8.0, which do not know it."""

from contextlib import closing

import pytest

from shardkv import Admin
from shardkv.errors import InvalidArgument
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import NINTH
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CONFIG = "[cluster]\nreplicas = 3\n"


def test_old_processes_refuse_the_setting_and_spread_the_primaries_when_they_return(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config=CONFIG)) as world:
        world.commit, world.upgraded = NINTH, {"node-1", "node-2"}
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:

            def wait_for_primaries(count):
                until(lambda: len({shard.node for shard in admin.shards()}) == count, timeout_s=60)
                db.put_many({b"key-%d" % number: b"value" for number in range(40)})

            def downgrade(name):
                world.upgraded -= {name}
                world.kill(name)
                world.restart(name)

            with pytest.raises(InvalidArgument, match="Unknown setting 'gather_primaries'"):
                admin.change_settings(gather_primaries=True)
            world.upgrade("meta")
            with pytest.raises(InvalidArgument, match=r"without gather_primaries: node-3\."):
                admin.change_settings(gather_primaries=True)
            world.upgrade("node-3")
            admin.change_settings(gather_primaries=True)
            wait_for_primaries(1)

            downgrade("meta")
            wait_for_primaries(3)
            world.upgrade("meta")
            wait_for_primaries(1)

            downgrade("node-3")
            wait_for_primaries(3)
            assert any("no effect until you upgrade node-3" in note for note in admin.status().notes)
