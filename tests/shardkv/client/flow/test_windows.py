"""Calls wait in the asyncio client. The simulation's scenarios/windows.py has the cases that depend on time."""

import asyncio
import gc
import pkgutil
from dataclasses import dataclass
from functools import partial, wraps
from importlib import import_module
from itertools import batched
from math import inf
from unittest.mock import Mock

import pytest

from shardkv import AsyncClient, Client, ClientClosed, InvalidArgument, Overloaded, Table, WriteBatch
from shardkv.client import core
from shardkv.client.aio.flow import window, windows
from shardkv.client.aio.flow.permit import PERMIT
from shardkv.client.aio.flow.queued_transaction import QueuedTransaction
from shardkv.client.aio.flow.window import LoopTick, Waiter, Window
from shardkv.client.aio.transport import AsyncTransport
from shardkv.client.core.calls import ClientCall, PageCall
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.buffered_write import DELETION
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.footprint import Footprint, changed
from shardkv.transactions.retries import Retries, origin_of
from shardkv.transport.channel import _ChannelProtocol
from shardkv.wire.messages import Op, ScanRequest
from shardkv.wire.operations import OPERATIONS
from shardkv.wire.transactions import ClaimKind, ClaimRequest
from tests.worlds.waiting import async_until

NEVER_S = 1000
BURST = 50


@dataclass
class Item:
    name: str


def new_window(size=1, patience_s=NEVER_S):
    return Window(size, NEVER_S, patience_s, adapts=True)


def wait_in(*limiters, waited_s=0):
    return Waiter(1, LoopTick(window.now() - waited_s), limiters)


async def test_waiters_go_oldest_first_and_no_request_passes_them():
    limiter = new_window()
    assert limiter.try_enter(1)
    waiters = [wait_in(limiter).ended for _ in range(3)]
    for number, waiter in enumerate(waiters):
        limiter.leave(1)
        assert not limiter.try_enter(1) and await waiter
        assert not any(later.done() for later in waiters[number + 1 :])


@pytest.mark.parametrize(("took_s", "permits"), [(0.01, 16), (0.2, 10)])
async def test_the_size_follows_the_time_of_the_answers(took_s, permits):
    limiter = new_window(8 * 100)
    while limiter.try_enter(100):
        pass
    for _ in range(4):
        limiter.note_answer(100, 0.01)
    for _ in range(4):
        limiter.note_answer(100, took_s)
    assert limiter._size // 100 == permits


async def test_a_queue_refuses_only_new_tasks_and_only_while_it_moves_with_an_overdue_waiter():
    limiter, before = new_window(patience_s=5), window.now() - 1
    limiter.try_enter(1)
    overdue = wait_in(limiter, waited_s=6).ended
    assert not limiter.refuses(inf)
    limiter.note_answer(0, 0)
    assert limiter.refuses(inf) and not limiter.refuses(before)
    limiter.leave(1)
    assert await overdue and not limiter.refuses(inf)


@pytest.mark.parametrize("has_permit", [False, True])
async def test_a_cancelled_waiter_passes_its_permit_on(has_permit):
    limiter = new_window()
    limiter.try_enter(1)
    first, second = wait_in(limiter), wait_in(limiter)
    if not has_permit:
        first.ended.cancel()
    limiter.leave(1)
    first.give_up()
    assert second.ended.result() is limiter and limiter.load == 1 and not limiter.queue


async def test_a_waiter_in_several_queues_takes_one_permit_and_fails_only_with_its_last_queue():
    stuck, moving = limiters = [Window(1, 0, NEVER_S, adapts=True) for _ in range(2)]
    assert all(limiter.try_enter(1) for limiter in limiters)
    first, second = (wait_in(*limiters, waited_s=1).ended for _ in range(2))
    stuck.note_failure(DeadlineExceeded(""))
    stuck.leave(1)
    moving.leave(1)
    assert await first is moving and not second.done() and not stuck.load
    moving.note_failure(error := DeadlineExceeded(""))
    assert await second is error


@pytest.fixture
def db(shared_cluster):
    return AsyncClient(shared_cluster.address, keyspace=shared_cluster.new_keyspace(), timeout=60)


async def put_in(tx):
    tx.put("key", "")


async def read_twice(tx):
    results = await asyncio.gather(tx.get("key"), tx.get("other"), return_exceptions=True)
    raise results[1] or AssertionError("The second read has passed the window.")


def batch():
    (written := WriteBatch()).put_many(["key", "other"], ["", ""])
    return written


