"""exists, ttl, expire, persist, pop, delete of several keys, counters that expire, and locks: on a real cluster, with
both clients, through a router and directly."""

import asyncio
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from shardkv import AsyncClient, Client, ConditionFailed, InvalidArgument, InvalidNumber, LockHeld, LockLost, WriteBatch
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Write, Written
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Kind
from tests.shardkv.client.faces import DIRECT_FACES, FACES, open_face
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until


@pytest.fixture(scope="module")
def keyspace(shared_cluster: ClusterWorld) -> str:
    return shared_cluster.new_keyspace(shards=4)


@pytest.fixture(params=[*FACES, *DIRECT_FACES])
def db(request: pytest.FixtureRequest, shared_cluster: ClusterWorld, keyspace: str) -> Iterator[Any]:
    with open_face(request.param, shared_cluster.address, keyspace=keyspace) as face:
        face.delete_range(all=True)
        yield face


def test_a_key_exists_until_it_is_deleted(db: Any) -> None:
    assert db.exists("k") is False
    db.put("k", "")
    assert db.exists("k") is True
    db.put("j", "x" * 100_000)
    assert db.delete("k", "nothing", b"j", "j") == 2
    assert db.exists("j") is False and db.delete("k") is False
    with pytest.raises(InvalidArgument, match="if_version works with one key only"):
        db.delete("k", "j", if_version=1)


def test_a_ttl_is_read_changed_and_removed(db: Any) -> None:
    assert db.ttl("k") is None and db.expire("k", 60) is False and db.persist("k") is False
    assert not db.exists("k")
    version = db.put("k", "v")
    assert db.ttl("k") == math.inf
    assert db.expire("k", 60) is True
    assert 50 < db.ttl("k") <= 60
    value, changed = db.get("k", with_version=True)
    assert value == b"v" and changed > version
    assert db.persist("k") is True and db.ttl("k") == math.inf
    db.put("k", "v", ttl=3600)
    db.put("copy", "v", ttl=db.ttl("k"))
    assert 3500 < db.ttl("copy") <= 3600
    db.put("copy", "v", ttl=math.inf)
    assert db.ttl("copy") == math.inf
    db.expire("k", 0.001)
    until(lambda: not db.exists("k"), what="it expires")
    for wrong in (0, -1, math.nan, "60", None, True):
        with pytest.raises(InvalidArgument, match="A TTL is a number of seconds"):
            db.expire("copy", wrong)
    assert db.get("copy") == b"v"


def test_a_pop_returns_the_value_and_deletes_the_key(db: Any) -> None:
    assert db.pop("k") is None and db.pop("k", b"none") == b"none"
    for value in (b"", b"v", b"x" * 200_000):
        db.put("k", value)
        assert db.pop("k") == value
        assert db.pop("k") is None


def test_a_counter_keeps_the_ttl_it_was_created_with(db: Any) -> None:
    assert [db.incr("n", ttl_if_new=60), db.incr("n", ttl_if_new=3600), db.incr("n")] == [1, 2, 3]
    assert 50 < db.ttl("n") <= 60
    assert db.incr("n", ttl=3600) == 4 and db.ttl("n") > 3500
    assert db.incr("stays") == 1 and db.incr("stays", ttl_if_new=60) == 2
    assert db.ttl("stays") == math.inf
    with pytest.raises(InvalidArgument, match="not both"):
        db.incr("n", ttl=1, ttl_if_new=1)
    db.put("text", "x")
    with pytest.raises(InvalidNumber):
        db.incr("text", ttl_if_new=60)


def test_of_many_poppers_one_gets_each_value(shared_cluster: ClusterWorld, keyspace: str) -> None:
    async def pop_all() -> list[bytes | None]:
        async with AsyncClient(shared_cluster.address, keyspace=keyspace) as db:
            return await asyncio.gather(*[db.pop(f"job:{number}") for number in range(30)])

    with shared_cluster.client(keyspace=keyspace) as db, ThreadPoolExecutor(4) as threads:
        db.put_many({f"job:{number}": str(number) for number in range(30)})
        found = [value for values in threads.map(lambda _: asyncio.run(pop_all()), range(4)) for value in values]
        assert sorted(filter(None, found)) == sorted(b"%d" % number for number in range(30))
        assert db.count(prefix="job:") == 0


