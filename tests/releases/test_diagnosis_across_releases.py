"""`cluster status` and `cluster wait` beside a metadata process of the last release, and the other way round."""

import itertools
import subprocess

import pytest

from shardkv import Admin, Client, KeyspaceFull
from tests.releases.launched_cluster import old_cluster
from tests.worlds.releases import LAST, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_full_keyspace_is_found_and_holds_up_no_upgrade(tmp_path):
    def codes():
        return [each.code for each in admin.status().findings]

    def old_command(*words):
        command = [release(LAST).shardkv, "--router", cluster.address, "cluster", *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    with old_cluster(LAST, tmp_path, "--nodes 1 --shards 2") as cluster, Admin(cluster.address, timeout=60) as admin:
        admin.create_keyspace("small", shards=1, max_bytes=100_000)
        with Client(cluster.address, keyspace="small") as db, pytest.raises(KeyspaceFull):
            for number in itertools.count():
                db.put(str(number), bytes(1000))
        until(lambda: "keyspace_full" in codes())
        cluster.installation.upgrade()
        for step in ("cluster wait --ignore-restores", "cluster restart meta"):
            cluster.run(step)
            admin.wait_ready(ignore_full=True)
            with pytest.raises(KeyspaceFull):
                admin.wait_ready()
        status = old_command("status")
        assert status.returncode == 3 and "keyspace set small --max-size" in status.stdout
        assert old_command("wait").returncode == 0
