"""An import of rows with expiries beside servers of 0.6.0, which take only TTLs."""

import time
from contextlib import closing

import pyarrow as pa
import pytest

from shardkv import Admin
from shardkv.contrib.arrow import write_arrow
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import SEVENTH

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_keys_expire_at_every_stage_of_an_upgrade(tmp_path):
    keys = list(map(str, range(40)))
    rows = pa.table({"key": keys, "value": keys, "expires_at_ms": [int(time.time() + 9000) * 1000] * 40})
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = SEVENTH
        world.start()
        with Admin(world.addresses, timeout=60) as admin:
            for names in ((), ("node-1",), ("meta", "router-1"), ("node-2",)):
                world.upgrade(*names)
                admin.wait_ready(timeout=60)
                for direct in (True, False):
                    with world.client(timeout=60, direct=direct) as db:
                        notes = write_arrow(db, rows).notes
                        assert any("expire later" in note for note in notes) == ("node-2" not in names)
                        assert all(8000 < db.ttl(key) < 9100 for key in keys)
                        db.delete_many(keys)
