"""What an operator does with a replicated cluster, against real processes and while a client works."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from shardkv import Admin, DeadlineExceeded, InvalidArgument, ShardUnavailable
from tests.cluster.golden.directories import GOLDEN, check_rows
from tests.worlds.cluster import ClusterWorld, frozen, shardkv
from tests.worlds.etcd_cluster import etcd_cluster
from tests.worlds.replicated import CLOCK_AHEAD, ROWS, command, filled, finish, in_sync, wipe, working
from tests.worlds.waiting import until

GROW = Path(__file__).parents[2] / "configs" / "ops" / "grow_cluster.py"


@pytest.mark.long
def test_a_keyspace_gains_replicas_survives_a_lost_disk_and_goes_back(tmp_path):
    with filled(tmp_path, replicas=1) as (world, admin), working(world):
        assert "add 12 replicas" in world.run("keyspace", "set", "default", "--replicas", "3", "--dry-run")
        assert not admin.jobs()
        finish(admin, admin.set_replicas("default", 3))
        with pytest.raises(InvalidArgument, match="only 2 nodes would remain"):
            admin.remove_node("node-1")
        wipe(world, "node-1")
        admin.wait_ready()
        assert in_sync(admin) == {"node-1": 6, "node-2": 6, "node-3": 6}
        plan = world.run("keyspace", "set", "default", "--replicas", "1", "--dry-run")
        assert "remove 12 replicas" in plan and "(0 B)" not in plan
        admin.create_keyspace("cache", shards=1)
        assert "no: one copy" in command(world, "cluster", "status").stdout
        admin.drop_keyspace("cache")
        finish(admin, admin.set_replicas("default", 1))
        assert in_sync(admin).total() == 6


def test_fewer_nodes_than_replicas_are_refused(tmp_path):
    up = shardkv("cluster", "up", "--nodes", "2", "--replicas", "3", "--port", "0", "--data-dir", str(tmp_path))
    done = subprocess.run(up, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2 and "needs at least 3 nodes" in done.stderr


@pytest.mark.long
def test_status_shows_who_is_behind_and_primaries_spread_again(tmp_path):
    with filled(tmp_path) as (world, admin), working(world):
        with frozen(world, "node-3"):
            until(lambda: not in_sync(admin)["node-3"])
            status = command(world, "cluster", "status")
            assert status.returncode == 3 and "0 of 6" in status.stdout and "node-3: 6 shards" in status.stdout
            assert world.run("shard", "list").count("node-3(behind)") == 6
            assert sum(node.takeovers for node in admin.nodes()) >= 1
            assert command(world, "cluster", "wait", "--timeout", "0.1").returncode == 3
        world.run("cluster", "wait")
        assert in_sync(admin)["node-3"] == 6
        until(lambda: [node.shards for node in admin.nodes()] == [2, 2, 2])
        # Just after a hand-over, a shard does not count as fully replicated.
        until(lambda: command(world, "cluster", "status").returncode == 0)
        assert "6 of 6" in world.run("cluster", "status")


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_cluster_grows_changes_its_shards_and_shrinks(tmp_path):
    with filled(tmp_path) as (world, admin), working(world):
        grow = [sys.executable, str(GROW), "--router", world.address, "--nodes"]
        subprocess.run([*grow, "5"], check=True, timeout=120)
        assert sorted(in_sync(admin).values()) == [3, 3, 4, 4, 4]
        assert len(finish(admin, admin.split_shard(1)).done) == 2
        for pair in ((2, 3), (4, 5)):
            finish(admin, admin.merge_shards(*pair))
        primary, follower, other = (each.node for each in admin.shards()[-1].replicas)
        free = min({node.name for node in admin.nodes()} - {primary, follower, other})
        world.run("shard", "move", "6", free, "--from", follower)
        assert {each.node for each in admin.shards()[-1].replicas} == {primary, other, free}
        leader = next(name for name in (other, free) if name != admin.shards()[-1].node)
        finish(admin, admin.move_shard(6, leader))
        assert admin.shards()[-1].node == leader
        assert subprocess.run([*grow, "2"], check=False).returncode == 2
        subprocess.run([*grow, "3"], check=True, timeout=120)
        admin.wait_ready()
        assert in_sync(admin) == {"node-1": 5, "node-2": 5, "node-3": 5}


@pytest.mark.long
def test_a_node_that_stays_away_is_replaced(tmp_path):
    with filled(tmp_path, nodes=4) as (world, admin), working(world), frozen(world, "node-4"):
        admin.change_settings(away_ms=7000, replace_after_ms=7000)
        until(admin.jobs)
        assert finish(admin, admin.jobs()[0]).title == "repair"
        assert in_sync(admin) == {"node-1": 6, "node-2": 6, "node-3": 6}


@pytest.mark.long
def test_two_dead_nodes_are_removed_without_a_loss(tmp_path):
    with filled(tmp_path, nodes=5, park_ms=3000) as (world, admin):
        admin.change_settings(away_ms=7000)
        world.kill("launcher")
        world.kill("node-1", "node-2")
        with world.client(timeout=30) as db, pytest.raises(ShardUnavailable, match="missing or behind: node-1, node-2"):
            db.get_many(ROWS, timeout=8)
        for job in [admin.remove_node(name, force=True) for name in ("node-1", "node-2")]:
            finish(admin, job)
        until(lambda: in_sync(admin) == {"node-3": 6, "node-4": 6, "node-5": 6})  # it is not ready without a launcher
        with world.client(timeout=30) as db:
            assert db.get_many(ROWS) == ROWS


@pytest.mark.long
def test_no_call_fails_in_a_rolling_restart(tmp_path):
    with filled(tmp_path) as (world, admin), working(world):
        world.run("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))
        assert in_sync(admin).total() == 18


@pytest.mark.long
def test_two_lost_disks_need_no_operator_if_the_third_is_in_sync(tmp_path):
    with filled(tmp_path) as (world, admin):
        wipe(world, "node-1", "node-2")
        admin.wait_ready()


@pytest.mark.long
def test_empty_nodes_take_the_lost_names_while_the_number_of_replicas_is_lowered(tmp_path):
    with filled(tmp_path, replicas=1) as (world, admin):
        finish(admin, admin.set_replicas("default", 3))
        with frozen(world, "node-1", "node-2"):
            job = admin.set_replicas("default", 1)
            wipe(world, "node-1", "node-2")
        finish(admin, job)


@pytest.mark.long
def test_recover_continues_with_a_replica_that_was_behind(tmp_path):
    with filled(tmp_path, park_ms=1000) as (world, admin), world.client(timeout=30) as db:
        with frozen(world, "node-3"):
            until(lambda: not in_sync(admin)["node-3"])
            version = db.put("late", "write")
            wipe(world, "node-1", "node-2")
        with pytest.raises(ShardUnavailable, match=r"behind: node-1, node-2, node-3.*--accept-data-loss node-1 node-2"):
            db.get("late", timeout=3)
        with pytest.raises(DeadlineExceeded):
            admin.wait_ready(timeout=0.1)
        assert admin.recover("node-1") == []
        recover = ("cluster", "recover", "--accept-data-loss", "node-1", "node-2")
        assert world.run(*recover, "--dry-run").count("a replica that was behind") == 6
        assert len(json.loads(world.run(*recover, "--yes", "--json"))["shards"]) == 6
        admin.wait_ready()
        assert db.put("late", "again") > version


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_recover_starts_empty_after_all_disks_are_lost(tmp_path, replicas):
    with filled(tmp_path, replicas=replicas) as (world, admin), world.client(timeout=30) as db:
        lost, version = ("node-1", "node-2", "node-3"), db.put("late", "write")
        wipe(world, *lost)
        until(lambda: all(node.state != "serving" for node in admin.nodes()))
        with pytest.raises(InvalidArgument, match="add-node"):
            admin.recover(lost)
        admin.wait_joined(admin.add_node(rebalance=False).node)
        assert [each.data for each in admin.recover(lost)] == ["empty"] * 6
        admin.wait_ready()
        assert db.count() == 0 and db.put("late", "again") > version
        db.put_many(ROWS)


@pytest.mark.long
def test_a_directory_of_the_last_release_gains_replicas_and_goes_back(tmp_path):
    golden = GOLDEN["v2"]
    with closing(ClusterWorld(tmp_path)) as world, Admin(world.address, timeout=45) as admin:
        golden.copy_to(world.data_dir)
        world.start()
        admin.wait_joined(admin.add_node(rebalance=False).node)
        for replicas in (3, 1):
            for keyspace in admin.keyspaces():
                finish(admin, admin.set_replicas(keyspace.name, replicas))
            if replicas == 3:
                wipe(world, "node-1")
            check_rows(world, golden)


@pytest.mark.long
def test_the_configuration_key_works_with_etcd(tmp_path):
    with etcd_cluster(tmp_path, nodes=3, config="[cluster]\nreplicas = 3\n") as world:
        world.start()
        with Admin(world.addresses, timeout=45) as admin:
            assert admin.create_keyspace("many", shards=150).replicas == 3
            assert [(each.replicas, each.fully_replicated) for each in admin.wait_ready().keyspaces] == [
                (3, 6),
                (3, 150),
            ]
            finish(admin, admin.set_replicas("many", 1))


@pytest.mark.long
def test_shards_are_split_and_merged_automatically(tmp_path):
    with filled(tmp_path, nodes=4) as (world, admin), working(world):
        admin.change_settings(split_bytes=4000)
        until(lambda: len(admin.shards()) > 6)
        admin.change_settings(split_bytes=1 << 30, merge_quiet_ms=0)
        until(lambda: len(admin.shards()) <= 6, timeout_s=60)
        admin.wait_ready()
        assert {(job.kind, job.state) for job in admin.jobs()} == {("split", "done"), ("merge", "done")}


@pytest.mark.long
def test_a_clock_that_is_ahead_counts_once_it_is_accepted(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(CLOCK_AHEAD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with filled(tmp_path) as (world, admin), world.client(timeout=30) as db:
        db.put("session", "open", ttl=1800)
        admin.create_keyspace("single", replicas=1, shards=1)
        (tmp_path / "ahead").touch()
        until(lambda: "--accept-clock node-3" in " ".join(admin.status().advice))
        assert db.get("session") == b"open"
        (tmp_path / "ahead").unlink()  # the expiry clock stays ahead
        until(lambda: admin.plan_replicas("single", 3).ttl_cut_ms > 3_500_000)
        world.run("cluster", "recover", "--accept-clock", "node-3", "--yes")
        admin.wait_ready()
        assert db.get("session") is None
        until(lambda: not admin.status().advice)


@pytest.mark.long
def test_a_node_that_starts_with_its_clock_ahead_waits_and_keeps_its_data(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(CLOCK_AHEAD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with filled(tmp_path) as (world, admin), world.client(timeout=30) as db:
        db.put("session", "open", ttl=1800)
        node = psutil.Process(world.pid("node-3"))
        node.suspend()
        until(lambda: node.status() == psutil.STATUS_STOPPED)
        (tmp_path / "ahead").touch()
        node.kill()
        until(lambda: "The start of node-3 waits" in " ".join(admin.status().advice))
        db.put_many(ROWS)
        (tmp_path / "ahead").unlink()
        admin.wait_ready()
        assert db.get("session") == b"open"
        until(lambda: not admin.status().advice)
