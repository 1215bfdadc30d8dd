"""Replicas that differ or are damaged, and metadata that is lost: `cluster verify`, `store`, and `meta rebuild`."""

import json
import os
import shutil
import subprocess
from contextlib import closing

import pytest

from shardkv import Admin, StorageError
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.offline.meta_rebuild import rebuild
from tests.worlds.cluster import cluster_world, frozen, shardkv
from tests.worlds.replicated import ROWS, command, filled, in_sync, working
from tests.worlds.waiting import until


def offline(*arguments):
    return subprocess.run(shardkv(*map(str, arguments)), capture_output=True, text=True, check=False, timeout=60)


def flip(path, offset):
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def states(admin):
    return [each.state for each in admin.verify()]


@pytest.mark.long
def test_verify_finds_a_planted_difference(tmp_path):
    with filled(tmp_path) as (world, admin):
        with working(world), world.client() as db:
            db.put_many({f"short:{number}": "v" for number in range(50)}, ttl=0.05)
            db.put_many({f"long:{number}": "v" for number in range(50)}, ttl=500)
            until(lambda: db.get("counter:7"))
            assert states(admin) == 6 * ["equal"]
        world.stop()
        with closing(
            Store.open(str(world.data_dir / "node-3" / "store"), Options(workers=0), post=lambda _: None)
        ) as store:
            (tablet,) = store.tablets.labelled(b"2")
            version = store.tablets.last_versions(tablet)[0] + 1
            store.committed.apply([RowsEntry(tablet, version, [b"planted"], PUT, 0, [b""])], version)
        world.start()
        admin.wait_ready()
        done = command(world, "cluster", "verify")
        assert (done.returncode, done.stdout.count("differs")) == (1, 1), done
        assert "Shard 2 differs on node-3" in done.stdout
        assert command(world, "cluster", "verify", "--quiet").stdout == done.stdout


@pytest.mark.long
def test_a_replica_with_a_damaged_table_is_fetched_again(tmp_path):
    with filled(tmp_path) as (world, admin):
        admin.verify()  # the followers apply the last writes
        admin.compact()
        world.stop()
        for table in (world.data_dir / "node-1" / "store" / "tables").iterdir():
            flip(table, 40)
        world.start()
        until(lambda: states(admin) == 6 * ["equal"], timeout_s=60)
        assert "replica_damaged" in (world.data_dir / "logs" / "node-1.log").read_text()


@pytest.mark.long
def test_an_empty_node_refills_from_a_follower_if_the_primary_has_a_damaged_table(tmp_path):
    with filled(tmp_path) as (world, admin):
        admin.verify()  # the followers apply the last writes
        admin.compact()
        world.stop()
        for table in (world.data_dir / "node-1" / "store" / "tables").iterdir():
            flip(table, 40)
        shutil.rmtree(world.data_dir / "node-3")
        world.start()
        until(lambda: in_sync(admin)["node-3"] == 6 and states(admin) == 6 * ["equal"], timeout_s=45)


@pytest.mark.long
@pytest.mark.parametrize(
    "damage", [lambda log: flip(max(log.iterdir()), 100), shutil.rmtree], ids=["flipped", "missing"]
)
def test_a_node_with_a_damaged_log_starts_only_after_a_repair_and_then_refills(tmp_path, damage):
    with filled(tmp_path) as (world, admin):
        world.stop()
        node = world.data_dir / "node-2"
        assert offline("store", "verify", node).returncode == 0
        damage(node / "replication")
        assert "replication" in json.loads(offline("store", "verify", node, "--json").stdout)["problems"][0]["path"]
        started = offline("node", "run", "--name", "node-2", "--meta", world.address, "--data-dir", node)
        assert "Move the node's directory aside" in started.stderr
        assert "replicas" in offline("store", "repair", node, "--replace").stdout
        world.start()
        admin.wait_ready()
        assert states(admin) == 6 * ["equal"]
        assert (world.data_dir / "logs" / "node-2.log").read_text().count("snapshot_installed") == 6


@pytest.mark.long
def test_a_rebuild_after_a_failover_loses_nothing_with_one_directory_missing(tmp_path):
    with filled(tmp_path) as (world, admin):
        with frozen(world, "node-1"), world.client(timeout=30) as db:
            versions = {key: db.put(b"late:" + key, "v") for key in list(ROWS)[:30]}
        admin.wait_ready()
        world.kill("launcher", *world.records())
        world.close()
        for name in ("meta", "node-1"):
            shutil.rmtree(world.data_dir / name)
        assert not rebuild(str(world.data_dir)).missing
        world.start()
        admin.wait_ready()
        assert in_sync(admin).total() == 18
        with world.client(timeout=30) as db:
            assert all(db.put(b"late:" + key, "w", if_version=was) > was for key, was in versions.items())


@pytest.mark.long
def test_fewer_replicas_keep_no_copy_whose_damage_was_unknown(tmp_path):
    with filled(tmp_path) as (world, admin):
        admin.verify()  # the followers apply the last writes
        admin.compact()
        world.stop()
        for table in (world.data_dir / "node-1" / "store" / "tables").iterdir():
            flip(table, 40)
        world.start()
        admin.wait_ready()
        job = admin.set_replicas("default", 1)
        until(lambda: admin.job(job.id).state == "done", timeout_s=60)
        with world.client(timeout=30) as db:
            assert dict(db.scan()) == ROWS


@pytest.mark.long
@pytest.mark.parametrize("remedy", ["store repair", "backup restore"])
def test_the_status_names_the_damage_of_an_only_copy_until_its_advice_is_followed(tmp_path, remedy):
    node, backups = "node-1", str(tmp_path / "backups")
    rows = {key: os.urandom(1000) for key in ROWS}
    with cluster_world(tmp_path, "--nodes", "1", "--shards", "1") as world, Admin(world.address, timeout=45) as admin:
        with world.client(timeout=30) as db:
            db.put_many(rows)
        admin.compact()
        admin.create_backup(backups)
        world.stop()
        world.start()  # deletes the tables that the compaction has replaced
        world.stop()
        table = max((world.data_dir / node).rglob("*.sst"), key=lambda path: path.stat().st_size)
        flip(table, table.stat().st_size // 2)
        world.start()
        with world.client(timeout=30) as db, pytest.raises(StorageError):
            dict(db.scan())
        until(lambda: admin.nodes()[0].damaged == [1])
        status = command(world, "cluster", "status")
        assert status.returncode == 3
        assert "node-1 has damaged data in shard 1" in status.stdout and remedy in status.stdout
        if remedy == "store repair":
            world.stop()
            offline("store", "repair", world.data_dir / node, "--replace")
            world.start()
        else:
            done = command(world, "backup", "restore", backups, "--keyspace", "default", "--replace", "--yes")
            assert done.returncode == 0, done
        with world.client(timeout=30) as db:
            db.put_many(rows)
            assert dict(db.scan()) == rows
        until(lambda: not admin.status().advice)
