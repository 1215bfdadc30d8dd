"""Watches of both clients on a real cluster. tests/simulation has them under faults."""

import asyncio
import math
import os
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count, islice

import pytest

from shardkv import (
    AsyncClient,
    ClientClosed,
    ConditionFailed,
    CursorExpired,
    DeadlineExceeded,
    Event,
    InvalidArgument,
    InvalidKey,
    InvalidRange,
    Limits,
    ShardUnavailable,
    UnknownKeyspace,
    WriteBatch,
)
from shardkv.client.aio.watch import AsyncWatch
from shardkv.client.blocking.watch import Watch
from shardkv.client.core.scan import encode_cursor
from shardkv.client.core.watch import WatchCursor, WatchPlan, plan_watch
from shardkv.errors import WrongShard
from shardkv.wire.watch import WatchPart
from tests.worlds.forms import clients_in, parametrize_form
from tests.worlds.waiting import until

pytestmark = pytest.mark.both_forms


def pytest_generate_tests(metafunc):
    parametrize_form(metafunc)


@pytest.fixture(params=["hash", "range"])
def any_db(shared_cluster, request, form):
    with clients_in(form) as connect:
        yield connect(shared_cluster.address, keyspace=shared_cluster.new_keyspace(request.param, shards=3), timeout=60)


@pytest.fixture
def db(shared_cluster, form):
    with clients_in(form) as connect:
        yield connect(shared_cluster.address, keyspace=shared_cluster.new_keyspace(shards=1), timeout=60)


def take(watch, count):
    return [(event.kind, event.key, event.value) for event in islice(watch, count)]


def succeeds_in_a_child(work):
    if (child := os.fork()) == 0:
        try:
            work()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    return os.waitpid(child, 0)[1] == 0


def test_a_start_that_finds_no_owner_in_time_reports_an_unavailable_shard():
    cursor = plan_watch("k", "", None, None, initial=False, cursor=None, keep=60, keyspace="default", limits=Limits())
    plan = WatchPlan(cursor, keys_only=False, decode=bytes, decode_value=bytes)
    plan.on_error(WrongShard("Node node-1 does not own shard 1."), now=0)
    with pytest.raises(ShardUnavailable, match="does not own shard 1"):
        raise plan.start_error(timeout_s=1)


def test_a_new_watch_that_has_begun_again_and_runs_out_of_time_has_not_expired():
    cursor = plan_watch("k", "", None, None, initial=False, cursor=None, keep=60, keyspace="default", limits=Limits())
    plan = WatchPlan(cursor, keys_only=False, decode=bytes, decode_value=bytes)
    plan.on_error(CursorExpired("Its keyspace was replaced."), now=0)
    assert plan.error is None and len(plan.calls(now=1)) == 1
    assert isinstance(plan.start_error(timeout_s=1), DeadlineExceeded)


def test_every_kind_of_write_is_reported_with_its_version_and_ttl(db):
    db.put("k", "before")
    with db.watch("k") as watch:
        version = db.put("k", "1")
        db.put("j", "x"), db.put("k\0", "x"), db.incr("k"), db.expire("k", 500), db.persist("k"), db.pop("k")
        db.delete("k"), db.put("k", "3"), db.delete_range(prefix="k"), db.put("k", "4", ttl=0.01)
        events = list(islice(watch, 10))
    assert events[0] == Event("put", b"k", b"1", version, math.inf)
    assert [(event.kind, event.value) for event in events[1:]] == [
        *[("put", b"2")] * 3, *[("delete", None)] * 2, ("put", b"3"), ("delete", None), ("put", b"4"), ("expire", None)
    ]  # fmt: skip
    assert 400 < events[2].ttl <= 500 and events[3].ttl == math.inf and events[4].ttl is None
    assert [event.version for event in events] == sorted({event.version for event in events})


def test_initial_rows_then_changes_and_a_cursor_after_every_event(any_db):
    db, keys = any_db, [b"%c:%d" % (letter, n) for letter in b"0cnz" for n in range(2)]
    db.put_many(dict.fromkeys([b"+outside", *keys], "old"))
    with db.watch(start="0", initial=True) as watch:
        listed = take(watch, 3)
        cursor = watch.cursor
    with db.watch(start="0", cursor=cursor) as watch:
        listed += take(watch, len(keys) - 3)
        assert sorted(listed) == [("put", key, b"old") for key in keys] and next(watch) == Event("ready")
        db.put_many(dict.fromkeys([b"+outside", *keys], "new"))
        cursor, changed = watch.cursor, []
    for _ in keys:
        with db.watch(start="0", cursor=cursor, keys_only=True) as watch:
            changed += take(watch, 1)
            cursor = watch.cursor
    assert sorted(changed) == [("put", key, None) for key in keys]
    with db.watch(start="0", cursor=cursor) as watch:
        watch.catch_up()
        while not watch.is_caught_up:
            assert watch.poll() == []


