"""Mistakes in a transaction's function do no harm, and similar correct functions keep working."""

import asyncio
import itertools
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import make_dataclass
from functools import partial
from unittest.mock import AsyncMock, create_autospec

import pytest

from shardkv import (
    AsyncClient,
    AsyncTransaction,
    AsyncTransactionQueue,
    AsyncTransactionTable,
    ConditionFailed,
    InvalidArgument,
    Table,
)

NOTES = Table("notes", make_dataclass("Note", [("id", int), ("text", str)]), key="id", indexes={"by_text": "text"})


def async_client(cluster):
    return AsyncClient(cluster.address, keyspace=cluster.new_keyspace(shards=1), timeout=60, codec="json")


@pytest.mark.parametrize("mock_of", [AsyncMock, partial(create_autospec, instance=True)], ids=["spec", "autospec"])
@pytest.mark.parametrize(
    ("kind", "method"), [(AsyncTransaction, "get"), (AsyncTransactionTable, "put"), (AsyncTransactionQueue, "finish")]
)
async def test_a_mock_of_a_checked_call_can_be_awaited(mock_of, kind, method):
    call = getattr(mock_of(spec=kind), method)
    await call("argument")
    call.assert_awaited_once_with("argument")


async def test_a_missing_await_writes_nothing(shared_cluster):
    async def function(tx, slip):
        tx.put("order", "placed")
        slip(tx)

    slips = {
        "incr": lambda tx: tx.incr("stock", -1),
        "pop": lambda tx: tx.pop("stock"),
        "expire": lambda tx: tx.expire("stock", 5),
        "persist": lambda tx: asyncio.ensure_future(tx.persist("stock")).add_done_callback(asyncio.Task.exception),
        "delete_range": lambda tx: tx.delete_range(prefix="s"),
        "exists": lambda tx: tx.exists("nothing") and tx.delete("stock"),
    }
    async with async_client(shared_cluster) as db:
        await db.put("stock", 5)
        for name, slip in slips.items():
            with pytest.raises(InvalidArgument, match=rf"tx\.{name}\(\) was not awaited"):
                await db.transact(function, slip)
        with pytest.raises(InvalidArgument, match="was not awaited"):
            async for attempt in db.transaction():
                async with attempt as tx:
                    tx.incr("stock")
        assert await db.get_many(["order", "stock"]) == {"order": None, "stock": 5}


async def test_calls_may_be_gathered_or_cancelled(shared_cluster):
    async def function(tx):
        await asyncio.gather(tx.incr("a"), asyncio.create_task(tx.incr("b")))
        asyncio.create_task(tx.incr("c")).cancel()

    async with async_client(shared_cluster) as db:
        await db.transact(function)
        assert await db.get_many(["a", "b", "c"]) == {"a": 1, "b": 1, "c": None}


async def test_gathered_reads_do_not_each_check_all_others(shared_cluster):
    async def send_and_count(request, timeout_s):
        sent_keys.append(len(getattr(request, "keys", ())))
        return await send(request, timeout_s)

    async def function(tx):
        return await asyncio.gather(*map(tx.get, keys))

    keys, sent_keys = [f"key:{number}" for number in range(400)], []
    async with async_client(shared_cluster) as db:
        await db.put_many(dict.fromkeys(keys, 1))
        send, db._send = db._send, send_and_count
        assert await db.transact(function) == [1] * len(keys)
    assert sum(sent_keys) < len(keys) ** 2 / 8


def put_one(tx, key):
    tx.put(key, 1)


@pytest.mark.parametrize(
    "lazy",
    [
        lambda tx: map(tx.put, ["a"], [1], strict=False),
        lambda tx: filter(lambda key: tx.put(key, 1), ["a"]),
        lambda tx: enumerate(map(partial(put_one, tx), ["a"])),
        lambda tx: itertools.starmap(put_one, [(tx, "a")]),
        lambda tx: itertools.chain([0], (tx.put(key, 1) for key in "a")),
        lambda tx: tx.scan(prefix="e"),
        lambda tx: enumerate(tx.get_range("a", "z")),
        lambda tx: (1, {"rows": tx.scan()}),
        lambda tx: tx.table(NOTES).scan(),
        lambda tx: tx.table(NOTES).index("by_text").scan(limit=1),
        lambda tx: map(tx.table(NOTES).get, [1]),
        lambda tx: {"notes": (notes.get(1) for notes in [tx.table(NOTES)])},
        lambda tx: enumerate(mail.put(1) for mail in [tx.queue("mail")]),
        lambda tx: make_dataclass("Cart", ["items"], slots=True)(tx.scan()),
    ],
)
def test_a_lazy_iterator_that_uses_the_transaction_is_refused(db, lazy):
    with pytest.raises(InvalidArgument, match="would run too late"):
        db.transact(lambda tx: (tx.put("early", 1), lazy(tx))[1])
    assert db.count() == 0