async def scan(db):
    return [row async for row in db.scan()]


CALLS = {
    "put_many": lambda db: db.put_many({"key": "", "other": ""}),
    "get_many": lambda db: db.get_many(["key", "other"]),
    "scan": scan,
    "scan_many": lambda db: db.scan_many(["a", "b"]),
    "count": lambda db: db.count(),
    "delete_range": lambda db: db.delete_range(prefix="user:"),
    "transact": lambda db: db.transact(put_in),
    "overlapping reads": lambda db: db.transact(read_twice),
    "atomic batch": lambda db: db.write(batch()),
    "append": lambda db: db.append("{log}", ""),
    "table": lambda db: db.table(Table("items", Item, key="name")).put(Item("tea")),
    "queue": lambda db: db.queue("jobs").put_many(["a", "b"]),
}


@pytest.mark.parametrize("error", [Overloaded, DeadlineExceeded])
@pytest.mark.parametrize("name", CALLS)
async def test_a_waiter_fails_without_an_effect(db, monkeypatch, name, error):
    """After `queue_timeout`, or when the requests ahead of it have failed."""

    def refuse_permit(limiter, cost):
        if error is DeadlineExceeded:
            asyncio.get_running_loop().call_later(0.02, limiter.note_failure, OutcomeUnknown(""))
        return False

    monkeypatch.setattr(Window, "try_enter", refuse_permit)
    if error is Overloaded:
        db._transport.windows.queue_timeout_s = 0.02
    else:
        db._timeout_s = 0.02
    db._run_one = lambda call, timeout, run=db._run_one: run(call, 60)  # single keys, which wait only in a burst
    async with db:
        with pytest.raises(error, match="had no effect"):
            await CALLS[name](db)
        assert await db.get("key") is None
    assert db._transport.windows.are_empty


async def in_a_snapshot(db):
    async with await db.snapshot() as snapshot:
        await snapshot.get("key")
        await snapshot.count()
        await snapshot.scan_many(["a", "b"])
        await scan(snapshot)
        await read_a_partition(db, snapshot)


async def read_a_partition(db, snapshot=None):
    (first, *_) = await (snapshot or db).partitions()
    return [row async for row in db.scan_partition(first)]


def kinds_of(base):
    return {base}.union(*map(kinds_of, base.__subclasses__()))


async def test_every_kind_of_call_waits_in_a_window(db, monkeypatch):
    """A new subclass of ClientCall, or a new operation of applications, needs a call here."""
    with_permit, without_permit, exchange = set(), set(), AsyncTransport.exchange

    async def note_permits(transport, calls, *arguments):
        for call in calls:
            (with_permit if PERMIT.get() else without_permit).update([*type(call).__mro__, getattr(call, "op", None)])
        await exchange(transport, calls, *arguments)

    (batch_in_one_shard := WriteBatch()).put("key", "")
    for module in pkgutil.walk_packages(core.__path__, f"{core.__name__}."):
        import_module(module.name)
    monkeypatch.setattr(AsyncTransport, "exchange", note_permits)
    async with db:
        db._transport.windows.free_bytes = 0  # as in a burst
        for call in *(CALLS[name] for name in CALLS if name != "overlapping reads"), in_a_snapshot, read_a_partition:
            await call(db)
        await db.transact(lambda tx: tx.get("key"))
        await db.write(batch_in_one_shard)
        await db.get_many(["key", "other"], on_shard_error="partial")
        await db.get("key")
        await db.delete_range(prefix="user:")
        await db.status()
        await db.ping()
        await db._has_loss(b"a", b"b")
        await db._ask_lock_position(b"lock", bytes(16), 0)
        retries = db._retries(None)
        await db._sender(retries)(ClaimRequest(ClaimKind.CHECK, b"", [b"absent"], [0], [], []), 60)
    classes = {kind for kind in kinds_of(ClientCall) if kind.__module__.startswith("shardkv.")}
    operations = {op for op, kind in OPERATIONS.items() if kind.right in ("read", "write")}
    # `QueuedWatch` has tests of its own. A release follows a reservation, and a holder of one never waits (O18).
    assert classes | operations - {Op.WATCH, Op.RELEASE} <= with_permit
    assert not without_permit


