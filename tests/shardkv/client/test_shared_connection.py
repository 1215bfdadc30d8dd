"""The connection that the threads of a `Client` share while its pool is in use."""

import gc
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from shardkv import Client, ClientClosed, DeadlineExceeded
from shardkv.wire.frames import Read, Write
from tests.worlds.waiting import until


@contextmanager
def pool_in_use(db):
    """Hold the only pooled connection of a client with `connections_max=2`, as a call that waits does."""
    transport = db._transport
    held = transport.routers.acquire(30, time.monotonic() + 30)
    assert transport.routers.acquire(30, time.monotonic() + 30) is None
    try:
        yield
    finally:
        transport.routers.release(held)


@pytest.fixture
def db(router):
    with Client(router.address, connections_max=2, direct=False, timeout=30) as db, pool_in_use(db):
        yield db


def test_many_threads_get_their_own_answers_over_one_connection(db, router):
    def use(number):
        db.put(str(number), str(number))
        return db.get(str(number)), db.count() > 0

    with ThreadPoolExecutor(50) as threads:
        assert [*threads.map(use, range(100))] == [(b"%d" % number, True) for number in range(100)]
    assert len(router.used_connections) == 1


def test_a_call_that_waits_delays_no_other_and_ends_at_its_deadline(db, router):
    router.delay_s = lambda asked: 60.0 if asked is Read else 0.0
    db.ping()
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(db.get, "k", timeout=1)
        until(lambda: Read in router.requests)
        db.put("k", "v")
        with pytest.raises(DeadlineExceeded):
            waiting.result()


def test_a_write_whose_answer_is_lost_is_applied_once(db, router):
    router.cut_after = Write
    assert db.incr("n") == 1
    assert router.requests.count(Write) == 2


def test_calls_outlast_a_restart_of_the_router_although_the_connection_is_new(db, router, monkeypatch):
    monkeypatch.setattr("shardkv.client.aio.transport.REFUSED_S", 0.01)
    router.stop()
    with ThreadPoolExecutor(1) as threads:
        put = threads.submit(db.put, "k", "v")
        with pytest.raises(TimeoutError):
            put.result(0.1)
        router.listen()
        put.result()


def test_closing_lets_calls_finish_and_then_ends_connection_and_thread(db, router):
    router.delay_s = lambda asked: 0.1
    with ThreadPoolExecutor(1) as threads:
        put = threads.submit(db.put, "k", "v")
        until(lambda: router.requests)
        db.close()
        put.result()
    with pytest.raises(ClientClosed):
        db.get("k")
    until(db._transport._shared._background._loop.is_closed)
    until(lambda: router.connections == 1)


def test_a_client_that_is_never_closed_leaves_no_thread(router):
    db = Client(router.address, connections_max=2, direct=False, timeout=30)
    with pool_in_use(db):
        db.ping()
    loop = db._transport._shared._background._loop
    del db
    gc.collect()
    until(loop.is_closed)


def test_a_forked_child_opens_its_own(db, router):
    db.put("parent", "1")
    if (child := os.fork()) == 0:
        try:
            with pool_in_use(db):
                db.put("child", "2")
            db.close()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert db.get("child") == b"2"
    assert len(router.used_connections) == 2


def test_an_exit_handler_can_use_it(router):
    program = f"""
import atexit, time
atexit.register(lambda: db.put("last", "words"))
from shardkv import Client
db = Client({router.address!r}, connections_max=2, direct=False, timeout=30)
held = db._transport.routers.acquire(30, time.monotonic() + 30)
db.ping()
"""
    assert not subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stderr
    assert Write in router.requests


def test_green_threads_take_turns_on_the_pool_and_get_no_event_loop(router, monkeypatch):
    monkeypatch.setattr("shardkv.client.blocking.transport.threads_are_green", lambda: True)
    with Client(router.address, connections_max=2, direct=False, timeout=30) as db:
        with ThreadPoolExecutor(20) as threads:
            assert sorted(threads.map(db.incr, ["n"] * 60)) == [*range(1, 61)]
        assert len(router.used_connections) <= 2
        assert db._transport._shared._background is None
        slot = partial(db._transport._slots.slot, 30, time.monotonic() + 30)
        with slot(), slot(), pytest.raises(DeadlineExceeded, match="connections of this client"):
            db.put("n", "0", timeout=0.05)
        assert db.incr("n") == 61
