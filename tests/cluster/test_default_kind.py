"""New keyspaces have ranges unless their options mean a hash, and existing ones keep their kind."""

import json
import tomllib

import pytest

from shardkv import Admin
from shardkv.host import files
from shardkv.host.join_file import new_join_file
from shardkv.host.layout import HostRecord
from shardkv_node.bulk import bulk_load
from tests.worlds.cluster import cluster_world


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("kind"), "--nodes=1", hashed=False) as running:
        yield running


@pytest.fixture
def admin(world):
    with Admin(world.address, timeout=60) as connected:
        yield connected


def kind_of(admin, name):
    [partition] = {shard.partition for shard in admin.shards(name)}
    return partition


def test_a_new_cluster_has_ranges(admin):
    assert kind_of(admin, "default") == "range"


@pytest.mark.parametrize(
    ("name", "options", "shape"),
    [
        ("plain", "", ("range", 1)),
        ("limited", "--max-size 1G", ("range", 1)),
        ("cut", "--split-at m --shards 2", ("range", 2)),
        ("counted", "--shards 2", ("hash", 2)),
        ("cache", "--cache --max-size 1G", ("hash", 16)),
        ("ordered-cache", "--cache --max-size 1G --partition range", ("range", 1)),
    ],
)
def test_the_options_of_a_keyspace_decide_its_kind(world, name, options, shape):
    for _ in range(2):
        created = json.loads(world.run("keyspace", "create", name, "--json", *options.split()))
        assert (created["partition"], created["shards"]) == shape


def test_a_script_that_has_created_a_hash_keyspace_can_be_repeated(world, admin):
    admin.create_keyspace("older", partition="hash")
    assert "is ready: hash, 16 shards" in world.run("keyspace", "create", "older")


def test_a_number_of_shards_does_not_accept_a_range_keyspace(world, admin):
    admin.create_keyspace("ranged")
    assert "is partitioned by range" in world.run("keyspace", "create", "ranged", "--shards=1", "--json", check=False)


@pytest.mark.long
def test_a_bulk_load_chooses_a_kind_only_for_a_new_keyspace(admin, tmp_path):
    (rows := tmp_path / "rows.csv").write_text("id,name\n1,a\n")
    for name, options, kind in ("new", {}, "range"), ("fixed", {"shards": 2}, "hash"), ("fixed", {}, "hash"):
        bulk_load(admin, rows, name, key="id", replace=True, build_dir=tmp_path, **options)
        assert kind_of(admin, name) == kind


@pytest.mark.long
def test_a_restore_into_an_empty_range_keyspace_keeps_the_hash(world, admin, tmp_path):
    admin.create_keyspace("saved", shards=2)
    admin.create_keyspace("empty")
    with world.client(keyspace="saved") as db:
        db.put("key", "value")
    world.run("backup", "create", str(tmp_path), "--keyspace=saved")
    world.run("backup", "restore", str(tmp_path), "--keyspace=saved", "--as=empty")
    assert kind_of(admin, "empty") == "hash"


def test_a_database_that_a_redis_client_creates_keeps_tags_together(world, admin):
    with pytest.importorskip("redis").Redis(port=world.port, db=3) as server:
        server.set("key", "value")
    assert kind_of(admin, "3") == "hash"


@pytest.mark.parametrize("shards", [None, 8])
def test_host_up_names_shards_only_if_it_is_asked_to(shards):
    join = new_join_file("abc", shards)
    host = HostRecord(cluster=join.cluster, shards=join.shards, address="a", founders={"a": "etcd-1"})
    assert tomllib.loads(files.configuration(host))["cluster"].get("shards") == shards