async def test_calls_on_one_key_wait_only_in_a_large_burst(db):
    async with db:
        await asyncio.gather(*(db.put(f"key:{number}", "") for number in range(1000)))
        assert not db._transport.windows.by_name
        await asyncio.gather(*(db.put(f"key:{number}", bytes(100_000)) for number in range(20)))
        assert db._transport.windows.by_name and db._transport.windows.free_bytes == windows.FREE_BYTES


ON_ONE_KEY = {
    "get": lambda db: db.get("key"),
    "exists": lambda db: db.exists("key"),
    "put": lambda db: db.put("key", "1"),
    "incr": lambda db: db.incr("key"),
    "delete": lambda db: db.delete("key"),
}


@pytest.mark.parametrize("name", ON_ONE_KEY)
async def test_a_call_on_one_key_waits_with_few_objects(db, name):
    """The garbage collector visits each of them several times. The count leaves out those of a bare task."""

    async def objects_of(start):
        gc.collect()
        before, tasks = len(gc.get_objects()), [asyncio.ensure_future(start()) for _ in range(1000)]
        await asyncio.sleep(0)
        gc.collect()
        return (len(gc.get_objects()) - before) / len(tasks), tasks

    async def wait():
        await release

    async with db:
        await db.ping()
        db._transport.windows.free_bytes = 0  # as in a burst
        release = asyncio.Future()
        bare, idle = await objects_of(wait)
        waiting, calls = await objects_of(lambda: ON_ONE_KEY[name](db))
        assert db._transport.windows.waiting > 950
        release.set_result(None)
        await asyncio.gather(*idle, *calls)
    assert waiting - bare < 12


@pytest.mark.parametrize("error", [Overloaded, DeadlineExceeded])
async def test_a_put_that_gets_no_permit_has_no_effect(db, monkeypatch, error):
    async with db:
        await db.ping()
        db._transport.windows.free_bytes, db._transport.windows.queue_timeout_s = 0, 0.01 * (error is Overloaded)
        with monkeypatch.context() as patch:
            patch.setattr(Window, "try_enter", lambda *_: False)
            put = asyncio.ensure_future(db.put("key", ""))
            await asyncio.sleep(0)
            if error is DeadlineExceeded:
                (limiter,) = (each for each in db._transport.windows.by_name.values() if each.queue)
                next(iter(limiter.queue)).end(OutcomeUnknown(""))
            with pytest.raises(error, match="had no effect"):
                await put
        assert await db.get("key") is None
    assert db._transport.windows.are_empty


async def test_a_scan_that_has_begun_is_not_refused(db, monkeypatch):
    async with db:
        await db.put_many({f"{number:05}": "" for number in range(5000)})
        rows = aiter(db.scan())
        await anext(rows)
        monkeypatch.setattr(Window, "refuses", lambda *_: True)
        assert len([row async for row in rows]) == 4999
        with pytest.raises(Overloaded, match="still waiting"):
            await scan(db)


async def test_a_cancelled_prefetch_keeps_its_permit_until_its_answer_comes(db):
    async with db:
        await db.ping()
        link, ahead = db._transport._peer._wire._transport, db._transport.ahead()
        link.pause_reading()
        ahead.send(
            PageCall(ScanRequest(b"", None, reverse=False, keys_only=False, limit=10, page_bytes=1000, shards=None)), 60
        )
        await async_until(lambda: db._transport._peer.awaits_replies)
        await ahead.drop()
        assert not db._transport.windows.are_empty
        link.resume_reading()
        await async_until(lambda: db._transport.windows.are_empty)


@pytest.mark.long
@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("keys_per_call", [1, 50])
async def test_replies_that_exceed_what_a_server_buffers_arrive_over_a_slow_link(
    shared_cluster, monkeypatch, direct, keys_per_call
):
    """The server then refuses requests at their deadline. The simulation has no full buffers."""
    receive, value = _ChannelProtocol.data_received, bytes(400_000)

    def receive_slowly(wire, data):
        receive(wire, data)
        if wire.open:
            wire._transport.pause_reading()
            asyncio.get_running_loop().call_later(len(data) / 25e6, wire._transport.resume_reading)

    async def read(keys):
        values = (await db.get_many(keys)).values() if keys_per_call > 1 else [await db.get(*keys)]
        return all(each == value for each in values)

    keyspace, keys = shared_cluster.new_keyspace(), [f"{{one}}{number}" for number in range(50)]
    async with AsyncClient(shared_cluster.address, keyspace=keyspace, direct=direct, timeout=2) as db:
        for key in keys:
            await db.put(key, value, timeout=60)
        monkeypatch.setattr(_ChannelProtocol, "data_received", receive_slowly)
        assert all(await asyncio.gather(*map(read, batched(10 * keys, keys_per_call, strict=True))))
    assert "slow_reader_closed" not in shared_cluster.logs()


