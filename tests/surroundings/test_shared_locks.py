"""One lock object in several threads or tasks."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import AsyncClient, LockHeld, LockLost
from shardkv_node.engine import Engine


@pytest.fixture
def db(tmp_path):
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        yield engine


@pytest.fixture
def other():
    """Calls a function in another thread, always the same one."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda *call: pool.submit(*call).result()


def test_another_thread_has_to_wait(db, other):
    with db.lock("l", ttl=60, wait=0) as lock, pytest.raises(LockHeld):
        other(lock.acquire)


def test_a_late_block_leaves_the_next_holder_alone(db, other):
    with pytest.raises(LockLost), db.lock("l", ttl=60) as lock:
        fence = lock.fence
        db.delete("l")  # as if it had expired
        other(lock.__enter__)
        assert lock.fence == fence < other(lambda: lock.fence)
    assert db.exists("l")
    other(lock.__exit__, None, None, None)
    assert not db.exists("l")


def test_a_late_thread_neither_extends_nor_releases_for_the_next(db, other):
    lock = db.lock("l", ttl=60)
    lock.acquire()
    db.delete("l")
    other(lock.acquire)
    for call in (lock.extend, lock.release):
        with pytest.raises(LockLost):
            call()
    other(lock.release)


def test_another_thread_extends_and_releases(db, other):
    with db.lock("l", ttl=60) as lock:
        other(lock.extend, 600)
        assert db.ttl("l") > 60
        other(lock.release)
        other(lock.acquire)
    assert db.exists("l")
    lock.release()
    assert not db.exists("l")


def test_a_block_may_end_in_another_thread(db, other):
    other(db.lock("l", ttl=60).__enter__().__exit__, None, None, None)
    assert not db.exists("l")


def test_a_release_waits_for_an_extension_in_flight(db, monkeypatch):
    put, written, left = db.put, threading.Event(), threading.Event()

    def put_with_late_answer(*arguments, **options):
        version = put(*arguments, **options)
        written.set()
        left.wait(0.05)
        return version

    with ThreadPoolExecutor(1) as pool:
        with db.lock("l", ttl=60) as lock:
            monkeypatch.setattr(db, "put", put_with_late_answer)
            pool.submit(lock.extend)
            written.wait()
        left.set()
    assert not db.exists("l")


async def test_tasks_take_turns_and_may_cancel_an_extension(shared_cluster):
    async with AsyncClient(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1)) as db:
        lock = db.lock("l", ttl=60)

        async def take_a_turn(ticks):
            await asyncio.sleep(ticks / 1000)
            async with lock:
                await db.put("turns", await db.get("turns", b"") + b"x")
                keeper = asyncio.create_task(lock.extend())
                for _ in range(ticks):
                    await asyncio.sleep(0)
                keeper.cancel()

        await asyncio.gather(*map(take_a_turn, range(5)))
        assert await db.get_many(["turns", "l"]) == {"turns": b"xxxxx", "l": None}
