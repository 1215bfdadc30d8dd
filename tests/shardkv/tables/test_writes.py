"""Puts and deletes keep the indexes in step, through every kind of client."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from shardkv import (
    AsyncClient,
    BatchTooLarge,
    Client,
    ClientClosed,
    ConditionFailed,
    InvalidArgument,
    KeyTooLarge,
    Table,
    UniqueViolation,
)
from shardkv.topology.tokens import hash_token
from shardkv.wire.frames import WANT_NO_VALUES, Read
from shardkv_node.engine import Engine
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order, numbers


def entries(db):
    return [key for key in db.scan(prefix="orders:!", keys_only=True) if key != b"orders:!definition"]


def test_a_unique_value_has_one_holder_until_it_is_given_up(engine):
    orders = engine.table(ORDERS)
    orders.put_many([Order("ann", 1, invoice="A"), Order("ann", 2), Order("ann", 3)])
    orders.put(Order("ann", 1, "sent", invoice="A"))
    before = list(engine.scan())
    with pytest.raises(UniqueViolation, match=r"\('bob', 1\) and \('ann', 1\)") as caught:
        orders.put(Order("bob", 1, invoice="A"))
    with pytest.raises(UniqueViolation):
        orders.put_many([Order("bob", 1, invoice="B"), Order("bob", 2, invoice="B")])
    with pytest.raises(ConditionFailed, match="already has"):
        orders.put(Order("ann", 2, "sent"), if_absent=True)
    assert caught.value.detail == {"table": "orders", "index": "invoice", "key": b"orders:ann#a1#"}
    assert list(engine.scan()) == before
    assert numbers(orders.index("invoice").scan(None)) == [2, 3]
    orders.put_many([Order("ann", 1), Order("bob", 1, invoice="A")])
    assert orders.index("invoice").get("A").customer == "bob"
    engine.delete("orders:bob#a1#")
    orders.put(Order("ann", 2, invoice="A"))


@pytest.mark.blocking_only
def test_a_transaction_sees_its_writes_and_can_commit_after_a_refusal(engine):
    def work(tx):
        orders = tx.table(ORDERS)
        orders.put(Order("ann", 1, invoice="A"))
        with pytest.raises(UniqueViolation):
            orders.put(Order("ann", 2, invoice="A"))
        with pytest.raises(KeyTooLarge):
            orders.put(Order("ann", 3, "x" * 70_000))
        orders.put(Order("ann", 4))
        orders.put(Order("ann", 4, "sent"))
        return numbers(orders.index("by_state").scan("open"))

    assert engine.transact(work) == [1]
    assert numbers(engine.table(ORDERS).index("by_state").scan()) == [1, 4]
    assert engine.transact(lambda tx: [tx.table(ORDERS).delete("ann", number) for number in (1, 2, 4)]) == [1, 0, 1]
    assert entries(engine) == []


@pytest.mark.blocking_only
def test_entries_expire_with_their_record(engine):
    orders = engine.table(ORDERS)

    def ttls():
        return [engine.ttl(key) for key in (b"orders:ann#a1#", *entries(engine))]

    orders.put(Order("ann", 1))
    orders.put(Order("ann", 1), ttl=1000)
    assert ttls() == pytest.approx([1000, 1100, 1100], abs=40)
    orders.put(Order("ann", 1, "sent"), keep_ttl=True)
    assert ttls() == pytest.approx([1000, 1100, 1100], abs=40)
    orders.put(Order("ann", 1, "sent"))
    assert ttls() == [math.inf] * 3
    orders.put(Order("ann", 1, invoice="A"), ttl=0.001)
    while orders.get("ann", 1):
        pass
    assert list(orders.index("by_state").scan()) == []
    assert orders.verify().ok
    orders.put(Order("bob", 1, invoice="A"))


def test_update_changes_only_the_given_fields_and_keeps_the_expiry(engine):
    orders = engine.table(ORDERS)
    orders.put(Order("ann", 1, invoice="A"), ttl=1000)
    orders.put(Order("ann", 2))
    assert engine.transact(lambda tx: tx.table(ORDERS).update("ann", 1, state="sent")) == orders.get("ann", 1)
    assert list(orders.index("by_state").scan("sent")) == [Order("ann", 1, "sent", invoice="A")]
    assert engine.ttl("orders:ann#a1#") <= 1000
    with pytest.raises(UniqueViolation):
        orders.update("ann", 2, invoice="A")
    with pytest.raises(InvalidArgument, match="state"):
        orders.update("ann", 2, state=5)
    assert (orders.update("ann", 3, state="sent"), orders.count(), orders.get("ann", 2)) == (None, 2, Order("ann", 2))


@pytest.mark.blocking_only
def test_the_tag_keeps_the_keys_of_one_customer_in_one_shard(engine):
    tagged = Table("orders", Order, key=KEY, indexes={"own": ("customer", "state")}, tag=True)
    engine.table(tagged).put_many([Order("}", 1), Order("}", 2)])
    keys = [key for key in engine.scan(keys_only=True) if key != b"orders:!definition"]
    assert (len(keys), len({*map(hash_token, keys)})) == (4, 1)


def test_the_codec_of_an_engine_does_not_apply(tmp_path):
    with Engine.open(tmp_path, codec="msgpack") as engine:
        orders = engine.table(ORDERS)
        engine.transact(lambda tx: (tx.table(ORDERS).put(Order("ann", 1)), tx.put("last", [1])))
        assert (list(orders.index("by_state").scan()), engine.get("last")) == ([Order("ann", 1)], [1])


def test_clients_with_any_codec_share_a_table(options):
    with Client(**options) as plain, Client(**options, codec="msgpack", decode_responses=True) as other:
        orders = other.table(ORDERS)
        orders.put(Order("ann", 1))
        other.transact(lambda tx: (tx.table(ORDERS).put(Order("ann", 2)), tx.put("last", [2])))
        assert numbers(plain.table(ORDERS).scan()) == numbers(orders.index("by_state").page("open").items) == [1, 2]
        assert plain.get("orders:ann#a1#").startswith(b'{"customer":"ann",')
        assert other.get("last") == [2]
    with pytest.raises(ClientClosed):
        orders.get("ann", 1)


def test_of_racing_threads_one_gets_a_unique_value(options):
    def claim(number):
        with suppress(UniqueViolation):
            db.table(ORDERS).put(Order("ann", number, invoice="A"))
            return number

    with Client(**options, timeout=60) as db, ThreadPoolExecutor(6) as pool:
        winners = [number for number in pool.map(claim, range(1, 7)) if number]
        assert winners == numbers(db.table(ORDERS).scan()) == [db.table(ORDERS).index("invoice").get("A").number]
        assert db.table(ORDERS).verify().ok


async def test_asyncio_refuses_a_missing_await_and_duplicates_from_tasks_of_one_transaction(options):
    async def forget(tx):
        tx.put("other", "")
        tx.table(ORDERS).put(Order("ann", 1))

    async def race(tx):
        puts = [tx.table(ORDERS).put(Order("ann", number, "sent", invoice="A")) for number in (1, 2)]
        return await asyncio.gather(*puts, return_exceptions=True)

    async with AsyncClient(**options) as db:
        with pytest.raises(InvalidArgument, match=r"tx.table\(...\).put\(\) was not awaited"):
            await db.transact(forget)
        assert await db.count() == 0
        # Each put then waits for its old entry, between its check and its write.
        await db.table(ORDERS).put_many(Order("ann", number, invoice=str(number)) for number in (1, 2))
        assert [type(result) for result in await db.transact(race)] == [type(None), UniqueViolation]
        assert [order.number async for order in db.table(ORDERS).index("by_state").scan("sent")] == [1]
        assert (await db.table(ORDERS).verify()).ok


async def test_a_watch_reports_records_and_keeps_to_its_query(options):
    async with AsyncClient(**options, codec="json") as db:
        orders = db.table(Table("orders", Order, key=KEY, indexes=INDEXES, tag=True))
        await orders.put(Order("Ann Lee", 1))
        async with orders.watch("Ann Lee", initial=True) as watch:
            events = [await anext(watch), await anext(watch)]
            await orders.put(Order("bob", 2))
            await orders.delete("Ann Lee", 1)
            events.append(await anext(watch))
        assert [(event.kind, event.key, event.value) for event in events] == [
            ("put", ("Ann Lee", 1), Order("Ann Lee", 1)),
            ("ready", None, None),
            ("delete", ("Ann Lee", 1), None),
        ]
        with pytest.raises(InvalidArgument):
            await orders.watch("bob", cursor=watch.cursor)


def test_a_watch_of_a_whole_table_leaves_out_its_other_keys(options):
    with Client(**options) as db, db.table(ORDERS).watch() as watch:
        db.table(ORDERS).put(Order("", 1))
        watch.catch_up()
        events = []
        while not watch.is_caught_up:
            events += watch.poll()
        assert [event.key for event in events] == [("", 1)]


@pytest.mark.blocking_only
def test_put_many_in_a_transaction_stores_all_records_or_none(engine):
    def function(tx):
        orders = tx.table(ORDERS)
        orders.put_many([Order("ann", 1, "sent"), Order("bob", 1, invoice="A")], ttl=600)
        before = list(tx.scan())
        with pytest.raises(UniqueViolation):
            orders.put_many([Order("ann", 1, invoice="B"), Order("bob", 2, invoice="B")])
        with pytest.raises(InvalidArgument, match="list of records"):
            orders.put_many(Order("bob", 2))
        orders.put_many([])
        assert list(tx.scan()) == before
        tx.delete(*map(str, range(9970)))
        with pytest.raises(BatchTooLarge):
            orders.put_many(Order("ann", number) for number in range(1, 12))

    orders = engine.table(ORDERS)
    orders.put(Order("ann", 1, invoice="A"))
    engine.transact(function)
    assert list(orders.scan()) == [Order("ann", 1, "sent"), Order("bob", 1, invoice="A")]
    assert orders.index("invoice").get("A").customer == "bob"
    assert len(entries(engine)) == 4
    assert 0 < engine.ttl("orders:bob#a1#") <= 600


@pytest.mark.parametrize("count", [3, 30])
def test_the_reads_of_a_table_in_a_transaction_do_not_grow_with_its_records(options, count):
    def reads_of(call):
        sent.clear()
        db.transact(lambda tx: call(tx.table(ORDERS)))
        return sum(isinstance(request, Read) and not request.want & WANT_NO_VALUES for request in sent)

    def records(state, series):
        return [Order("ann", number, state, invoice=f"{series}{number}") for number in range(count)]

    with Client(**options, timeout=60) as db:
        sent, send = [], db._send
        db._send = lambda request, timeout_s: sent.append(request) or send(request, timeout_s)
        assert reads_of(lambda orders: orders.put_many(records("open", "A"))) == 1
        assert reads_of(lambda orders: orders.put_many(records("sent", "A"))) == 1
        assert reads_of(lambda orders: orders.put_many(records("sent", "B"))) == 2
        assert reads_of(lambda orders: orders.get_many([("ann", number) for number in range(count)])) == 1
        assert list(db.table(ORDERS).index("by_state").scan("sent")) == records("sent", "B")
        assert reads_of(lambda orders: orders.update("ann", 1, state="paid")) == 1
        assert reads_of(lambda orders: orders.update("ann", 1, invoice="C")) == 2
