"""The freeing of what `backup follow` has stored (W30, W31), beside nodes and a `follow` of 0.4.0."""

import os
import subprocess
import time
from contextlib import closing, contextmanager

import pytest

from shardkv import Admin
from shardkv.backup import list_periods
from shardkv.backup.times import format_time
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.following import following
from tests.worlds.releases import FIFTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

VALUE_BYTES = 200_000


@pytest.fixture
def world(tmp_path):
    """Only node-3 still runs 0.4.0."""
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config="")) as world:
        world.commit = FIFTH
        world.start()
        world.upgrade("meta", "router-1", "node-1", "node-2")
        with Admin(world.addresses, timeout=60) as world.admin:
            world.admin.create_keyspace("kept", shards=3, replicas=3)
            yield world


def history_bytes(world):
    return max(node.history_bytes for node in world.admin.status().nodes)


def last_moment_ms(location):
    return max(each.to_ms for each in list_periods(location) if "kept" in each.keyspaces)


@contextmanager
def old_follow(world, location):
    command = [
        release(FIFTH).shardkv,
        "backup",
        "follow",
        location,
        "--router",
        ",".join(world.addresses),
        "--every",
        "0.2",
    ]
    with subprocess.Popen(command, cwd=location.parent, stderr=subprocess.STDOUT, stdout=subprocess.PIPE) as process:
        try:
            yield
        finally:
            process.terminate()
        assert b"Starting over" not in process.stdout.read()


def test_changes_are_freed_once_all_is_upgraded_and_an_old_follow_can_take_over(world, tmp_path):
    location = tmp_path / "backups"
    with world.client(keyspace="kept", timeout=60) as db:
        with following(world, location, keep=20) as moment:
            db.put("before", os.urandom(VALUE_BYTES))
            moment(), moment()
            assert history_bytes(world) > VALUE_BYTES  # the old node may become its primary
            world.upgrade("node-3")
            until(lambda: history_bytes(world) < VALUE_BYTES, timeout_s=120)
            assert not [each for each in moment.reports if "Starting over" in each.warning]
        with following(world, other := tmp_path / "other") as moment:
            db.put("stored", os.urandom(VALUE_BYTES))
            moment()
        db.put("missed", "value")
        written_ms = time.time() * 1000
        with old_follow(world, other):
            until(lambda: last_moment_ms(other) > written_ms + 100, timeout_s=60)
        world.admin.restore_backup(other, at=format_time(last_moment_ms(other)), keyspace="kept", as_name="copy")
        with world.client(keyspace="copy", timeout=60) as copy:
            assert dict(copy.scan()) == dict(db.scan())