def test_a_scan_that_no_longer_needs_the_transaction_is_a_result(db):
    def after_first(scan):
        next(scan)
        return scan

    db.table(NOTES).put_many(NOTES.record_type(number, "") for number in range(3))
    assert len([*db.transact(lambda tx: after_first(tx.scan(prefix="notes:a")))]) == 2
    assert len([*db.transact(lambda tx: after_first(tx.table(NOTES).scan(limit=2)))]) == 1
    assert len([*db.transact(lambda tx: db.table(NOTES).scan())]) == 3


def test_a_function_that_has_committed_is_not_told_that_nothing_was_written(db):
    db.transact(lambda tx: (tx.add("sold"), tx.scan(), tx.commit()))
    assert db.get("sold") == 1


def test_other_iterators_are_results(db):
    assert list(db.transact(lambda tx: map(str, [tx.incr("n")]))) == ["1"]
    assert next(db.transact(lambda tx: itertools.count(tx.incr("n")))) == 2


@pytest.mark.parametrize(
    "charge",
    [
        lambda db: db.transact(lambda tx: tx.put("balance", tx.get("balance") - 10)),
        lambda db: db.incr("balance", -10),
        lambda db: db.put(b"balance", db.get("balance") - 10),
        lambda db: db.put_many({"balance": db.get("balance") - 10}),
    ],
)
def test_a_function_that_conflicts_with_its_inner_write_makes_it_once(db, charge):
    def order(tx):
        if tx.get("balance") >= 10:
            charge(db)
            tx.put("order", "paid")

    db.put("balance", 100)
    with pytest.raises(InvalidArgument, match=r"conflicts with itself.*'balance'"):
        db.transact(order, timeout=60)
    assert db.get_many(["balance", "order"]) == {"balance": 90, "order": None}
    assert db.incr("balance") == 91


@pytest.mark.parametrize("take", [lambda db, key: db.pop(key), lambda db, _: db.delete_range(prefix="job", limit=1)])
def test_a_function_does_not_drain_the_range_that_it_reads(db, take):
    def function(tx):
        take(db, next(tx.scan(prefix="job", keys_only=True)))
        tx.add("taken")

    db.put_many({f"job:{number}": 0 for number in range(5)})
    with pytest.raises(InvalidArgument, match="conflicts with itself"):
        db.transact(function, timeout=60)
    assert db.count() == 4


def test_inner_writes_that_come_to_an_end_keep_working(db):
    def function(tx):
        db.incr("runs")
        tx.get_many(["created", "stale"])
        with suppress(ConditionFailed):
            db.put("created", 1, if_absent=True)
        db.delete("stale")
        tx.put("result", 1)

    db.put("stale", 1)
    db.transact(function, timeout=60)
    assert db.get_many(["runs", "result"]) == {"runs": 2, "result": 1}


def test_another_thread_may_write_in_every_attempt(db):
    def function(tx):
        if tx.incr("n") < 20:
            pool.submit(db.incr, "n", 10).result()

    with ThreadPoolExecutor(1) as pool:
        db.transact(function, timeout=60)
    assert db.get("n") == 21


async def test_tasks_of_the_function_count_as_it_but_other_tasks_and_keyspaces_do_not(shared_cluster):
    async def function(tx, write):
        if await tx.incr("n") < 20:
            await write()

    async def write_on_request():
        while True:
            (await requests.get()).set_result(await db.incr("n", 10))

    async def request():
        requests.put_nowait(done := asyncio.Future())
        await other.incr("n")
        await done

    async with async_client(shared_cluster) as db, async_client(shared_cluster) as other:
        requests = asyncio.Queue()
        writer = asyncio.create_task(write_on_request())
        await db.transact(function, request)
        writer.cancel()
        assert await db.pop("n") == 21
        with pytest.raises(InvalidArgument, match="conflicts with itself"):
            await db.transact(function, lambda: asyncio.gather(db.incr("n")))
        assert await db.get("n") == 1


def test_put_keeps_a_ttl(db):
    def function(tx):
        tx.put("session", 2, keep_ttl=True)
        tx.add("session", 10)
        tx.put("new", 1, keep_ttl=True)

    db.put("session", 0, ttl=10**6)
    version = db.put("session", 1, keep_ttl=True)
    assert db.get("session", with_version=True) == (1, version)
    with pytest.raises(ConditionFailed):
        db.put("session", 9, keep_ttl=True, if_absent=True)
    with pytest.raises(InvalidArgument, match="not both"):
        db.put("session", 9, keep_ttl=True, ttl=5)
    db.transact(function)
    assert db.get("session") == 12 and 10**5 < db.ttl("session") <= 10**6 and db.ttl("new") == math.inf
