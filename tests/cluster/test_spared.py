"""A cache evicts no lock, queue, table or log, and still keeps to its size."""

import uuid
from dataclasses import dataclass
from itertools import count
from unittest.mock import Mock

import pytest

from shardkv import Admin, KeyspaceFull, LockHeld, Table
from tests.worlds.waiting import until

MAX_BYTES = 100_000


@dataclass
class User:
    id: int
    email: str
    city: str


USERS = Table("users", User, key="id", unique={"email": "email"}, indexes={"city": "city"})


@pytest.fixture
def name(shared_cluster):
    return shared_cluster.new_keyspace(shards=2)


@pytest.fixture
def admin(shared_cluster, name):
    with Admin(shared_cluster.address) as admin:
        yield admin
        admin.drop_keyspace(name)


@pytest.fixture
def db(shared_cluster, name):
    with shared_cluster.client(keyspace=name, timeout=60) as db:
        yield db


def size_of(db):
    return sum(len(key) + len(value) for key, value in db.scan())


def flood(db, new_value=lambda: bytes(1000), rows=10):
    """Write pages until the cache has evicted some that are newer than all that it held before."""
    db.put_many({f"page:first:{number}": new_value() for number in range(rows)})
    for turn in count():
        db.put_many({f"page:{turn}:{number}": new_value() for number in range(rows)})
        assert turn < 500
        if turn > 20 and not db.count(prefix="page:first:"):
            break
    until(lambda: size_of(db) <= MAX_BYTES)


def kept_rows(db):
    return {key: value for key, value in db.scan() if not key.startswith(b"page:")}


@pytest.mark.parametrize("is_cache_from_the_start", [False, pytest.param(True, marks=pytest.mark.long)])
def test_only_cached_rows_are_evicted(shared_cluster, admin, name, db, is_cache_from_the_start):
    if is_cache_from_the_start:
        admin.set_size(name, MAX_BYTES, cache=True)
    queue = db.queue("mail é", max_attempts=1)
    queue.put_many(range(5))
    queue.put(bytes(9000), delay=600, unique="ann")
    queue.take().fail("dead")
    queue.take(lease=600)
    db.table(USERS).put_many(User(number, f"{number}@x", "Rome" * 3 * number) for number in range(5))
    db.table(USERS).migrate(name="once")
    log = db.log("audit")
    log.trim(min(log.append(b"entry") for _ in range(3)))
    db.lock("lock", ttl=600).acquire()
    db.put("lock of redis-py", uuid.uuid4().hex)
    for codec in ("json", "msgpack"):
        with shared_cluster.client(keyspace=name, codec=codec) as other:
            other.lock(codec, ttl=600).acquire()
    before = kept_rows(db)
    admin.set_size(name, MAX_BYTES, cache=True)
    flood(db)
    assert kept_rows(db) == before
    with pytest.raises(LockHeld):
        db.lock("lock", ttl=1, wait=0).acquire()


def test_spared_rows_that_fill_a_cache_are_refused_and_can_be_drained(admin, name, db):
    admin.set_size(name, MAX_BYTES, cache=True)
    db.put_many({f"page:{number}": bytes(1000) for number in range(50)})
    queue, stored = db.queue("mail"), 0
    with db.lock("lock", ttl=600) as lock:
        with pytest.raises(KeyspaceFull, match=r"never evicted.*--max-size"):
            while stored < 1000:
                stored += len(queue.put_many([bytes(1000)] * 4))
        assert stored > 70
        until(lambda: size_of(db) <= 1.1 * MAX_BYTES)
        admin.set_size(name, MAX_BYTES // 5)
        until(lambda: not db.count(prefix="page:"))
        with pytest.raises(KeyspaceFull):
            db.table(USERS).put(User(1, "ann@x", "Rome"))
        lock.extend()
    while jobs := queue.take_many(10):
        queue.finish_many(jobs)
        stored -= len(jobs)
    assert stored == 0
    db.put("page:again", bytes(15_000))


@pytest.mark.long
def test_a_cache_of_values_that_look_like_locks_of_redis_py_still_evicts(admin, name, db):
    admin.set_size(name, MAX_BYTES, cache=True)
    db.lock("lock", ttl=600).acquire()
    flood(db, lambda: uuid.uuid4().hex, rows=200)
    assert db.exists("lock") and size_of(db) > 0.8 * MAX_BYTES


@pytest.mark.long
def test_the_locks_of_django_and_redis_py_are_spared(shared_cluster, admin, name, db):
    from redis.lock import Lock

    from shardkv.contrib.django import ShardKVCache

    def set_if_absent(key, token, *, nx, px):
        return db.put(key, token, if_absent=nx, ttl=px and px / 1000)

    admin.set_size(name, MAX_BYTES, cache=True)
    for timeout in (None, 600):
        assert Lock(Mock(set=set_if_absent), f"redis-py:{timeout}", timeout=timeout).acquire()
    with ShardKVCache(f"shardkv://{shared_cluster.address}/{name}", {}).lock("rebuild", timeout=600):
        flood(db)
        assert len(kept_rows(db)) == 3


@pytest.mark.long
def test_what_celery_and_channels_store_is_spared(shared_cluster, admin, name, db):
    from asgiref.sync import async_to_sync
    from celery import Celery, chord

    from shardkv.contrib.celery.parts import MessageParts
    from shardkv.contrib.channels import ShardKVChannelLayer

    url = f"shardkv://{shared_cluster.address}/{name}"
    admin.set_size(name, MAX_BYTES, cache=True)
    with Celery("spared", broker=url, backend=url, set_as_current=False) as app:
        app.conf.result_backend_transport_options = {"global_keyprefix": "shop"}
        task = app.signature("task")
        chord([task.clone(), task.clone()], task.clone(), app=app).apply_async()
        app.backend.mark_as_done("id", 5)
        app.GroupResult("group", [app.AsyncResult("id")]).save()
    MessageParts(db, "large", part_bytes=100).put_job(bytes(300), is_marked=True, delay=0, priority=0)
    layer = ShardKVChannelLayer(location=url, expiry=600)
    async_to_sync(layer.group_add)("lobby", async_to_sync(layer.new_channel)())
    async_to_sync(layer.send)("normal", {"type": "hello"})
    before = kept_rows(db)
    for part in ("celery-binding", "celery-parts", "-chord-", "-task-meta-", "-taskset-", ":group:", ":channel:"):
        assert any(part.encode() in key for key in before), part
    flood(db)
    assert kept_rows(db) == before
    async_to_sync(layer.close)()


@pytest.mark.long
def test_the_results_of_django_tasks_are_spared(admin, name, db):
    from datetime import UTC, datetime

    from shardkv.contrib.tasks.format import TaskRecord, encode_record, result_key

    fields = {"task": "t", "queue_name": "q", "priority": 0, "run_after": None, "args": [], "kwargs": {}}
    record = TaskRecord(id="a" * 32, enqueued_at=datetime.now(UTC), **fields)
    db.put(result_key("tasks", record.id), encode_record(record), ttl=600)
    admin.set_size(name, MAX_BYTES, cache=True)
    flood(db)
    assert kept_rows(db)
