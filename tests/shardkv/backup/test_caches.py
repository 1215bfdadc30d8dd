"""Backups have a cache whole once it has a table, queue or log, and leave out any other."""

from dataclasses import dataclass

import pytest

from shardkv import InvalidArgument, Table, key_owners
from shardkv.backup import caches, list_backups, list_periods
from shardkv.errors import ShardUnavailable, UnknownOperation
from tests.shardkv.backup.world import cluster, contents, lose
from tests.worlds.following import following, restored
from tests.worlds.waiting import until


@dataclass
class Record:
    id: int


ADD = {
    "queue": lambda db: db.queue("mail").put("hello"),
    "table": lambda db: db.table(Table("records", Record, key="id")).put(Record(1)),
    "log": lambda db: db.log("chat").append("hello"),
}


def test_only_caches_with_a_layer_are_backed_up(world, tmp_path):
    for name in "plain", *ADD:
        world.admin.create_keyspace(name, shards=1, max_bytes="1M", cache=True)
        with world.client(keyspace=name, timeout=60) as db:
            db.put_many({"page": "cached", "search:C#": "{}"})
            db.lock("lock", ttl=600).acquire()
            ADD.get(name, id)(db)
    with pytest.raises(InvalidArgument, match="is a cache"):
        world.admin.create_backup(tmp_path, keyspaces=["plain"])
    assert world.admin.create_backup(tmp_path, keyspaces=["log"]).keyspaces == ["log"]
    world.admin.set_size("log", "2M", cache=True)
    backup = world.admin.create_backup(tmp_path)
    assert (backup.keyspaces, backup.caches) == (["default", "log", "queue", "table"], ["plain"])

    [advice] = world.admin.restore_backup(tmp_path, keyspace="table", as_name="copy").remedies
    assert contents(world, "copy") == contents(world, "table") and "--max-size 1048576 --cache" in advice.text


@pytest.mark.parametrize(("step", "error"), [("_search", ShardUnavailable), ("_mark", UnknownOperation)])
def test_a_cache_in_doubt_fails_the_backup_after_the_others_are_saved(world, tmp_path, monkeypatch, step, error):
    """The cache is unavailable, or the metadata process is that of 0.11.0."""

    def fail(*arguments):
        raise error("It does not work now.")

    world.admin.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
    with world.client(keyspace="cache", timeout=60) as db:
        ADD["queue"](db)
    monkeypatch.setattr(caches, step, fail)
    with pytest.raises(error, match=r"has the other keyspaces.*cache cache"):
        world.admin.create_backup(tmp_path)
    assert [(each.state, each.keyspaces) for each in list_backups(tmp_path)] == [("complete", ["default"])]


@pytest.mark.long
@pytest.mark.parametrize("kind", ADD)
def test_follow_notices_a_new_layer_in_a_cache(world, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(key_owners, "PAGE_KEYS", 5)
    world.admin.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
    with world.client(keyspace="cache", timeout=60) as db, following(world, tmp_path) as moment:
        db.put_many({f"page{number}": "cached" for number in range(50)})
        moment()
        assert [each.keyspaces for each in list_periods(tmp_path)] == [["default"]]
        ADD[kind](db)
        until(lambda: any("cache" in each.keyspaces for each in list_periods(tmp_path)), timeout_s=60)
        at = moment()
    assert restored(world, tmp_path, at, "cache") == contents(world, "cache")


@pytest.mark.long
def test_the_lost_jobs_of_a_cache_come_back(tmp_path):
    with cluster(tmp_path / "cluster", 2) as world:
        world.admin.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
        with world.client(keyspace="cache", timeout=60) as db:
            ADD["queue"](db)
            world.admin.create_backup(tmp_path / "backups")
            lose(world, tmp_path / "cluster", world.admin.shards("cache")[0].node)
            world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="cache")
            assert db.queue("mail").counts().ready == 1
