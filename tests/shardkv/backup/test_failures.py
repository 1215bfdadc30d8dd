"""Backups and restores while processes die, shards change and disks fill."""

import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Admin
from shardkv.backup import prune_backups, verify_backups
from shardkv.errors import DiskFull, InvalidArgument, ShardUnavailable
from tests.shardkv.backup.make_golden import as_json
from tests.shardkv.backup.world import (
    GOLDEN,
    check_sequence,
    cluster,
    contents,
    fill,
    killed_at,
    sequence,
    states,
    wait_only,
)
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_create_is_killed_at_each_step(world, tmp_path):
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    for step in itertools.count():
        if not killed_at(step, world, "create", tmp_path, "--full"):
            break
        assert verify_backups(tmp_path).ok
    assert step > 12
    complete = states(tmp_path).count("complete")
    assert 3 <= complete < 6
    prune_backups(tmp_path)
    assert states(tmp_path) == ["complete"] * complete
    assert not [*tmp_path.rglob("*.part")]
    world.admin.restore_backup(tmp_path, as_name="copy")
    assert contents(world, "copy") == contents(world, "default")


def test_restore_is_killed_at_each_step(world):
    expected = json.loads(GOLDEN.with_suffix(".json").read_text())
    for step in itertools.count():
        world.admin.create_keyspace("ranged", shards=1)
        if not killed_at(step, world, "restore", GOLDEN):
            break
        assert as_json(contents(world, "ranged")) in ({}, expected["ranged"])
        world.admin.restore_backup(GOLDEN)
        for name, rows in expected.items():
            assert as_json(contents(world, name)) == rows
            world.admin.drop_keyspace(name)
        wait_only(world, "default")
    assert step > 12
    until(lambda: not [*world.directory.glob("node-*/incoming/*")], what="the removal of partial uploads")


@pytest.mark.parametrize(
    "step",
    [f"backup.{each}" for each in ("pinned", "resumed", "dump", "table")]
    + [f"restore.{each}" for each in ("write", "fetched", "installed")],
)
def test_a_node_is_killed_at_each_step(world, tmp_path, step):
    def round_trip():
        world.admin.create_backup(tmp_path)
        world.admin.restore_backup(tmp_path, replace=True, replicas=3)

    world.kill("node-2")
    world.restart("node-2", SHARDKV_STOP_AT=step)
    fill(world, "default")
    expected = contents(world, "default")
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(round_trip)
        until(lambda: not world.runs("node-2"))
        world.restart("node-2")
        running.result()
    world.kill("node-1")  # the followers have the data too
    assert contents(world, "default") == expected
    world.restart("node-1")


def test_backups_during_moves_splits_and_merges(world, tmp_path):
    def change():
        rng = random.Random(1)
        for name in keyspaces * 3:
            for start in (
                lambda a, b: admin.split_shard(a.id),
                lambda a, b: admin.move_shard(a.id, rng.choice([node for node in world.nodes if node != a.node])),
                lambda a, b: admin.merge_shards(a.id, b.id),
            ):
                assert admin.wait_job(start(*admin.shards(name)[:2]).id).state == "done"

    admin, keyspaces, cuts = world.admin, ["default", "replicated"], []
    admin.create_keyspace("replicated", shards=3, replicas=3)
    with sequence(world, keyspaces) as written, ThreadPoolExecutor(1) as thread:
        changing = thread.submit(change)
        while not changing.done():
            cuts.append((len(written), admin.create_backup(tmp_path).id))
        changing.result()
    check_sequence(world, tmp_path, cuts[:: 1 + len(cuts) // 12], keyspaces)


def test_backups_during_failovers(world, tmp_path):
    admin, cuts = world.admin, []
    admin.wait_job(admin.set_replicas("default", 3).id)
    with sequence(world, ["default"]) as written:
        for how in (signal.SIGKILL, signal.SIGSTOP):
            primary = admin.shards("default")[0].node
            world.signal(primary, how)
            cuts.append((len(written), admin.create_backup(tmp_path).id))
            world.kill(primary)
            world.restart(primary)
            cuts.append((len(written), admin.create_backup(tmp_path).id))
            admin.wait_ready()
    check_sequence(world, tmp_path, cuts, ["default"])


def test_the_only_copy_is_lost(tmp_path):
    location = tmp_path / "backups"
    with cluster(tmp_path, 2) as world:
        fill(world, "default")
        expected = contents(world, "default")
        world.admin.create_backup(location)
        world.kill("node-2")
        with Admin(world.addresses, timeout=2) as impatient, pytest.raises(ShardUnavailable, match="node-2"):
            impatient.create_backup(location)
        assert states(location) == ["complete"]
        world.admin.restore_backup(location, replace=True)
        assert contents(world, "default") == expected
        assert world.admin.wait_job(world.admin.remove_node("node-2").id).state == "done"
        wait_only(world, "default")


FULL_DISK = """
mount -t tmpfs -o size=3M none "$1" || exit 77
backup() { "$0" -m shardkv backup "$@"; }
cp -r "$2"/. "$1"
backup create "$1"; [ $? = 3 ] && backup verify "$1" && backup prune "$1" &&
    mount -o remount,size=30M "$1" && backup create "$1" && backup verify "$1"
"""


def test_the_disk_of_the_backups_fills(world, tmp_path):
    if os.geteuid() or not shutil.which("unshare"):
        pytest.skip("only root can mount file systems, with unshare")
    fill(world, "default", size=20_000)
    command = [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-c",
        FULL_DISK,
        sys.executable,
        tmp_path,
        GOLDEN,
    ]
    environment = {**os.environ, "SHARDKV_ROUTER": world.addresses[0]}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode == 77 or done.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {done.stderr}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "No space left" in done.stderr
    assert done.stdout.endswith("Intact: 3 of 3.\n")


def test_a_full_node_can_be_backed_up_but_takes_no_restore(tmp_path):
    def restart(config):
        world.kill("node-1")
        world._config.write_text(config)
        world.restart("node-1")

    with cluster(tmp_path, 1) as world:
        fill(world, "default")
        expected = contents(world, "default")
        restart(f"[engine]\ndisk_reserve_bytes = {2 * shutil.disk_usage(tmp_path).total}\n")
        world.admin.create_backup(tmp_path / "backups")
        with pytest.raises(DiskFull, match="node-1"):
            world.admin.restore_backup(tmp_path / "backups", replace=True)
        assert contents(world, "default") == expected
        restart("")
        world.admin.restore_backup(tmp_path / "backups", replace=True)
        assert contents(world, "default") == expected


def test_a_location_inside_a_data_directory_is_refused(world, tmp_path):
    (tmp_path / "data/run").mkdir(parents=True)
    (tmp_path / "data/run/cluster.json").touch()
    (tmp_path / "link").symlink_to("data")
    for store in world.admin.create_backup, world.admin.follow_backup:
        for location in "data", "data/backups/new", "link/backups":
            with pytest.raises(InvalidArgument, match="inside the data directory"):
                store(tmp_path / location)
    assert [each.name for each in (tmp_path / "data").iterdir()] == ["run"]
