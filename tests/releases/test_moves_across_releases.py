"""Moves and replicas in a cluster that 0.1.0 has created, and that was stopped for its upgrade."""

import shutil
from contextlib import closing

import psutil
import pytest

from shardkv import Admin
from shardkv_node.runtime.failpoints import VARIABLE
from tests.releases.mixed_cluster import CONFIG, MixedCluster, accept_older_servers
from tests.worlds.leftovers import left_over
from tests.worlds.releases import V0_1_0_WIRE_2
from tests.worlds.replicated import ROWS, finish, in_sync, working
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

EVERYTHING = ("meta", "router-1", "node-1", "node-2", "node-3")
BALLAST = {b"ballast:%d" % number: b"%05d" % number * 200 for number in range(1500)}
"""Enough for table files in the old format."""


@pytest.fixture
def world(tmp_path, monkeypatch):
    accept_older_servers(monkeypatch)
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config=CONFIG)) as world:
        world.commit = V0_1_0_WIRE_2
        world.start()
        with world.client(timeout=30) as db:
            db.put_many(BALLAST)
            db.put_many(ROWS)
        assert world.shard().node == "node-1"
        yield world
        until(lambda: not left_over(world), what="nothing is left over")
        with world.client(timeout=30) as db:
            assert db.get_many([*ROWS, *BALLAST]) == ROWS | BALLAST


@pytest.fixture
def admin(world):
    with Admin(world.addresses, timeout=60) as admin:
        yield admin


@pytest.mark.parametrize("step", ["target.staged", "target.commit", "target.committed"])
def test_an_interrupted_move_is_completed_after_the_upgrade(world, admin, step):
    world.kill("node-2")
    world.restart("node-2", **{VARIABLE: f"{step}:STOP"})
    world.wait_serving()
    job = admin.move_shard(1, "node-2")
    until(lambda: psutil.Process(world.pid("node-2")).status() == psutil.STATUS_STOPPED)
    world.upgrade(*EVERYTHING)
    finish(admin, job)
    was_adopted = not world.shard().replicas[0].disk
    assert (world.shard().node, was_adopted) == ("node-2", step == "target.committed")


def test_one_copy_becomes_three_survives_a_wiped_node_and_goes_back(world, admin):
    finish(admin, admin.move_shard(1, "node-2"))
    finish(admin, admin.split_shard(2))
    world.upgrade(*EVERYTHING)
    with working(world):
        finish(admin, admin.set_replicas("default", 3))
        world.kill("node-2")
        shutil.rmtree(world.directory / "node-2")
        world.restart("node-2")
        admin.wait_ready()
        assert in_sync(admin) == dict.fromkeys(world.nodes, 7)
        for shard in admin.shards():  # the copies that remain are those that were refilled
            if shard.node != "node-2":
                finish(admin, admin.move_shard(shard.id, "node-2"))
        finish(admin, admin.set_replicas("default", 1))
    assert len(world.shard().holders) == 1
