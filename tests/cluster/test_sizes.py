"""Keyspaces with a maximum size, as their users see them. tests/simulation/scenarios/sizes.py has the faults."""

import os

import pytest

from shardkv import Admin, InvalidArgument, KeyspaceFull, UnknownKeyspace
from tests.worlds.commands import forked_command
from tests.worlds.following import following
from tests.worlds.waiting import until
from tests.worlds.web import web_world


@pytest.fixture
def admin(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        yield admin


@pytest.fixture
def name(shared_cluster, admin):
    """A range keyspace, in which all keys of a test are in one shard."""
    name = shared_cluster.new_keyspace("range", shards=3)
    yield name
    admin.drop_keyspace(name)


def described(admin, name):
    return next(each for each in admin.keyspaces() if each.name == name)


def test_a_full_keyspace_refuses_only_what_adds_bytes(shared_cluster, admin, name):
    admin.set_size(name, "20kB")
    with shared_cluster.client(keyspace=name, timeout=30) as db:
        db.put_many({"big": bytes(19_000), "count": "9"})
        with db.lock("lock", ttl=60) as lock:
            admin.set_size(name, 10_000)
            with pytest.raises(KeyspaceFull, match=r"maximum size is 10\.0 kB") as refused:
                db.put("cannot", "x")
            lock.extend()
        assert (refused.value.detail["keyspace"], refused.value.detail["max_bytes"]) == (name, 10_000)
        assert db.incr("count") == 10
        assert db.expire("big", 600)
        assert any(name in text and "refuses writes" in text for text in admin.status().advice)
        db.put("big", bytes(9000))
        db.put("can", "x")
    until(lambda: described(admin, name).used_bytes == 9003 + 7 + 4)


def test_eviction_spares_the_keys_that_are_read_or_new(shared_cluster, admin, name):
    admin.set_size(name, 100_000, when_full="evict")
    with shared_cluster.client(keyspace=name, timeout=30) as db:
        db.put_many(hot := {f"k{number}-hot": bytes(1000) for number in range(10)})
        for batch in range(30):
            db.put_many(newest := {f"k{number}-{batch}": bytes(1000) for number in range(10)})
            assert db.get_many(hot) == hot
        until(lambda: 90_000 < (described(admin, name).used_bytes or 0) <= 100_000)
        assert db.get_many([*hot, *newest]) == hot | newest
        until(lambda: described(admin, name).evicted_keys == 310 - db.count())
        with pytest.raises(KeyspaceFull):
            db.put("too large", bytes(100_000))


def test_a_keyspace_evicts_only_while_it_is_asked_to(admin, name):
    def change(*arguments, **options):
        changed = admin.set_size(name, *arguments, **options)
        return changed.max_bytes, changed.when_full, changed.cache

    for options in ({"cache": True}, {"when_full": "evict"}, {"max_bytes": 500}, {"max_bytes": "much"}, {}):
        with pytest.raises(InvalidArgument):
            change(**options)
    with pytest.raises(UnknownKeyspace):
        admin.set_size("no-such-keyspace", "1M")
    assert change("1MB") == (1_000_000, "refuse", False)
    assert change(cache=True) == (1_000_000, "evict", True)
    assert change("2MB") == (2_000_000, "evict", True)
    with pytest.raises(InvalidArgument, match="always evicts"):
        change(when_full="refuse")
    assert change(cache=False) == (2_000_000, "refuse", False)
    assert change(when_full="evict") == (2_000_000, "evict", False)
    assert change(0) == (None, None, False)
    assert change("1MB") == (1_000_000, "refuse", False)


@pytest.mark.long
def test_a_redis_database_is_a_cache_in_commands_metrics_and_backups(tmp_path):
    redis = pytest.importorskip("redis")
    with web_world(tmp_path, "--nodes", "1", "--shards", "1") as world, Admin(world.address) as world.admin:

        def run(*words):
            return forked_command("--router", world.address, *words)

        assert "is a cache" in run("keyspace", "create", "1", "--shards", "2", "--cache", "--max-size", "100kB")[1]
        assert "pass --yes" in run("keyspace", "set", "default", "--max-size", "1M", "--when-full", "evict")[1]
        assert "refuses writes" in run("keyspace", "set", "default", "--max-size", "10kB")[1]
        with redis.Redis(port=world.port, db=1) as cache, redis.Redis(port=world.port) as other:
            for number in range(40):
                cache.set(number, os.urandom(10_000))
            until(lambda: cache.info()["evicted_keys"] == 40 - cache.dbsize() >= 30)
            assert cache.config_get("maxmemory*") == {"maxmemory": "100000", "maxmemory-policy": "allkeys-lru"}
            other.set("session", "kept")
            with pytest.raises(redis.OutOfMemoryError, match=r"10\.0 kB"):
                other.set("large", bytes(10_000))
        assert "evict (cache)" in run("cluster", "status")[1]
        until(lambda: world.web.total("evicted_keys_total", keyspace="1") >= 30)
        until(lambda: world.web.total("keyspace_used_bytes", keyspace="default") == 11)
        assert world.web.total("keyspace_max_bytes", keyspace="1") == 100_000
        assert [each["name"] for each in world.web.overview()["sizes"]] == ["1", "default"]

        location = tmp_path / "backups"
        assert "It leaves out 1 cache: 1." in run("backup", "create", str(location))[1]
        assert world.admin.status().last_backup is not None, "a backup without the caches is whole"
        with pytest.raises(InvalidArgument, match="is a cache"):
            world.admin.create_backup(location, keyspaces=["1"])
        with following(world, location) as moment:
            notices = [report.notice for report in moment.reports]
        assert "Leaving out keyspace '1': caches are not backed up until they have a table, queue or log." in notices
        assert any("changes of keyspace 'default' every" in notice for notice in notices)

        world.admin.drop_keyspace("1")
        remedies = world.admin.restore_backup(location, replace=True).remedies
        assert "`shardkv keyspace create 1 --cache --max-size SIZE`" in remedies[0].text

        world.admin.create_keyspace("pages", shards=1)
        with following(world, location):
            assert {each.keyspace for each in world.admin.history()} == {"default", "pages"}
            world.admin.set_size("pages", "1M", cache=True)
            until(lambda: {each.keyspace for each in world.admin.history()} == {"default"})
