"""The `backup follow` of the last release and that of today continue each other's changes."""

import json
import subprocess
import time
from contextlib import closing

import pytest

from shardkv import Admin
from shardkv.backup import list_backups, verify_backups
from shardkv.backup.times import format_time
from tests.releases.mixed_cluster import MixedCluster
from tests.shardkv.backup.world import contents
from tests.worlds.following import following, restored
from tests.worlds.releases import LAST, release

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def old_tool(location, command, *options):
    arguments = [release(LAST).shardkv, "backup", command, location, *options]
    return subprocess.run(arguments, cwd=location.parent, capture_output=True, text=True, timeout=120, check=False)


def old_moment(world, location):
    """Run the old `follow` up to its first moment, and return that."""
    command = [
        release(LAST).shardkv,
        "backup",
        "follow",
        location,
        "--json",
        "--every",
        "0.2",
        "--keyspace",
        "default",
    ]
    with subprocess.Popen(
        [*command, "--router", world.addresses[0]], cwd=location.parent, stdout=subprocess.PIPE
    ) as old:
        try:
            return format_time(json.loads(old.stdout.readline())["stored_ms"])
        finally:
            old.terminate()


def test_both_releases_take_turns_in_one_location(tmp_path):
    def write_and_drop():
        db.put_many({"gone": "x", "kept": str(time.time())})
        world.admin.wait_job(world.admin.drop_range("default", prefix="gone").id)

    def remember(at):
        expected[at] = contents(world, "default")
        return at

    location, expected = tmp_path / "backups", {}
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as world:
        world.start()
        with Admin(world.addresses, timeout=60) as world.admin, world.client(timeout=60) as db:
            remember(old_moment(world, location))
            with following(world, location) as moment:
                db.put("kept", "1")
                remember(moment())
                write_and_drop()
                remember(moment())
            remember(old_moment(world, location))
            world.upgrade("meta", "router-1", "node-1")
            write_and_drop()
            remember(old_moment(world, location))
            with following(world, location) as moment:
                write_and_drop()
                remember(moment())
            assert len(list_backups(location)) == 1
            assert not old_tool(location, "verify").returncode
            assert not old_tool(location, "prune").returncode
            for at, rows in expected.items():
                assert restored(world, location, at) == rows

            world.admin.create_backup(location)
            with following(world, location, keyspaces=["default"]) as moment:
                write_and_drop()
                at = moment()
            assert not old_tool(location, "prune", "--keep", "1").returncode
            assert restored(world, location, at) == contents(world, "default")
            assert verify_backups(location).ok
