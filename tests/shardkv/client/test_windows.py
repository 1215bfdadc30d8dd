"""Calls wait in the asyncio client. The simulation's scenarios/windows.py has the cases that depend on time."""

import asyncio
from dataclasses import dataclass
from functools import partial, wraps

import pytest

from shardkv import AsyncClient, Client, ClientClosed, InvalidArgument, Overloaded, Table, WriteBatch
from shardkv.client.aio import window, windows
from shardkv.client.aio.window import KeyLine, Window
from shardkv.errors import DeadlineExceeded, TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.retries import Retries, origin_of

NEVER_S = 1000
CROWD = 50


@dataclass
class Item:
    name: str


def wait_in(line, rank):
    deadline = asyncio.get_running_loop().time() + NEVER_S
    return asyncio.ensure_future(line.enter(rank, deadline, NEVER_S, has_started=False))


async def test_the_waiters_for_a_key_go_oldest_first(monkeypatch):
    monkeypatch.setattr(window, "KEY_SILENCE_S", NEVER_S)
    line, order = KeyLine(), []
    places = [line.try_enter(0) for _ in range(window.KEY_PLACES)]
    waiters = {wait_in(line, rank): rank for rank in (3, 1, 4, 2)}
    await asyncio.sleep(0)
    while waiters:
        line.leave(places.pop())
        [done], _ = await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        order.append(waiters.pop(done))
        places.append(done.result())
    assert order == [1, 2, 3, 4]


async def test_a_reservation_that_waits_for_its_turn_keeps_its_place():
    line = KeyLine()
    waits_for_another_key, _younger, granted, _ = (line.try_enter(rank) for rank in (1, 3, 2, 4))
    line.note_reserved(granted)
    line.leave(granted)
    assert [bool(line.try_enter(5)) for _ in range(3)] == [True, True, False]
    line.leave(waits_for_another_key)
    assert not line.try_enter(5)


async def test_calls_have_an_order_on_a_loop_with_a_coarse_clock(monkeypatch):
    now, of_client = asyncio.get_running_loop().time(), windows.Windows()
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)
    assert now == of_client.time_of_call() < of_client.time_of_call() < of_client.time_of_call() < now + 0.001


@pytest.mark.parametrize(("silent_s", "error"), [(0.2, Overloaded), (3, DeadlineExceeded)])
async def test_a_short_stall_does_not_turn_a_full_window_into_an_outage(silent_s, error):
    stalled = Window(1, NEVER_S)
    stalled._silences, stalled._answered_at = 5, asyncio.get_running_loop().time() - silent_s
    assert type(windows.QueuedCall(windows.Windows(), timeout_s=5)._refusal(stalled)) is error


@pytest.mark.parametrize(
    ("kind", "left_s", "grows"), [("writes", 4.5, True), ("writes", 0.5, False), ("counts", 4.5, False)]
)
async def test_answers_may_be_slow_while_their_calls_have_time_left(kind, left_s, grows):
    """With many nodes, the throughput depends on how many requests share a frame."""
    size_min, _, delay_share = windows.SHAPES[kind]
    full = Window(size_min, NEVER_S, delay_share)
    usual, *_ = (full.try_enter(0) for _ in range(size_min))
    waiter = wait_in(full, 1)
    await asyncio.sleep(0)
    full.note_answer(usual, bytes, 0.01, 5, 5)
    slow, size = full.try_enter(0), full._size
    full.note_answer(slow, bytes, 0.5, 5, left_s)
    assert full._size > size if grows else full._size < size
    waiter.cancel()


@pytest.mark.parametrize("refusals", [0, 1, 50])
async def test_after_a_servers_refusal_no_request_is_sent_at_its_last_moment(refusals):
    """A server refuses such requests quickly, so the next waiters would follow them, and none would expire."""
    busy = Window(1, NEVER_S)
    place = busy.try_enter(0)
    busy.note_answer(place, bytes, 100, NEVER_S, NEVER_S)
    for _ in range(refusals):
        busy.note_overload(0.01)
    busy.leave(place)
    turn = await busy.enter(0, asyncio.get_running_loop().time() + 150, NEVER_S, has_started=False)
    assert (turn is None) == bool(refusals)


@pytest.mark.parametrize("ticks", range(3))
async def test_a_cancelled_waiter_passes_its_place_on(ticks):
    line = Window(1, NEVER_S)
    place, first, second = line.try_enter(0), wait_in(line, 1), wait_in(line, 2)
    await asyncio.sleep(0)
    line.leave(place)
    for _ in range(ticks):
        await asyncio.sleep(0)
    if not first.cancel():
        line.leave(first.result())
    line.leave(await second)
    assert line.is_empty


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
    "transact": lambda db: db.transact(put_in),
    "overlapping reads": lambda db: db.transact(read_twice),
    "atomic batch": lambda db: db.write(batch()),
    "append": lambda db: db.append("{log}", ""),
    "table": lambda db: db.table(Table("items", Item, key="name")).put(Item("tea")),
    "queue": lambda db: db.queue("jobs").put_many(["a", "b"]),
}


@pytest.fixture
def full(monkeypatch):
    """No window has a place."""
    monkeypatch.setattr(windows, "SHAPES", dict.fromkeys(windows.SHAPES, (0, NEVER_S)))


@pytest.mark.parametrize("name", CALLS)
async def test_a_full_window_refuses_a_call_without_an_effect(db, full, name):
    db._timeout_s = 0.05
    db._run_one = lambda call, timeout, run=db._run_one: run(call, 60)  # single keys, which never wait
    async with db:
        with pytest.raises(Overloaded, match="queue_timeout"):
            await CALLS[name](db)
        assert await db.get("key") is None
    assert db._transport.windows.are_empty


async def test_functions_may_wait_for_each_other_and_nest(db):
    barrier = asyncio.Barrier(CROWD)

    async def inner(tx, number):
        tx.put(f"inner:{number}", "")

    async def outer(tx, number, is_first):
        await tx.get(f"outer:{number}")
        if next(is_first, False):
            await barrier.wait()
        await db.transact(inner, number)

    async with db:
        await asyncio.gather(*(db.transact(outer, number, iter([True])) for number in range(CROWD)))
        assert await db.count(prefix="inner:") == CROWD
    assert db._transport.windows.are_empty


async def test_closing_ends_the_calls_that_wait(db):
    await db.ping()
    calls = asyncio.gather(*(db.count() for _ in range(CROWD)), return_exceptions=True)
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


async def test_a_call_from_another_loop_leaves_no_window_behind():
    async def intrude():
        of_client.running_loop()
        of_client.of("reads", "")

    of_client = windows.Windows()
    of_client.running_loop()
    await asyncio.to_thread(asyncio.run, intrude())
    assert of_client.of("reads", "")._loop is asyncio.get_running_loop()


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


def test_a_call_that_gets_no_turn_for_a_key_is_not_repeated():
    """Its turn is refused a little before its timeout. It would ask again in each tick until then."""
    retries = Retries(ClusterBackend(bytes(24), Limits(), 1), Limits(), 1, lambda: 0)
    retries.restart_timeout()
    with pytest.raises(TransactionConflict, match="last on the key b'key'"):
        retries.require_time_after(retries.timed_out_on(b"key"))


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