async def test_batches_that_repeat_their_keys_share_a_window(db):
    """With a window for each key, nothing would limit their sum."""
    async with db:
        await asyncio.gather(*(db.put_many({f"key:{number % 20}": "", "last": ""}) for number in range(BURST)))
        assert [name for name in db._transport.windows.by_name if isinstance(name.obstacle, bytes)] == []


async def test_functions_may_wait_for_each_other_and_nest(db):
    barrier = asyncio.Barrier(BURST)

    async def inner(tx, number):
        tx.put(f"inner:{number}", "")

    async def outer(tx, number, is_first):
        await tx.get(f"outer:{number}")
        if next(is_first, False):
            await barrier.wait()
        await db.transact(inner, number)

    async with db:
        await asyncio.gather(*(db.transact(outer, number, iter([True])) for number in range(BURST)))
        assert await db.count(prefix="inner:") == BURST
    assert db._transport.windows.are_empty


@pytest.mark.parametrize("name", ["get", "put", "put_many", "scan", "count", "transact"])
async def test_calls_that_are_cancelled_at_any_step_leave_no_permit_taken(db, name):
    start = (CALLS | ON_ONE_KEY)[name]
    async with db:
        await start(db)
        db._transport.windows.free_bytes = 0  # as in a burst
        calls = [asyncio.ensure_future(start(db)) for _ in range(BURST)]
        for call in calls[::2] + calls[1::2]:
            call.cancel()
            await asyncio.sleep(0)
        await asyncio.wait(calls)
        assert all(call.cancelled() or not call.exception() for call in calls)
        await async_until(lambda: db._transport.windows.are_empty)
        await start(db)


async def test_closing_ends_the_calls_that_wait(db):
    await db.ping()
    calls = asyncio.gather(*(db.count() for _ in range(BURST)), return_exceptions=True)
    await asyncio.sleep(0)
    await db.close()
    assert {type(result) for result in await calls} - {int} == {ClientClosed}


async def test_a_call_that_gets_its_turn_after_the_close_opens_no_connection(db):
    await db.ping()
    nodes = db._transport._nodes
    await nodes._fetch_routes(db._transport._peer)
    await db.close()
    for node, channel in nodes._known[1].items():
        assert nodes.channel_to(node) is None and not channel.started
    assert nodes.has_routes


async def test_a_call_from_another_loop_is_refused_and_leaves_no_window_behind(db):
    async with db:
        await db.ping()
        with pytest.raises(InvalidArgument, match="another event loop"):
            await asyncio.to_thread(asyncio.run, db.count())
        assert [name.kind for name in db._transport.windows.by_name] == ["PING"]


def test_functions_with_one_decorator_have_different_origins():
    def logged(function):
        return wraps(function)(lambda tx: function(tx))

    assert origin_of(logged(put_in)) == origin_of(partial(logged(put_in))) != origin_of(logged(read_twice))


def test_a_block_has_its_origin_also_behind_a_wrapper(db):
    def wrapped():  # as with tracing
        return db.transaction()

    def first():
        return aiter(wrapped())

    def second():
        return aiter(wrapped())

    assert first()._retries.origin == first()._retries.origin != second()._retries.origin


@pytest.mark.parametrize(
    ("queue_timeout_s", "says"),
    [(0, "the key b'key' behind calls.*cluster status"), (2, "waited 2 s for its turn.*longer `queue_timeout`")],
)
def test_a_call_that_gets_no_turn_for_a_key_is_not_repeated(queue_timeout_s, says):
    """Its wait was no part of its timeout, so it would have time to ask again."""
    retries = Retries(ClusterBackend(bytes(24), Limits(), 1), Limits(), 1, lambda: 0)
    retries.restart_timeout()
    with pytest.raises(TransactionConflict, match=says):
        retries.require_time_after(retries.timed_out_on(b"key", queue_timeout_s))


