"""Batches are atomic beside servers of 0.10.0, which do not know that default."""

from contextlib import closing

import pytest

from shardkv import Admin, KeyspaceFull
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.direct import KEYS
from tests.worlds.releases import V0_10_0

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_a_batch_is_whole_at_every_stage_of_an_upgrade(tmp_path):
    def check(db, keys):
        with db.batch() as batch:
            batch.put_many(keys, keys)
        with pytest.raises(KeyspaceFull), db.batch() as batch:
            batch.put(keys[0], bytes(150_000))
            for key in keys[1:]:
                batch.delete(key)
        assert [*db.get_many(keys).values()] == keys
        db.delete_many(keys)

    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = V0_10_0
        world.start()
        with Admin(world.addresses, timeout=60) as admin:
            admin.create_keyspace("small", shards=4, max_bytes=100_000)
            for names in ((), ("node-1",), ("meta", "router-1"), ("node-2",)):
                world.upgrade(*names)
                admin.wait_ready(timeout=60)
                with world.client(keyspace="small", timeout=60) as db:
                    for _ in range(10):  # the later ones go directly to the nodes
                        check(db, KEYS)
                        check(db, [b"{tag}" + key for key in KEYS])
