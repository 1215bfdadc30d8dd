"""FLUSHDB and Django's `cache.clear()` drop large shards by whole files, and never a write that follows their reply."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from shardkv import Admin
from shardkv.contrib.django import ShardKVCache
from shardkv.errors import AuthError
from tests.router.protocols.peers import RedisPeer
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import wired_cluster

KEYS = [f"page:{number}" for number in range(20_000)]
PATIENT = "[router]\ncommand_timeout_ms = 60_000\n"


class Cache:
    """A database of two shards, each with enough keys for a drop."""

    def __init__(self, world, admin, db, number):
        self.world, self.admin, self.db, self.number = world, admin, db, number

    def fill(self, keys=KEYS):
        self.db.put_many(dict.fromkeys(keys, "cached"))
        self._filled = self.shards()

    def shards(self):
        return {shard.id for shard in self.admin.shards(str(self.number))}

    def dropped(self):
        """Return the number of shards that were replaced since `fill`."""
        return len(self._filled - self.shards())

    def flush(self, *lines, command="FLUSHDB"):
        with RedisPeer(self.world.address) as redis:
            return redis.pipeline(*lines, f"SELECT {self.number}", command)[-1]

    def keys(self):
        return [*self.db.scan(keys_only=True)]


@contextmanager
def cache_in(world, number, **layout):
    with Admin(world.address, timeout=60) as admin, world.client(keyspace=str(number), timeout=60) as db:
        admin.create_keyspace(str(number), **(layout or {"shards": 2}))
        try:
            yield Cache(world, admin, db, number)
        finally:
            admin.drop_keyspace(str(number))


@pytest.fixture(scope="module")
def replicated(tmp_path_factory):
    options = ("--nodes", "3", "--routers", "1", "--shards", "1")
    with cluster_world(tmp_path_factory.mktemp("flush"), *options, config=PATIENT) as running:
        yield running


@pytest.mark.parametrize(
    "layout", [{"shards": 2}, pytest.param({"partition": "range", "split_at": ["page:18"]}, marks=pytest.mark.long)]
)
def test_a_large_database_is_dropped_and_a_write_right_after_the_reply_stays(world, layout):
    with cache_in(world, 13, **layout) as cache, RedisPeer(world.address) as redis:
        cache.fill()
        assert redis.pipeline("SELECT 13", "FLUSHDB ASYNC", "SET page:1 later", "SET page:4 later") == ["+OK"] * 4
        assert cache.dropped() == 2 and cache.keys() == [b"page:1", b"page:4"]

        cache.fill(KEYS[:5000])
        assert cache.flush() == "+OK"
        assert cache.dropped() == 0 and not cache.keys(), "a small one is quicker key by key"


@pytest.mark.long
def test_a_watch_gets_each_delete(world):
    with cache_in(world, 13) as cache:
        cache.fill()
        with cache.db.watch(prefix="page:49") as watch:
            assert cache.flush() == "+OK"
            watch.catch_up()
            events = []
            until(lambda: events.extend(watch.poll(0.1)) or len(events) >= 111)
        assert sorted(event.key.decode() for event in events) == sorted(
            key for key in KEYS if key.startswith("page:49")
        )
        assert cache.dropped() == 0 and not cache.keys()


@pytest.mark.long
def test_djangos_clear_drops_only_its_prefix_beside_a_watch_of_other_keys(world):
    with cache_in(world, 13) as cache, cache.db.watch(prefix="session:") as watch:
        cache.fill([*KEYS, "other"])
        ShardKVCache(world.address, {"OPTIONS": {"keyspace": "13", "prefix": "page:", "timeout": 60}}).clear()
        cache.db.put("session:1", "later")
        assert cache.dropped() == 2 and cache.keys() == [b"other", b"session:1"]
        assert [event.key for event in watch.poll(30)] == [b"session:1"]


@pytest.mark.long
def test_two_at_once(replicated):
    with cache_in(replicated, 1, shards=2, replicas=3) as cache, ThreadPoolExecutor(2) as threads:
        for _ in range(3):
            cache.fill()
            assert [*threads.map(lambda _: cache.flush(), range(2))] == ["+OK"] * 2
            assert not cache.keys()
        cache.db.put("later", "1")
        cache.admin.wait_ready()
        assert cache.keys() == [b"later"]


@pytest.mark.long
def test_it_needs_only_the_right_to_write_the_whole_database(replicated):
    with cache_in(replicated, 2, shards=2, replicas=3) as cache:
        admin = cache.admin
        passwords = {name: admin.add_user(name) for name in ("all", "some", "reader")}
        admin.grant("all", "write", keyspace="2")
        admin.grant("some", "write", keyspace="2", prefix="page:")
        admin.grant("reader", "read", keyspace="2")
        cache.fill()
        for name in ("some", "reader"):
            assert cache.flush(f"AUTH {name} {passwords[name]}").startswith("-NOPERM")
        with replicated.client(keyspace="2", user="reader", password=passwords["reader"]) as reader:
            for delete in (lambda tx: tx.pop("absent"), lambda tx: tx.delete_range(prefix="absent")):
                with pytest.raises(AuthError):
                    reader.transact(delete)
        assert cache.db.count() == len(KEYS)
        assert cache.flush(f"AUTH all {passwords['all']}") == "+OK"
        assert cache.dropped() == 2 and not cache.keys()


@pytest.mark.long
def test_beside_a_frozen_replica_it_deletes_key_by_key(replicated):
    with cache_in(replicated, 3, shards=2, replicas=3) as cache:
        cache.fill()
        (follower,) = {"node-1", "node-2", "node-3"} - {shard.node for shard in cache.admin.shards("3")}
        with frozen(replicated, follower):
            assert cache.flush() == "+OK"
            cache.db.put("later", "1")
        cache.admin.wait_ready()
        assert cache.dropped() == 0 and cache.keys() == [b"later"]


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "killed"])
def test_without_the_metadata_process_it_deletes_key_by_key(tmp_path, number):
    with wired_cluster(tmp_path, partition="hash", nodes=1, routers=1, config=PATIENT) as world:
        world.address = world.addresses[0]
        with cache_in(world, 1) as cache:
            cache.fill()
            world.signal("meta", number) if number == signal.SIGSTOP else world.kill("meta")
            assert cache.flush() == "+OK"
            cache.db.put_many(dict.fromkeys(KEYS[:20], "later"))
            world.signal("meta", signal.SIGCONT) if number == signal.SIGSTOP else world.restart("meta")
            until(lambda: not any(shard.change for shard in cache.admin.shards("1")))
            assert cache.dropped() == 0 and len(cache.keys()) == 20
