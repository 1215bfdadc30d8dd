"""Sites with earlier releases. The servers, `follow` and commands of 0.8.0 judge promotions by their own rule."""

import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest

from shardkv import Admin, InvalidArgument, ReadOnly
from shardkv.standby.writer import displacing
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.following import following
from tests.worlds.releases import NINTH, TENTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

WAIT_S = 90


@pytest.fixture
def sites(tmp_path, request):
    """Two clusters of 0.8.0, unless the test names another release."""
    with ExitStack() as stack:
        worlds = []
        for name in ("east", "west"):
            (tmp_path / name).mkdir()
            world = MixedCluster(tmp_path / name, partition="hash", nodes=1, routers=1, config="")
            worlds.append(stack.enter_context(closing(world)))
            world.commit = getattr(request, "param", NINTH)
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


def test_a_new_promotion_stops_a_source_of_0_8_0_and_its_upgrade_keeps_it_reopened(sites):
    east, west = sites
    with running_old(east, "backup", "follow", east.location, "--every=0.2s"):
        stand_by(west, east)
        assert west.admin.promote_standby().source_is_told
        until(lambda: not takes_writes(east), timeout_s=WAIT_S)
        with pytest.raises(InvalidArgument, match="too old to show"):
            west.admin.create_standby(east.location, replace=True)
        east.admin.promote_standby(accept_two_writable_sites=True)
    with following(east, east.location) as moment:
        moment()
        assert takes_writes(east)
        upgrade(east)
        until(lambda: moment() and east.admin.status().site.rivals, timeout_s=WAIT_S)
        assert takes_writes(east)
        west.admin.create_standby(east.location, replace=True)
        until(lambda: not east.admin.status().site.rivals, timeout_s=WAIT_S)


def test_a_promotion_by_0_8_0_stops_a_new_source_and_a_switch_returns(sites):
    east, west = sites
    upgrade(east)
    with following(east, east.location) as moment, running_old(west, "backup", "follow", west.location, "--every=0.2s"):
        stand_by(west, east)
        run_old(west, "standby", "promote")
        until(lambda: not takes_writes(east), timeout_s=WAIT_S)
        create = old_command(east, "standby", "create", west.location, "--replace", "--yes")
        until(lambda: not subprocess.call(create, cwd=east.directory), timeout_s=WAIT_S)  # once west's marks show it
        with running_old(east, "standby", "run", west.location):
            until(lambda: east.admin.status().site.taken_ms, timeout_s=WAIT_S)
            assert east.admin.status().site.age_ms is None
        east.admin.switch_standby(west.admin)
        moment(), moment()
        assert takes_writes(east) and not takes_writes(west)
        assert not east.admin.status().advice


@pytest.mark.parametrize("sites", [TENTH], indirect=True)
def test_a_standby_of_0_9_0_understands_a_new_applier_that_sets_replicas(sites):
    """That release knows no writer for this command."""
    east, west = sites
    with running_old(east, "backup", "follow", east.location, "--every=0.2s"):
        stand_by(west, east)
    site = west.admin._site(None)
    with closing(displacing(site, site.cluster.topology().role)) as writer:
        writer.start()
        with pytest.raises(InvalidArgument, match="3 replicas"):  # it has judged the request: there is only one node
            writer.set_replicas("default", 3)
