"""`batch` and `write` of both clients apply all of a batch or nothing, unless the caller passes `atomic=False`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from shardkv import Admin, AsyncClient, BatchTooLarge, ConditionFailed, KeyspaceFull, WriteBatch
from shardkv.limits import Limits
from shardkv.transactions.retries import Retries
from tests.shardkv.client.faces import DIRECT_FACES, FACES, open_face
from tests.worlds.direct import KEYS, goes_direct
from tests.worlds.proxy import Proxy
from tests.worlds.waiting import until


@pytest.fixture(scope="module")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace(shards=4)


@pytest.fixture(scope="module")
def small_keyspace(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        return admin.create_keyspace("atomic-batches", shards=4, max_bytes=100_000).name


def puts(keys, value):
    batch = WriteBatch()
    batch.put_many(keys, [value] * len(keys))
    return batch


@pytest.mark.parametrize("face", FACES + DIRECT_FACES)
@pytest.mark.parametrize("tag", [b"", b"{one shard}"])
def test_a_refused_put_leaves_the_deletes_unapplied(shared_cluster, small_keyspace, face, tag):
    orders = dict.fromkeys([tag + key for key in KEYS], b"paid")

    def archive(batch):
        batch.put(tag + b"archive", bytes(150_000))
        for key in orders:
            batch.delete(key)

    with open_face(face, shared_cluster.address, keyspace=small_keyspace, timeout=30) as db:
        db.put_many(orders)
        with pytest.raises(KeyspaceFull) as refused:
            db.write_in_batch(archive)
        assert db.get_many(orders) == orders
        assert refused.value.detail["applied"] == 0
        assert ("atomic=False" in str(refused.value)) == (not tag), "in one shard, the option would change nothing"
        with pytest.raises(KeyspaceFull) as refused:
            db.write_in_batch(archive, atomic=False)
        assert (refused.value.detail["applied"] > 0) == (not tag)


@pytest.mark.parametrize("face", FACES + DIRECT_FACES)
def test_conditions_may_span_shards(shared_cluster, keyspace, face):
    with open_face(face, shared_cluster.address, keyspace=keyspace, timeout=30) as db:
        version = db.put("guard", "")
        db.write(puts(KEYS, b"old"), if_versions={"guard": version})
        with pytest.raises(ConditionFailed):
            db.write(puts(KEYS, b"new"), if_versions={"guard": 0})
        assert {*db.get_many(KEYS).values()} == {b"old"}


@pytest.mark.parametrize("face", DIRECT_FACES)
def test_a_client_with_routes_needs_no_router(shared_cluster, keyspace, face):
    with open_face(face, shared_cluster.address, keyspace=keyspace, timeout=30) as db:
        for keys in KEYS, [b"{tag}" + key for key in KEYS]:
            until(lambda keys=keys: goes_direct(db, lambda: db.write(puts(keys, b""))))


@pytest.mark.parametrize("face", FACES)
@pytest.mark.parametrize("tag", [b"", b"{one shard}"])
def test_a_large_batch_travels_once_without_routes(shared_cluster, keyspace, face, tag):
    host, port = shared_cluster.address.split(",")[0].rsplit(":", 1)
    keys, value = [tag + key for key in KEYS[:10]], bytes(50_000)
    with (
        closing(Proxy((host, int(port)))) as proxy,
        open_face(face, proxy.address, keyspace=keyspace, timeout=30, direct=False) as db,
    ):
        version = db.write(puts(keys, value))
        assert 500_000 < proxy.bytes_passed < 600_000
        assert (version is not None) == bool(tag)
        assert db.delete_many(keys) == len(keys)


@pytest.mark.parametrize("face", FACES)
def test_the_transaction_gets_what_the_plain_write_has_left(shared_cluster, keyspace, face, monkeypatch):
    def note(retries, changes, conditions, left_s, write=Retries.write):
        left.append(left_s)
        return write(retries, changes, conditions, left_s)

    left = []
    monkeypatch.setattr(Retries, "write", note)
    with open_face(face, shared_cluster.address, keyspace=keyspace, timeout=30, direct=False) as db:
        db.write(puts(KEYS, b""))
    assert len(left) == 1 and 0 < left[0] < 30


def test_a_large_batch_in_one_shard_need_not_fit_a_commit(shared_cluster):
    keyspace = shared_cluster.new_keyspace("range", shards=1)
    limits = Limits(frame_bytes_max=400_000, value_bytes_max=1000, key_bytes_max=1000)
    keys = [b"fits:%05d" % number for number in range(3000)]
    with shared_cluster.client(keyspace=keyspace, timeout=30, direct=False, limits=limits) as db:
        db.write(puts(keys, bytes(100)))
        assert db.delete_many(keys) == len(keys)
        assert db.write(puts(keys[:1000], bytes(100))) == db.get(keys[0], with_version=True)[1], "this one fits"


@pytest.mark.parametrize("face", FACES)
def test_a_batch_that_is_too_large_names_the_option(shared_cluster, keyspace, face):
    limits = Limits(operations_max=50, frame_bytes_max=4000, value_bytes_max=1000)
    keys = [b"large:%d" % number for number in range(51)]
    with open_face(face, shared_cluster.address, keyspace=keyspace, timeout=30, limits=limits) as db:
        for options in {}, {"atomic": False}:
            with pytest.raises(BatchTooLarge, match=r"also holds with atomic=False.*put_many"):
                db.write(puts(keys, b""), **options)
        only_too_large_for_a_transaction = puts(keys[:50], bytes(40))
        with pytest.raises(BatchTooLarge, match="With atomic=False, each shard"):
            db.write(only_too_large_for_a_transaction)
        assert db.count(prefix="large:") == 0
        db.write(only_too_large_for_a_transaction, atomic=False)
        db.write(puts(keys[:2] * 30, b"a transaction counts each key once"))
        assert db.delete_many(keys[:50]) == 50


@pytest.mark.parametrize(("threads", "tasks"), [(8, 50), pytest.param(64, 1000, marks=pytest.mark.long)])
@pytest.mark.parametrize("direct", [False, True])
def test_concurrent_batches_on_the_same_keys_all_succeed(shared_cluster, keyspace, direct, threads, tasks):
    """Some have a key less, so that their homes differ."""
    keys, options = KEYS[:8], {"keyspace": keyspace, "timeout": 60, "direct": direct}

    def batch_of(number):
        return puts(keys[number % 4 :], b"%d" % number)

    async def gather():
        async with AsyncClient(shared_cluster.address, **options) as db:
            await asyncio.gather(*(db.write(batch_of(number)) for number in range(tasks)))

    with shared_cluster.client(**options) as db, ThreadPoolExecutor(threads + 1) as pool:
        others = pool.submit(asyncio.run, gather())
        list(pool.map(db.write, map(batch_of, range(4 * threads))))
        others.result()
        assert len({*db.get_many(keys[3:]).values()}) == 1
