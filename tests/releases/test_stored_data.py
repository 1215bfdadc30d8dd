"""What each release stored opens whole. `make_golden.py` says what is in the archives."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from shardkv import Admin
from shardkv_node.engine import Engine
from tests.releases.make_golden import CENTURY_S, read, watched
from tests.worlds.cluster import ClusterWorld
from tests.worlds.releases import FIRST, SECOND, THIRD


@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD, "0.3.0"])
def test_the_data_of_a_release_opens_whole(release, tmp_path):
    subprocess.run(["tar", "-xf", Path(__file__).with_name("golden") / f"{release}.tar.gz"], cwd=tmp_path, check=True)
    expected = json.loads((tmp_path / "expected.json").read_text())
    with Engine.open(tmp_path / "embedded", workers=0) as store:
        assert read(store) == expected["embedded"]
    with closing(ClusterWorld(tmp_path, "--routers", "1")) as world, Admin(world.address, timeout=30) as admin:
        world.start()
        for shard, (number, node, epoch) in zip(admin.shards(), expected["shards"], strict=True):
            has_new_primary = len(shard.replicas) > 1 and shard.epoch > epoch
            assert shard.id == number and (has_new_primary or (shard.node, shard.epoch) == (node, epoch))
        for keyspace, rows in expected["rows"].items():
            with world.client(keyspace=keyspace, timeout=30) as db:
                assert (read(db), db.count()) == (rows, len(rows))
                assert CENTURY_S / 2 < db.ttl("lasting") < CENTURY_S * 1.1
                if watch := expected.get("watches", {}).get(keyspace):
                    assert watched(db, watch["cursor"], len(watch["events"])) == watch["events"]
