"""A site of the last release beside one of today."""

import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest

from shardkv import Admin, ReadOnly
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.following import following
from tests.worlds.releases import release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

WAIT_S = 90


@pytest.fixture
def sites(tmp_path):
    with ExitStack() as stack:
        worlds = []
        for name in ("east", "west"):
            (tmp_path / name).mkdir()
            world = MixedCluster(tmp_path / name, partition="hash", nodes=1, routers=1, config="")
            worlds.append(stack.enter_context(closing(world)))
            world.start()
            world.admin = stack.enter_context(Admin(world.addresses, timeout=WAIT_S))
            world.location = tmp_path / f"from-{name}"
        yield worlds


def old_command(world, *arguments):
    return [release(world.commit).shardkv, *map(str, arguments), "--router", world.addresses[0], f"--timeout={WAIT_S}"]


@contextmanager
def running_old(world, *arguments):
    with subprocess.Popen(old_command(world, *arguments), cwd=world.directory) as process:
        try:
            yield
        finally:
            process.kill()


def run_old(world, *arguments):
    subprocess.run(old_command(world, *arguments), cwd=world.directory, check=True, timeout=2 * WAIT_S)


def takes_writes(world):
    with world.client(timeout=WAIT_S) as db:
        try:
            db.put("probe", "x")
        except ReadOnly:
            return False
        return True


def stand_by(west, east):
    until(lambda: (east.location / "ends/all").exists(), timeout_s=WAIT_S)
    run_old(west, "standby", "create", east.location)
    with running_old(west, "standby", "run", east.location):
        until(lambda: west.admin.status().site.taken_ms, timeout_s=WAIT_S)


def upgrade(world):
    for name in ("meta", "node-1", "router-1"):
        world.upgrade(name)


def test_a_promotion_by_the_last_release_stops_a_new_source_and_a_switch_returns(sites):
    east, west = sites
    upgrade(east)
    with following(east, east.location) as moment, running_old(west, "backup", "follow", west.location, "--every=0.2s"):
        stand_by(west, east)
        run_old(west, "standby", "promote")
        until(lambda: not takes_writes(east), timeout_s=WAIT_S)
        create = old_command(east, "standby", "create", west.location, "--replace", "--yes")
        until(
            lambda: not subprocess.call(create, cwd=east.directory), timeout_s=WAIT_S
        )  # once west's restore points show it
        with running_old(east, "standby", "run", west.location):
            until(lambda: east.admin.status().site.taken_ms, timeout_s=WAIT_S)
        east.admin.switch_standby(west.admin)
        moment(), moment()
        assert takes_writes(east) and not takes_writes(west)
        assert not east.admin.status().advice
