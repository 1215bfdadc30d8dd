"""The setting `read_leases` beside a node and a metadata process of 0.7.0, which do not know it."""

import signal
from contextlib import closing

import pytest

from shardkv import Admin
from shardkv.errors import InvalidArgument
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import EIGHTH
from tests.worlds.replicated import leased_reads
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CONFIG = "[cluster]\nreplicas = 3\n"
KEYS = [b"key-%d" % number for number in range(40)]


def test_an_old_node_grants_only_its_own_leases_and_old_metadata_only_turns_them_off(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config=CONFIG)) as world:
        world.commit, world.upgraded = EIGHTH, {"node-1", "node-2"}
        world.start()
        with Admin(world.addresses, timeout=60) as admin, world.client(timeout=60) as db:

            def lengths():
                return [node.read_lease_ms for node in admin.nodes()]

            def gains():
                before = leased_reads(world)
                for _ in range(20):
                    db.get_many(KEYS)
                return leased_reads(world) > before

            def stays_without_gain():
                admin.wait_ready(timeout=60)
                return not gains()

            with pytest.raises(InvalidArgument, match="Unknown setting 'read_leases'"):
                admin.change_settings(read_leases=True)
            world.upgrade("meta")
            admin.change_settings(read_leases=True)
            until(lambda: lengths() == [500, 500, None])
            assert any("until you upgrade them: node-3" in note for note in admin.status().notes)
            until(stays_without_gain)  # on a busy machine, the old node may be out of sync for a moment

            (tmp_path / "config.toml").write_text(CONFIG + "[node]\nread_lease_ms = 100\n")
            world.kill("node-3")
            world.restart("node-3")
            for name in ("node-1", "node-3"):
                admin.wait_ready(timeout=60)
                until(gains)
                world.signal(name, signal.SIGSTOP)
                rows = dict.fromkeys(KEYS, name.encode())
                db.put_many(rows)
                world.signal(name, signal.SIGCONT)
                assert db.get_many(KEYS) == rows

            world.upgraded -= {"meta"}
            world.kill("meta")
            world.restart("meta")
            admin.change_settings(auto_merge=False)
            until(stays_without_gain)