def test_of_equal_keys_in_a_batch_the_last_counts_and_keys_are_in_order(db):
    with db.watch() as watch:
        batch = WriteBatch()
        batch.put("b", "1"), batch.put("a", "2"), batch.delete("b"), batch.put("a", "3")
        version = db.write(batch)
        assert watch.poll() == [Event("put", b"a", b"3", version, math.inf), Event("delete", b"b", None, version)]


def test_only_committed_transactions_are_reported(any_db):
    db, keys, batch = any_db, [b"%c" % letter for letter in b"0cnz"], WriteBatch()
    batch.put_many(keys, ["refused"] * len(keys))
    with db.watch() as watch:
        with pytest.raises(ConditionFailed):
            db.write(batch, atomic=True, if_versions={"z": 1})
        db.transact(lambda tx: [tx.put(key, "committed") for key in keys])
        db.transact(lambda tx: tx.delete("c"))
        assert sorted(take(watch, 5)) == [("delete", b"c", None), *(("put", key, b"committed") for key in keys)]


def test_a_key_that_had_its_ttl_before_the_watch_expires_for_it(db):
    db.put("old", "v", ttl=3600), db.put("gone", "v", ttl=3600)
    with db.watch(initial=True) as watch:
        assert [event.kind for event in islice(watch, 3)] == ["put", "put", "ready"]
        db.delete("gone"), db.expire("old", 0.01)
        assert [event[:2] for event in take(watch, 3)] == [("delete", b"gone"), ("put", b"old"), ("expire", b"old")]


def test_codecs_apply_and_a_bad_value_raises_its_error_once(shared_cluster, db):
    with shared_cluster.client(keyspace=db.keyspace, codec="json", decode_responses=True) as typed:
        watch = typed.watch(prefix="k", keep=timedelta(days=7), timeout=60)
        db.put_many({"k1": "[1]", "k2": "not json", "k3": "null"})
        assert [(event.key, event.value) for event in watch.poll()] == [("k1", [1])]
        with pytest.raises(InvalidArgument, match=r"JSON.*b'k2'") as raised:
            watch.poll()
        assert raised.value.detail["key"] == b"k2"
        assert take(watch, 1) == [("put", "k3", None)]
    with pytest.raises(ClientClosed):
        next(watch)


def test_the_range_of_a_call_must_be_that_of_its_cursor(db):
    with db.watch(prefix="ann:") as watch, db.watch("bob") as other:
        db.put_many({"ann:1": "v", "bob": "v"})
    for keys in ({"prefix": "ann:"}, {"start": "ann:", "stop": "ann;"}):
        with db.watch(**keys, cursor=watch.cursor) as again:
            assert [event.key for event in again.poll()] == [b"ann:1"]
    db.watch("bob", cursor=other.cursor).close()
    for keys in ({}, {"prefix": "bob"}, {"prefix": "a"}, {"prefix": ""}, {"key": "ann:1"}):
        with pytest.raises(InvalidArgument, match="other keys"):
            db.watch(**keys, cursor=watch.cursor)


def test_threads_wait_until_a_loop_has_handled_their_writes(any_db):
    def follow():
        for event in watch:
            rows[event.key] = event.value

    def write_and_read(thread):
        for number in range(10):
            wanted = {b"%c%d" % (letter, thread): b"%d" % number for letter in b"0cnz"}
            db.transact(lambda tx: tx.put_many(wanted))  # noqa: B023
            watch.wait_caught_up(60)
            assert {key: rows.get(key) for key in wanted} == wanted

    db, rows = any_db, {}
    with ThreadPoolExecutor(4) as pool, db.watch() as watch:
        with pytest.raises(DeadlineExceeded, match="must read the watch"):
            watch.wait_caught_up(0.01)
        following = pool.submit(follow)
        list(pool.map(write_and_read, range(3)))
        watch.catch_up()
        until(lambda: watch.is_caught_up)
    assert following.result() is None
    with pytest.raises(ClientClosed):
        watch.wait_caught_up(60)


