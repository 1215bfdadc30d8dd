"""A cluster whose etcd is put back to an earlier state, while its processes run."""

import shutil
import subprocess

import pytest

from shardkv import Admin
from tests.worlds.cluster import shardkv
from tests.worlds.etcd_cluster import etcd_cluster
from tests.worlds.waiting import until

pytestmark = pytest.mark.long
ROWS = {b"%d" % number: b"v" for number in range(40)}


@pytest.fixture
def world(tmp_path):
    """A running cluster with ROWS, and a backup of its etcd."""
    with etcd_cluster(tmp_path, metas=1) as world:
        for name in [*world.metas, *world.nodes, *world.routers]:
            world.restart(name)
        world.wait_serving()
        with world.client(timeout=30) as db:
            db.put_many(ROWS)
        copy_etcd(world, "m0", "backup")
        yield world


def copy_etcd(world, source, target):
    world.etcd.kill()
    shutil.rmtree(world.etcd.directory / target, ignore_errors=True)
    shutil.copytree(world.etcd.directory / source, world.etcd.directory / target)
    world.etcd.start()


def raise_revision(world, count):
    for _ in range(count):
        world.etcd._post("/v3/kv/put", {"key": "eA=="})


def restart(world, *names):
    for name in names:
        world.kill(name)
        world.restart(name)


def move_and_check(world, target):
    with Admin(world.addresses, timeout=60) as admin, world.client(timeout=30) as db:
        assert admin.wait_job(admin.move_shard(1, target).id).state == "done"
        assert dict(db.scan()) == ROWS


def test_a_backup_that_lacks_only_a_restart_works_at_its_lower_revision(world):
    raise_revision(world, 100)
    restart(world, "node-1")
    world.wait_serving()
    copy_etcd(world, "backup", "m0")
    move_and_check(world, "node-2")
    restart(world, *world.nodes)
    move_and_check(world, "node-1")


@pytest.mark.parametrize("foreign_writes", [0, 100])
def test_a_backup_that_lacks_a_move_is_named_and_a_rebuild_repairs_it(world, foreign_writes):
    move_and_check(world, "node-2")
    until(lambda: "tablet_dropped" in world.logs())
    copy_etcd(world, "backup", "m0")
    raise_revision(world, foreign_writes)
    with Admin(world.addresses, timeout=60) as admin:
        until(lambda: "is outdated" in " ".join(admin.status().advice))
    restart(world, "node-1")
    until(lambda: not world.runs("node-1"))
    assert "The metadata store is outdated" in world.logs()
    everything = [*world.metas, *world.nodes, *world.routers]
    for name in everything:
        world.kill(name)
    (world.etcd.directory / "empty").mkdir(mode=0o700)
    copy_etcd(world, "empty", "m0")
    store = f"etcd://{world.etcd.endpoints}/test"
    subprocess.run(shardkv("meta", "rebuild", str(world.directory), "--store", store), check=True)
    for name in everything:
        world.restart(name)
    world.wait_serving()
    move_and_check(world, "node-1")