async def test_reservations_without_an_answer_delay_others_only_for_a_while(db):
    """They may wait for a frozen node, which the last one does not need."""
    sent = []

    async def send(claim, _):
        sent.append(claim.exclusive)
        if claim.exclusive != [b"both"]:
            await asyncio.Event().wait()

    def reserve(*keys):
        retries = Retries(ClusterBackend(bytes(24), Limits(), NEVER_S), Limits(), NEVER_S, window.now)
        retries.obstacle["key"] = keys[0]
        claim = ClaimRequest(ClaimKind.RESERVATION, bytes(24), [], [], [*keys], [], lease_ms=300)
        return asyncio.ensure_future(QueuedTransaction(lambda: db._transport.windows, send, retries)(claim, NEVER_S))

    stuck = reserve(b"both", b"frozen")
    await asyncio.wait_for(reserve(b"both"), 10)
    assert sent == [[b"both", b"frozen"], [b"both"]]
    stuck.cancel()
    await async_until(lambda: db._transport.windows.are_empty)


async def test_the_queue_timeout_behind_a_reservation_that_clashes_is_a_conflict(db):
    async def send(claim, _):
        await asyncio.Event().wait()

    def reserve():
        retries = Retries(ClusterBackend(bytes(24), Limits(), NEVER_S), Limits(), NEVER_S, window.now)
        retries.obstacle["key"] = b"key"
        claim = ClaimRequest(ClaimKind.RESERVATION, bytes(24), [], [], [b"key"], [], lease_ms=1000 * NEVER_S)
        return asyncio.ensure_future(QueuedTransaction(lambda: db._transport.windows, send, retries)(claim, NEVER_S))

    db._transport.windows.queue_timeout_s = 0.01
    first = reserve()
    with pytest.raises(TransactionConflict, match="for its turn on the key b'key'"):
        await reserve()
    first.cancel()


@pytest.fixture
def conflict_after_a_timeout():
    """Run the next attempt of a call in a burst. It reads some keys, and conflicts on the last."""
    now, backend = [0], Mock(release=tuple, reserve=lambda *_: (yield from ()) or True)
    retries = Retries(backend, Limits(), 1, lambda: now[0], lambda: Mock(footprint=Footprint(10), has_ended=True))
    retries.is_in_burst = True

    def run(*keys, writes):
        with pytest.raises(StopIteration) as begun:
            next(retries.begin())
        attempt, now[0] = begun.value.value, now[0] + 1
        attempt.footprint.add_reads(dict.fromkeys(keys, 1))
        attempt.footprint.add_writes({keys[-1]: DELETION} if writes else {})
        attempt.conflict = changed(keys[-1])
        list(retries.end(None))

    return run


def test_in_a_burst_only_conflicts_on_keys_that_were_not_reserved_restart_the_timeout(conflict_after_a_timeout):
    for keys in [b"a"], [b"a", b"b"], [b"a", b"b", b"c"]:
        conflict_after_a_timeout(*keys, writes=False)
        conflict_after_a_timeout(*keys, writes=True)
    with pytest.raises(TransactionConflict, match="7 attempts"):
        conflict_after_a_timeout(b"c", b"b", b"a", writes=True)


def test_in_a_burst_a_call_that_uses_another_key_in_each_attempt_still_times_out(conflict_after_a_timeout):
    for second in range(4):
        conflict_after_a_timeout(b"hits:%d" % second, writes=True)
    with pytest.raises(TransactionConflict, match="5 attempts"):
        conflict_after_a_timeout(b"hits:4", writes=True)


def test_a_check_that_outlasts_its_lease_is_no_conflict():
    now = [0]
    retries = Retries(ClusterBackend(bytes(24), Limits(), 1), Limits(), 1, lambda: now[0])
    retries.restart_timeout()
    now[0] = 2
    with pytest.raises(Overloaded, match="too busy"):
        retries.require_time_after(TransactionConflict("", detail={"key": b"key", "is_late": True}))
    with pytest.raises(TransactionConflict, match="home=True"):
        retries.require_time_after(TransactionConflict("", detail={"key": b"key", "is_late": False}))


@pytest.mark.parametrize("seconds", [-1, "30", True, False, float("nan"), float("inf")])
def test_a_wrong_queue_timeout_is_refused(seconds):
    with pytest.raises(InvalidArgument, match="queue_timeout must be"):
        AsyncClient("127.0.0.1:1", queue_timeout=seconds)


def test_the_argument_overrides_the_queue_timeout_of_a_url():
    url = "shardkv://127.0.0.1:1?queue_timeout=1m"
    assert AsyncClient(url)._transport.windows.queue_timeout_s == 60
    assert AsyncClient(url, queue_timeout=0)._transport.windows.queue_timeout_s == 0
    Client(url).close()  # programs share their URL, and no call of a thread waits in a window
