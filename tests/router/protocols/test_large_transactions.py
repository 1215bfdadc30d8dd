"""MULTI and MSET with more keys than a request may have: they are applied whole, or refused whole."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event
from types import SimpleNamespace

import pytest
from redis import Redis, exceptions

from shardkv import Admin, BatchTooLarge, Client
from shardkv.limits import DEFAULT_LIMITS, REDIS_KEYS_MAX
from shardkv.topology.documents import NodeDocument
from shardkv.wire.messages import FEATURES, LARGE_COMMITS
from shardkv_router.protocols.redis.database import Database
from tests.router.protocols.backend import redis_server
from tests.router.protocols.conftest import FAST, PATIENT
from tests.worlds.cluster import cluster_world

OPERATIONS_MAX = 50
KEYS_MAX = 10 * OPERATIONS_MAX
SMALL = f"{FAST}[limits]\noperations_max = {OPERATIONS_MAX}\n{PATIENT}"


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("small"), "--nodes", "2", config=SMALL) as running:
        yield running


def connect(world, database, login=""):
    return Redis.from_url(f"redis://{login}{world.address}/{database}", socket_timeout=120)


def by_mset(server, keys, value):
    server.mset(dict.fromkeys(keys, value))


def by_multi(server, keys, value):
    with server.pipeline() as pipeline:
        for key in keys:
            pipeline.set(key, value, ex=1000)
        pipeline.execute()


def by_watched_multi(server, keys, value):
    with server.pipeline() as pipeline:
        pipeline.watch(keys[0])
        pipeline.multi()
        for key in keys:
            pipeline.getset(key, value)
        pipeline.execute()


def with_a_script(server, keys, value):
    server.pipeline().eval("return 1", 0).mset(dict.fromkeys(keys, value)).execute()


@pytest.mark.parametrize("prefix", ["", "{one}"])
@pytest.mark.parametrize("write", [by_mset, by_multi, by_watched_multi, with_a_script])
def test_the_most_keys_are_committed_and_one_more_is_refused_whole(small, write, prefix):
    keys = [f"{prefix}{write.__name__}:{number}" for number in range(KEYS_MAX + 1)]
    with connect(small, 1) as server:
        write(server, keys[:-1], "first")
        with pytest.raises(exceptions.ResponseError, match=rf"the limit is {KEYS_MAX}\..*transaction=False"):
            write(server, keys, "second")
        assert server.mget(keys) == [b"first"] * KEYS_MAX + [None]
        assert server.delete(*keys) == KEYS_MAX, "reads and DEL take any number of keys"


def test_a_full_database_keeps_none_of_the_deletes(small):
    old = [f"old:{number}" for number in range(KEYS_MAX // 2)]
    with Admin(small.address) as admin, connect(small, 2) as server:
        admin.create_keyspace("2")
        admin.set_size("2", 20_000)
        by_mset(server, old, "x")
        with server.pipeline() as pipeline, pytest.raises(exceptions.OutOfMemoryError):
            for key in old:
                pipeline.delete(key).set(f"new:{key}", bytes(4000))
            pipeline.execute()
        assert server.exists(*old) == server.dbsize() == len(old)


def test_a_user_with_a_prefix_finishes_beside_a_writer_of_one_of_its_keys(small):
    keys, stop = [f"mine:{number}" for number in range(KEYS_MAX)], Event()
    with Admin(small.address) as admin:
        login = f"ann:{admin.add_user('ann')}@"
        admin.grant("ann", "write", prefix="mine:")

    def count():
        with connect(small, 0) as server:
            return sum(server.incr(keys[0]) > 0 for _ in iter(stop.is_set, True))

    with connect(small, 0, login) as server, ThreadPoolExecutor(1) as pool:
        counted = pool.submit(count)
        try:
            for _ in range(3):
                with server.pipeline() as pipeline:
                    for key in keys:
                        pipeline.incr(key)
                    pipeline.execute()
        finally:
            stop.set()
        assert counted.result() + 3 == int(server.get(keys[0]))
        assert server.mget(keys[1:]) == [b"3"] * (KEYS_MAX - 1)


@pytest.mark.parametrize("direct", [False, True])
def test_other_clients_keep_their_limit(small, direct):
    with Client(small.address, direct=direct) as db, pytest.raises(BatchTooLarge, match="operations_max is 50"):
        db.transact(lambda tx: tx.put_many(dict.fromkeys(map(str, range(OPERATIONS_MAX + 1)), "")))


def test_a_node_of_the_last_release_gets_no_large_commit():
    """It would refuse one, or close the router's connection because a column is too long."""
    router = redis_server()
    db = Database(router, DEFAULT_LIMITS, None, 0)
    old = NodeDocument("node-1", "disk", 1, "a:1", 1, features=FEATURES & ~LARGE_COMMITS)
    router.backend.topology = SimpleNamespace(members={"node-1": old})
    assert db.for_transaction(10_000) is db
    with pytest.raises(BatchTooLarge, match="the limit is 10000 until node-1 runs the new release"):
        db.for_transaction(10_001)


@pytest.mark.long
def test_without_redis_atomic_only_each_shard_has_a_limit(tmp_path):
    config = f"{SMALL}redis_atomic = false\n"
    with cluster_world(tmp_path, "--nodes", "1", config=config) as world, connect(world, 1) as server:
        spread, tagged = [*map(str, range(4 * KEYS_MAX))], [f"{{one}}{number}" for number in range(KEYS_MAX + 1)]
        by_multi(server, tagged[:-1], "first")
        by_multi(server, spread, "first")
        with pytest.raises(exceptions.ResponseError, match="transaction=False"):
            by_multi(server, spread + tagged, "second")
        assert server.mget(spread + tagged) == [b"first"] * 5 * KEYS_MAX + [None]


@pytest.mark.long
@pytest.mark.parametrize("prefix", ["", "{one}"])
def test_the_default_limit_with_replicas_and_a_watch(tmp_path, prefix):
    keys = [f"{prefix}session:{number:012}" for number in range(REDIS_KEYS_MAX)]
    options = "--nodes", "3", "--replicas", "3"
    with cluster_world(tmp_path, *options, config=FAST + PATIENT) as world, connect(world, 0) as server:
        with world.client(timeout=60) as db, db.watch(prefix=f"{prefix}session:") as watch:
            by_multi(server, keys, bytes(100))
            assert {event.key.decode() for _, event in zip(keys, watch, strict=False)} == {*keys}
        by_mset(server, keys, "second")
        with pytest.raises(exceptions.ResponseError, match="transaction=False"):
            by_mset(server, [*keys, "more"], "third")
        assert server.mget(keys) == [b"second"] * REDIS_KEYS_MAX
