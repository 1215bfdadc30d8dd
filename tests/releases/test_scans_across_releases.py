"""Scans, counts and transactions within one tag go straight to nodes of 0.3.0, and keep working through an upgrade."""

from contextlib import closing

import pytest

from tests.releases.mixed_cluster import MixedCluster
from tests.shardkv.client.faces import open_face
from tests.worlds.direct import goes_direct
from tests.worlds.releases import FOURTH
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

KEYS = [b"{tag}%05d" % number for number in range(9000)]


@pytest.mark.parametrize(("face", "order"), [("sync direct", 1), ("async direct", -1)])
def test_scans_within_a_tag_during_an_upgrade(tmp_path, face, order):
    def read():
        assert [key for key, _ in db.scan(prefix="{tag}", limit=3, reverse=True)] == KEYS[:-4:-1]
        assert db.count(prefix="{tag}") == len(KEYS)

    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = FOURTH
        world.start()
        with open_face(face, world.addresses[0], timeout=60) as db, world.client(timeout=60) as blocking:
            db.put_many(dict.fromkeys(KEYS, b"v" * 20))
            for names in [[], *[["node-1", "node-2"], ["router-1", "meta"]][::order]]:
                scan = db.scan(prefix="{tag}")
                first = next(scan)
                world.upgrade(*names)
                assert [key for key, _ in [first, *scan]] == KEYS
                until(lambda: goes_direct(db, read), timeout_s=60)
                until(lambda: goes_direct(db, lambda: blocking.transact(_count_some)), timeout_s=60)


def _count_some(tx):
    assert tx.count(prefix="{tag}0001") == 10