async def test_tasks_wait_until_a_loop_has_handled_their_writes(shared_cluster, any_db):
    async def follow():
        async for event in watch:
            await asyncio.sleep(0.001)
            rows[event.key] = event.value

    async def write_and_read(task):
        for number in range(10):
            wanted = {b"%c%d" % (letter, task): b"%d" % number for letter in b"0cnz"}
            await adb.put_many(wanted)
            await watch.wait_caught_up(60)
            assert {key: rows.get(key) for key in wanted} == wanted

    async with AsyncClient(shared_cluster.address, keyspace=any_db.keyspace, timeout=60) as adb:
        rows, watch = {}, await adb.watch()
        following = asyncio.create_task(follow())
        await asyncio.gather(*map(write_and_read, range(3)))
        await asyncio.to_thread(lambda: (watch.catch_up(), until(lambda: watch.is_caught_up)))
        following.cancel()
        waiting = asyncio.create_task(watch.wait_caught_up(600))
        await asyncio.sleep(0), await watch.close()
        with pytest.raises(ClientClosed):
            await waiting


def test_another_thread_can_close_a_watch(db):
    watch, has_event = db.watch("k"), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        seen = pool.submit(lambda: [(event.value, has_event.set())[0] for event in watch])
        db.put("k", "v")
        has_event.wait()
        watch.close()
        assert seen.result() == [b"v"]
    with pytest.raises(ClientClosed, match="watch"):
        watch.poll(0)


@pytest.mark.blocking_only
def test_a_client_may_be_closed_at_any_line_while_its_watch_connects(shared_cluster, db):
    def trace(frame, event, _):
        if frame.f_code is not Watch._connect.__code__:
            return None
        if event == "line" and next(lines) == closing_line:
            client.close()  # as another thread would
        return trace

    closing_line = 0
    while True:
        lines, tracer = count(), sys.gettrace()
        with shared_cluster.client(keyspace=db.keyspace, timeout=60) as client:
            sys.settrace(trace)
            try:
                client.watch("k").close()
                break
            except ClientClosed:
                closing_line += 1
            finally:
                sys.settrace(tracer)
    assert closing_line == next(lines) > 1


async def test_closing_an_async_client_ends_the_start_of_its_watch(shared_cluster, db, monkeypatch):
    async def close_and_wait(watch, *arguments, wait=AsyncWatch._wait):
        await client.close()
        await wait(watch, *arguments)

    monkeypatch.setattr(AsyncWatch, "_wait", close_and_wait)
    async with AsyncClient(shared_cluster.address, keyspace=db.keyspace, timeout=60) as client:
        with pytest.raises(ClientClosed):
            await client.watch("k")


@pytest.mark.blocking_only
def test_parent_and_child_each_continue_a_watch_after_a_fork(db):
    def in_child():
        with db, db.watch("new") as new:
            db.put_many({"c": "3", "new": "4"})
            assert [event.key for event in islice(inherited, 3)] == [b"b", b"c", b"new"]
            assert next(new).key == b"new"
            db.put("idle", "5")
            assert next(idle).value == b"5"

    inherited, idle, unused = db.watch(), db.watch("idle"), db.watch("idle")
    db.put_many({"a": "1", "b": "2"})
    assert next(inherited).key == b"a" and idle.poll(0) == unused.poll(0) == []
    connections = [watch._connection for watch in (inherited, idle, unused)]
    assert succeeds_in_a_child(in_child)
    assert [event.key for event in islice(inherited, 4)] == [b"b", b"c", b"new", b"idle"]
    assert next(idle).value == next(unused).value == b"5"
    assert [watch._connection for watch in (inherited, idle, unused)] == connections


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.blocking_only
def test_a_child_that_closes_its_client_does_not_interrupt_a_waiting_thread(db):
    with ThreadPoolExecutor(1) as pool, db.watch("k") as watch:
        connection, event = watch._connection, pool.submit(next, watch)
        until(lambda: watch._calls)
        assert succeeds_in_a_child(db.close)
        db.put("k", "v")
        assert event.result().value == b"v" and watch._connection is connection


async def test_a_wait_times_out_also_while_its_task_is_being_cancelled(shared_cluster, db):
    async def clean_up():
        asyncio.current_task().cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(0)
        with pytest.raises(DeadlineExceeded):
            await watch.wait_caught_up(0.01)  # nobody reads the watch

    async with AsyncClient(shared_cluster.address, keyspace=db.keyspace, timeout=60) as adb, adb.watch() as watch:
        await asyncio.create_task(clean_up())


