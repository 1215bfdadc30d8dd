"""Turns, abandoned and nested locks, and writes that require a lock: alike on the clients and an engine."""

import _thread
import asyncio
import contextvars
import gc
import pickle
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from types import SimpleNamespace

import pytest

from shardkv import AsyncClient, InvalidArgument, LockHeld, LockLost, OutcomeUnknown
from shardkv.client.aio.flow.queued_call import QueuedCall
from shardkv.locks import waiting
from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in, parametrize_form
from tests.worlds.waiting import until

pytestmark = pytest.mark.both_forms


@pytest.fixture(autouse=True)
def patient_queues(monkeypatch):
    """On a busy machine, a late answer must not make a client skip the queue."""
    for module in ("aio.client", "blocking.client"):
        monkeypatch.setattr(f"shardkv.client.{module}.POSITION_TIMEOUT_S", 60)


def pytest_generate_tests(metafunc):
    parametrize_form(metafunc, ["engine", "blocking"])


@pytest.fixture
def db(request, form, tmp_path):
    if form == "engine":
        with Engine.open(tmp_path, workers=0, durability="os") as engine:
            yield engine
        return
    cluster = request.getfixturevalue("shared_cluster")
    options = {"connections_max": 1} if form == "blocking" else {}
    with clients_in(form) as connect:
        yield connect(cluster.address, keyspace=cluster.either_keyspace(shards=2), timeout=60, **options)


@pytest.fixture
def async_db(shared_cluster):
    return AsyncClient(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), timeout=60)


def test_waiters_take_turns_and_leave_the_key_alone(db, monkeypatch):
    ask, positions, order = db._ask_lock_position, set(), []

    def ask_and_note(*arguments, **options):
        positions.add(position := ask(*arguments, **options))
        return position

    def take_a_turn(number):
        with db.lock("l", ttl=600):
            order.append(number)

    monkeypatch.setattr(db, "_ask_lock_position", ask_and_note)
    monkeypatch.setattr("shardkv.locks.queues.GRACE_S", 60)
    with ThreadPoolExecutor(4) as pool:
        with db.lock("l", ttl=600) as lock:
            for number in range(1, 4):
                pool.submit(take_a_turn, number)
                until(lambda: number in positions)  # noqa: B023
            assert [(key, version) for key, _, version in db.scan(with_version=True)] == [(b"l", lock.fence)]
        take_a_turn(4)
    # A node passes over a waiter that a busy machine has stalled. The simulation checks the order in a cluster.
    assert (order if isinstance(db, Engine) else sorted(order)) == [1, 2, 3, 4] and db.count() == 0


async def test_many_tasks_are_served_in_order_at_a_cost_that_does_not_grow(async_db, monkeypatch):
    watch, open_watches, order = async_db.watch, [], []

    def watch_and_note(*arguments, **options):
        open_watches.append(len(async_db._transport.watches))
        return watch(*arguments, **options)

    async def take_a_turn(number):
        async with async_db.lock("l", ttl=600):
            order.append(number)

    monkeypatch.setattr(async_db, "watch", watch_and_note)
    async with async_db:
        async with async_db.lock("l", ttl=600):
            tasks = [asyncio.create_task(take_a_turn(number)) for number in range(50)]
            with pytest.raises(LockHeld):
                await asyncio.create_task(async_db.lock("l", ttl=600, wait=0.1).acquire())
        await asyncio.gather(*tasks)
    assert max(open_watches, default=0) < 3 and sorted(order) == [*range(50)]
    assert all(number < place + 3 for place, number in enumerate(order))


def test_a_dead_waiter_is_passed_over_and_never_makes_a_free_lock_look_held(db):
    with db.lock("l", ttl=600):
        assert db._ask_lock_position(b"l", b"dead", 100) == 1
    for wait in (0, 0.01, None):
        with db.lock("l", ttl=600, wait=wait):
            assert db.exists("l")