def test_a_pop_that_is_sent_again_returns_the_same_value(shared_cluster: ClusterWorld, keyspace: str) -> None:
    deadline = time.monotonic() + 30
    host, _, port = shared_cluster.address.rpartition(":")
    connection = BlockingConnection.open(
        (host, int(port)), me=Identity("client", "test"), keyspace=keyspace, limits=DEFAULT_LIMITS, deadline=deadline
    )

    def pop(number: int, *, again: bool) -> Any:
        write = Write(0, 0, 0, None, b"session of a pop", number, Kind.POP, [b"once"], [b""], again=again)
        answer = connection.request(write, deadline)
        assert isinstance(answer, Written)
        return answer.values

    try:
        with shared_cluster.client(keyspace=keyspace) as db:
            db.put("once", "first")
            assert pop(1, again=False) == [b"first"]
            db.put("once", "second")
            assert pop(1, again=True) == [b"first"] and db.get("once") == b"second"
            assert pop(2, again=False) == [b"second"] and pop(2, again=True) == [b"second"]
    finally:
        connection.close()


def test_a_lock_has_one_holder_at_a_time(shared_cluster: ClusterWorld, keyspace: str) -> None:
    held, fences = threading.Lock(), list[int]()

    def work() -> None:
        with shared_cluster.client(keyspace=keyspace) as db:
            for _ in range(3):
                with db.lock("shared", ttl=60) as lock:
                    assert held.acquire(blocking=False), "two holders"
                    fences.append(lock.fence)
                    held.release()

    async def work_async() -> None:
        async with AsyncClient(shared_cluster.address, keyspace=keyspace) as db:
            for _ in range(3):
                async with db.lock("shared", ttl=60) as lock:
                    assert held.acquire(blocking=False), "two holders"
                    fences.append(lock.fence)
                    held.release()

    with ThreadPoolExecutor(3) as threads:
        for done in [threads.submit(work), threads.submit(work), threads.submit(asyncio.run, work_async())]:
            done.result(60)
    assert len(fences) == 9 and fences == sorted(set(fences)), "the fencing number rises"


def test_a_lock_is_released_by_its_holder_alone(shared_cluster: ClusterWorld, keyspace: str) -> None:
    with shared_cluster.client(keyspace=keyspace) as db:
        first, second = db.lock("mine", ttl=60), db.lock("mine", ttl=60, wait=0)
        first.acquire()
        assert repr(first) == f"<Lock 'mine': held, fence {first.fence}>"
        with pytest.raises(LockHeld, match=r"'mine' is held by .* pid"):
            second.acquire()
        with pytest.raises(LockLost, match="is not held"):
            second.release()
        first.extend(3600)
        assert 3500 < (db.ttl("mine") or 0) <= 3600
        first.release()
        assert second.acquire() > first.fence
        second.release()
        assert not db.exists("mine")


def test_who_lost_a_lock_is_told(shared_cluster: ClusterWorld, keyspace: str) -> None:
    with shared_cluster.client(keyspace=keyspace) as db:
        with pytest.raises(LockLost, match="expired before"), db.lock("brief", ttl=60):
            db.delete("brief")  # as if it had expired
            other = db.lock("brief", ttl=60)
            other.acquire()
        with pytest.raises(ConditionFailed):
            db.put("brief", "x", if_absent=True)
        with pytest.raises(ZeroDivisionError), db.lock("failed", ttl=60):
            db.delete("failed")
            print(1 / 0)
        db.put("data", "v")
        with pytest.raises(InvalidArgument, match="never expires, so it is not a lock"):
            db.lock("data", ttl=60).acquire()
        with pytest.raises(InvalidArgument, match="A lock needs a TTL"):
            db.lock("data", ttl=math.inf)


def test_the_lock_of_a_holder_that_died_expires(shared_cluster: ClusterWorld, keyspace: str) -> None:
    with shared_cluster.client(keyspace=keyspace) as db:
        dead = Client(shared_cluster.address, keyspace=keyspace).lock("left", ttl=0.5)
        fence = dead.acquire()
        with db.lock("left", ttl=60, wait=30) as lock:
            assert lock.fence > fence


async def test_concurrent_batches_of_one_key_return_their_versions(shared_cluster: ClusterWorld, keyspace: str) -> None:
    batch = WriteBatch()
    batch.put("joined", "v")
    async with AsyncClient(shared_cluster.address, keyspace=keyspace) as db:
        await db.ping()
        versions = await asyncio.gather(*[db.write(batch) for _ in range(5)])
        assert None not in versions
        assert await db.get("joined", with_version=True) == (b"v", max(versions))