async def test_a_child_continues_an_async_watch_from_its_cursor(shared_cluster, db):
    async def in_child():
        with pytest.raises(InvalidArgument, match="event loop"):
            await inherited.poll()
        await inherited.close()
        async with adb, adb.watch("k", cursor=inherited.cursor) as watch:
            await adb.put("k", "v")
            assert (await anext(watch)).value == b"v"

    async with AsyncClient(shared_cluster.address, keyspace=db.keyspace, timeout=60) as adb:
        inherited = await adb.watch("k")
        assert await inherited.poll(0) == []
        assert succeeds_in_a_child(lambda: asyncio.run(in_child()))
        assert (await anext(inherited)).value == b"v"


async def test_watches_of_an_async_client_use_none_of_its_requests(shared_cluster, db):
    async with AsyncClient(shared_cluster.address, keyspace=db.keyspace, timeout=60, direct=False) as adb:
        watches = await asyncio.gather(*(adb.watch(f"k{n}") for n in range(100)))
        firsts = [asyncio.ensure_future(anext(watch, None)) for watch in watches]
        await adb.put("k7", "v")
        assert (await firsts[7]).value == b"v"
        with pytest.raises(InvalidArgument, match="one task"):
            await watches[8].poll()
        firsts[9].cancel(), await adb.put("k9", "kept")
        assert [event.value for event in await watches[9].poll()] == [b"kept"]
        await watches[0].close()
        assert await firsts[0] is None
    assert {type(each) for each in await asyncio.gather(*firsts[10:], return_exceptions=True)} == {ClientClosed}


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"key": "k", "prefix": "p"}, InvalidArgument, "not both"),
        ({"key": ""}, InvalidKey, "empty"),
        ({"start": "b", "stop": "a"}, InvalidRange, "before its start"),
        ({"start": "a", "stop": "a"}, InvalidRange, "empty"),
        ({"keep": 9}, InvalidArgument, "10 seconds to 7 days"),
        ({"keep": math.inf}, InvalidArgument, "10 seconds to 7 days"),
        ({"cursor": "abc"}, InvalidArgument, "new watch"),
        ({"cursor": "abc", "initial": True}, InvalidArgument, "already defines"),
    ],
)
def test_bad_arguments(shared_cluster, arguments, error, text):
    with shared_cluster.client() as db, pytest.raises(error, match=text):
        db.watch(**arguments)


def test_cursors_that_do_not_fit(shared_cluster, db):
    def resume(*parts, cluster_id=None):
        with db.watch(cursor=encode_cursor(WatchCursor(cluster_id, db.keyspace, b"", None, 10_000, False, parts))) as w:
            w.poll()

    with db.watch() as watch, shared_cluster.client() as other, pytest.raises(InvalidArgument, match="keyspace"):
        other.watch(cursor=watch.cursor)
    with pytest.raises(InvalidArgument, match="new scan"):
        db.scan(cursor=watch.cursor)
    with pytest.raises(CursorExpired, match="another cluster"):
        resume(WatchPart(0, None, (1, 1)), cluster_id="other")
    with pytest.raises(CursorExpired, match="replaced"):
        resume(WatchPart(b"", None, (1, 1)))
    with pytest.raises(CursorExpired, match=r"deleted or lost.*initial=True"):
        resume(WatchPart(0, None, (1, 1)))
    with pytest.raises(InvalidArgument, match="in order"):
        resume(WatchPart(5, None, (1, 1)), WatchPart(0, 9, (1, 1)))
    with shared_cluster.client(keyspace="absent") as absent, pytest.raises(UnknownKeyspace):
        absent.watch()


@pytest.mark.long
def test_the_largest_keys_and_values_and_batches_pass(db):
    key, value = b"k" * 65536, bytes(range(256)) * 65536
    with db.watch(key) as one, db.watch() as every:
        db.put(key, value, ttl=0.01)
        assert take(one, 2) == take(every, 2) == [("put", key, value), ("expire", key, None)]
        rows = {b"%05d" % n: b"%0100d" % n for n in range(10_000)}
        db.put_many(rows)
        first = take(every, 6000)
        assert first + take(db.watch(cursor=every.cursor), 4000) == [("put", *row) for row in rows.items()]