def is_extended(row, since):
    assert row is not None, "The lock has expired."
    return row[1] > since


def test_a_block_keeps_its_lock_and_nothing_else_does(db):
    db.lock("acquired", ttl=0.2).acquire()
    with db.lock("l", ttl=1) as lock:
        with pytest.raises(LockLost), db.lock("fixed", ttl=1, auto_extend=False):
            until(lambda: not db.exists("fixed"))
        assert is_extended(db.get("l", with_version=True), lock.fence)
        assert not db.exists("acquired")
    assert not db.exists("l")


@pytest.mark.blocking_only
def test_short_blocks_start_no_thread_of_their_own(db, monkeypatch):
    started, start = [], threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(thread.name) or start(thread))
    for _ in range(30):
        with db.lock("l", ttl=600):
            pass
    assert "shardkv-lock" not in started and started.count("shardkv-lock-alarms") < 10


@pytest.mark.parametrize("value", [None, "secret"])
def test_a_long_waiter_logs_the_holder_but_no_other_value(db, caplog, monkeypatch, value):
    monkeypatch.setattr(waiting, "LONG_WAIT_S", 0.05)
    db.put("l", value or waiting.holder_value(), ttl=600)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(db.lock("l", ttl=600, wait=60).acquire)
        until(lambda: "lock_still_held" in caplog.text)
        db.delete("l")
        waiter.result()
    assert f"name='l' holder='{'unknown' if value else waiting.holder_value()}'" in caplog.text


@pytest.mark.parametrize("codec", ["json", "msgpack", SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)])
def test_the_holder_is_logged_with_any_codec(shared_cluster, caplog, monkeypatch, codec):
    monkeypatch.setattr(waiting, "LONG_WAIT_S", 0)
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1), codec=codec) as db:
        (lock := db.lock("l", ttl=600)).acquire()
        lock.extend()
        while not caplog.text:
            with pytest.raises(LockHeld):
                db.lock("l", ttl=600, wait=0.05).acquire()
    assert f"holder='{waiting.holder_value()}'" in caplog.text


def test_a_lock_lives_as_long_as_its_thread(db, caplog):
    with ThreadPoolExecutor(1) as pool:
        fence = pool.submit(lambda: db.lock("l", ttl=1, auto_extend=True).acquire()).result()
        until(lambda: is_extended(db.get("l", with_version=True), fence))
    until(lambda: not db.exists("l") and "lock_abandoned" in caplog.text)


@pytest.mark.blocking_only
def test_the_lock_of_a_thread_that_c_code_has_started_expires_with_it(db, caplog):
    _thread.start_new_thread(lambda: db.lock("l", ttl=0.3, auto_extend=True).acquire(), ())
    until(lambda: "lock_abandoned" in caplog.text and not db.exists("l"))


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, time, gevent
from shardkv import Client

def hold(db):
    fence = db.lock("l", ttl=1, auto_extend=True).acquire()
    while db.get("l", with_version=True)[1] == fence:  # fails if the lock has expired
        time.sleep(0.05)

with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as db:
    gevent.spawn(hold, db).get()
    while db.exists("l"):
        time.sleep(0.05)
