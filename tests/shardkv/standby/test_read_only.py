"""A read-only cluster refuses every kind of write, at every door."""

import pytest
import redis
from msgspec.structs import replace

from shardkv import ConditionFailed, ReadOnly, ShardKVError
from shardkv.control.recovery import rebuilding
from shardkv.topology.documents import ROLE_KEY, encode_document
from shardkv.topology.history import lost_change
from shardkv.topology.role import RoleDocument
from shardkv.topology.view import Topology
from shardkv_node.bulk import bulk_load
from tests.shardkv.backup.world import GOLDEN, cluster


def set_role(world, **fields):
    access = world.admin._for_backup(0, None)
    access.change("set_role", role=replace(access.topology().role, **fields))
    access.change("confirm_role")


@pytest.fixture(scope="module")
def standby(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("standby"), 1) as world, world.client() as world.db:
        world.db.put_many({"a": "1", "b": "2", "c": "3"})
        world.db.queue("jobs").put("x")
        world.rows = dict(world.db.scan())
        set_role(world, state="standby", peer="east", keyspace="positions", writer=b"w" * 12)
        yield world


CALLS = {
    "put": lambda w: w.db.put("a", "x"),
    "batch": lambda w: w.db.put_many({"a": "x", "b": "x", "c": "x"}),
    "condition": lambda w: w.db.put("new", "x", if_absent=True),
    "delete": lambda w: w.db.delete("a"),
    "incr": lambda w: w.db.incr("a"),
    "expire": lambda w: w.db.expire("a", 1),
    "pop": lambda w: w.db.pop("a"),
    "delete_range": lambda w: w.db.delete_range("a", "z"),
    "lock": lambda w: w.db.lock("l", ttl=5).acquire(),
    "job": lambda w: w.db.queue("jobs").put("y"),
    "take": lambda w: w.db.queue("jobs").take(),
    "message": lambda w: w.db.topic("t").publish("y"),
    "commit": lambda w: w.db.transact(lambda tx: [tx.put(key, "x") for key in "abc"]),
    "reading transaction": lambda w: w.db.transact(lambda tx: tx.get("a")),
    "scanning transaction": lambda w: w.db.transact(lambda tx: list(tx.scan())),
    "drop_range": lambda w: w.admin.drop_range("default", "a", "z"),
    "drop_keyspace": lambda w: w.admin.drop_keyspace("default"),
    "create_keyspace": lambda w: w.admin.create_keyspace("new"),
    "set_size": lambda w: w.admin.set_size("default", "1M", cache=True),
    "restore": lambda w: w.admin.restore_backup(GOLDEN, replace=True),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_standby_refuses(standby, name):
    with pytest.raises(ReadOnly, match="standby of cluster east") as refused:
        CALLS[name](standby)
    assert refused.value.detail["cluster_id"] == "east"
    assert dict(standby.db.scan()) == standby.rows


def test_a_bulk_load_is_refused_before_its_build(standby, tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"key": "a", "value": "x"}\n')
    with pytest.raises(ReadOnly):
        bulk_load(standby.admin, [tmp_path / "rows.jsonl"], "loaded", build_dir=tmp_path / "build")
    assert not (tmp_path / "build").exists()


def test_redis_clients_read_and_get_the_error_of_a_replica(standby):
    with redis.Redis.from_url(f"redis://{standby.addresses[0]}") as client:
        for command in ("SET a x", "MSET a x b x c x", "INCR a", "DEL a b c", "APPEND a x"):
            with pytest.raises(redis.ReadOnlyError):
                client.execute_command(*command.split())
        assert client.mget("a", "b", "c") == [b"1", b"2", b"3"]
        assert (client.get("a"), client.strlen("a"), client.ttl("a"), client.exists("a", "b")) == (b"1", 1, -1, 2)


def test_no_snapshot_is_taken_without_a_known_moment(standby):
    with pytest.raises(ShardKVError, match="between two moments"):
        standby.db.snapshot(timeout=1)


def test_an_outdated_command_changes_neither_role_nor_data(standby):
    access = standby.admin._for_backup(0, None)
    with pytest.raises(ConditionFailed):
        access.change("set_role", role=RoleDocument())
    with pytest.raises(ConditionFailed):
        access.change("drop_keyspace", name="default", writer=b"v" * 12)


def test_old_metadata_cannot_make_a_cluster_writable():
    role = RoleDocument("superseded", changes=1)
    known = Topology().with_entries(1, [(ROLE_KEY, encode_document(role))])
    assert "who may write" in lost_change(known, Topology())
    assert {ROLE_KEY: role} in rebuilding.news(Topology(), known)
    assert known.changed_since(Topology()) == {ROLE_KEY: role}