"""


@pytest.mark.long
def test_a_lock_lives_as_long_as_its_green_thread(shared_cluster):
    command = [sys.executable, "-c", UNDER_GEVENT, shared_cluster.address, shared_cluster.new_keyspace(shards=1)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert "lock_abandoned" in done.stderr


def test_a_lock_lives_as_long_as_its_object(db):
    lock = db.lock("l", ttl=1, auto_extend=True)
    with ThreadPoolExecutor(1) as pool:
        fence = pool.submit(lock.acquire).result()
    until(lambda: is_extended(db.get("l", with_version=True), fence))
    lock.release()


@pytest.mark.parametrize("run", [lambda call: call, asyncio.ensure_future], ids=["awaited", "as a task"])
async def test_a_lock_lives_as_long_as_its_task(async_db, run):
    async with async_db:
        fence = await run(async_db.lock("l", ttl=1, auto_extend=True).acquire())
        while not is_extended(await async_db.get("l", with_version=True), fence):
            await asyncio.sleep(0.05)


async def test_the_lock_of_a_failed_task_expires(async_db):
    async def job():
        lock = async_db.lock("l", ttl=0.3, auto_extend=True)
        await lock.acquire()
        raise ValueError

    async with async_db:
        await asyncio.gather(job(), return_exceptions=True)
        await asyncio.sleep(0)
        gc.collect()
        assert await async_db.lock("l", ttl=600, wait=30).acquire()


@pytest.mark.blocking_only
def test_a_lock_inside_its_own_block_fails_at_once(db):
    @contextmanager
    def locked():
        with db.lock("l", ttl=600, wait=30):
            yield

    with ExitStack() as stack:
        stack.enter_context(locked())
        with pytest.raises(LockHeld, match="held by a block around this call"), locked():
            pass
        with db.lock("other", ttl=600):
            assert db.count() == 2


async def test_a_nested_lock_fails_but_a_task_of_the_block_waits(async_db):
    @asynccontextmanager
    async def locked():
        async with async_db.lock("l", ttl=600, wait=30):
            yield

    async def take():
        async with locked():
            return True

    async with async_db:
        async with locked():
            child = asyncio.create_task(take())
            with pytest.raises(LockHeld, match="held by a block around this call"):
                await take()
        assert await child


@pytest.mark.parametrize("has_contexts", [False, True])
@pytest.mark.blocking_only
def test_a_thread_that_entered_a_block_for_another_request_waits(db, has_contexts):
    first, second = db.lock("l", ttl=600), db.lock("l", ttl=600, wait=0)
    with pytest.raises(LockHeld, match="was not released"):
        if has_contexts:  # as the workers of ASGI frameworks do
            contextvars.copy_context().run(first.__enter__)
            contextvars.copy_context().run(second.__enter__)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(first.__enter__)
            pool.submit(second.__enter__).result()


async def test_a_cancelled_waiter_leaves_the_queue(async_db):
    async with async_db, async_db.lock("l", ttl=600):
        waiter = asyncio.create_task(async_db.lock("l", ttl=600).acquire())
        while await async_db._ask_lock_position(b"l", b"probe", 0) == 1:
            await async_db._ask_lock_position(b"l", b"probe", None)
        waiter.cancel()
        await asyncio.wait([waiter])
        assert await async_db._ask_lock_position(b"l", b"probe", 0) == 1


def save(tx, lock, text):
    tx.require_lock(lock)
    tx.put("report", text)


def test_a_write_can_require_an_extended_lock(db):
    lock = db.lock("l", ttl=600)
    lock.acquire()
    lock.extend()
    db.transact(save, lock, "first")
    db.delete("l")  # as if it had expired
    for _ in ("free", "taken"):
        with pytest.raises(LockLost):
            db.transact(save, lock, "late")
        db.put("l", "another holder", ttl=600)
    assert db.get("report") == b"first"


def test_an_extension_during_the_function_is_no_conflict(db):
    runs = []
    with db.lock("l", ttl=600) as lock:
        db.transact(lambda tx: runs.append((save(tx, lock, "text"), lock.extend())))
        with pytest.raises(InvalidArgument, match="needs a lock"):
            db.transact(save, "l", "text")
    assert len(runs) == 1


def test_a_lock_that_is_lost_before_the_commit_stops_it(db):
    lock = db.lock("l", ttl=600)
    lock.acquire()
    with pytest.raises(LockLost):
        db.transact(lambda tx: (save(tx, lock, "late"), db.delete("l")), timeout=60)
    assert not db.exists("report")


def test_a_write_may_overtake_the_answer_to_an_extension(db, monkeypatch):
    put, written, read = db.put, threading.Event(), threading.Event()

    def put_with_late_answer(*arguments, **options):
        version = put(*arguments, **options)
        written.set()
        read.wait()
        return version

    def function(tx):
        tx.exists("l")
        read.set()
        save(tx, lock, "saved")

    with db.lock("l", ttl=600) as lock, ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(db, "put", put_with_late_answer)
        pool.submit(lock.extend)
        written.wait()
        db.transact(function)
    assert db.get("report") == b"saved"


def extend_without_a_reply(db, lock, monkeypatch, ttl=None):
    def put_without_a_reply(*arguments, put=db.put, **options):
        put(*arguments, **options)
        raise OutcomeUnknown("The reply is lost.")

    with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown):
        patch.setattr(db, "put", put_without_a_reply)
        lock.extend(ttl)


NEXT_STEPS = {
    "extend": lambda db, lock: lock.extend(),
    "release": lambda db, lock: lock.release(),
    "write": lambda db, lock: db.transact(save, lock, "text"),
}


@pytest.mark.parametrize("step", NEXT_STEPS)
def test_a_holder_recognizes_its_extensions_whose_replies_were_lost(db, monkeypatch, step):
    with db.lock("l", ttl=600) as lock:
        for _ in range(2):
            extend_without_a_reply(db, lock, monkeypatch)
        NEXT_STEPS[step](db, lock)
    assert not db.exists("l")


@pytest.mark.parametrize("step", NEXT_STEPS)
def test_a_holder_does_not_take_the_extension_of_its_successor_for_its_own(db, monkeypatch, step):
    lock, successor = db.lock("l", ttl=600), db.lock("l", ttl=600)
    lock.acquire()
    extend_without_a_reply(db, lock, monkeypatch)
    db.delete("l")  # as if it had expired
    successor.acquire()
    successor.extend()
    with pytest.raises(LockLost):
        NEXT_STEPS[step](db, lock)
    successor.release()


@pytest.mark.long
def test_an_extension_without_a_reply_is_repeated_before_a_check_fails(shared_cluster, monkeypatch):
    def time_out_once(*arguments, timeout, **options):
        monkeypatch.undo()
        ends_at = time.monotonic() + timeout
        db.put(*arguments, **options)
        time.sleep(max(0, ends_at - time.monotonic()))
        raise OutcomeUnknown("The reply is lost.")

    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1)) as db, db.lock("l", ttl=9) as lock:
        monkeypatch.setattr(db, "put", time_out_once)
        end = time.monotonic() + lock.ttl + 1
        while time.monotonic() < end:
            lock.check()
            time.sleep(0.02)  # the holder's work


def test_an_extension_without_a_reply_may_have_shortened_the_lock(db, monkeypatch):
    (lock := db.lock("l", ttl=600)).acquire()
    extend_without_a_reply(db, lock, monkeypatch, ttl=0.01)
    until(lambda: not db.exists("l"))
    with pytest.raises(LockLost):
        lock.check()


@pytest.mark.parametrize("codec", ["json", "msgpack", SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)])
def test_an_extension_is_recognized_with_any_codec(shared_cluster, monkeypatch, codec):
    options = {"keyspace": shared_cluster.new_keyspace(shards=1), "codec": codec, "decode_responses": True}
    with shared_cluster.client(**options) as db:
        with db.lock("l", ttl=600) as lock:
            extend_without_a_reply(db, lock, monkeypatch)
        assert not db.exists("l")


async def test_the_extensions_and_releases_of_many_locks_wait_in_no_line(async_db, monkeypatch):
    async with async_db:
        locks = [async_db.lock(f"l{number}", ttl=600) for number in range(100)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
        async_db._transport.windows.free_bytes = 0  # as in a crowd of other calls
        with monkeypatch.context() as patch:
            patch.setattr(QueuedCall, "_wait", lambda *args: pytest.fail("A holder waits."))
            await asyncio.gather(*(lock.extend() for lock in locks))
            await asyncio.gather(*(lock.release() for lock in locks))
        assert await async_db.count() == 0
