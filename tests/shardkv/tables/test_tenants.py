"""Deleting and verifying the records that share leading values of their key."""

from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from shardkv import BatchTooLarge, Client, InvalidArgument, Table
from shardkv.limits import Limits
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order, numbers

STORED = [Order(name, number, invoice=f"{name}{number}") for name in ("ann", "anna", "bob") for number in range(3)]


@pytest.fixture(params=[False, True], ids=["no tag", "tag"])
def orders(request, engine):
    indexes = INDEXES | {"own": ("customer", "state")}
    table = Table("orders", Order, key=KEY, indexes=indexes, unique={"invoice": "invoice"}, tag=request.param)
    engine.table(table).put_many(STORED)
    return engine.table(table)


def key_of(engine, customer, number):
    return next(
        key
        for key in (f"orders:{each}a{number}#" for each in (f"{customer}#", f"{{{customer}#}}"))
        if engine.exists(key)
    )


def test_delete_many_counts_each_stored_record_once(orders):
    assert orders.delete_many([("ann", 0), ("bob", 2), ("ann", 0), ("cy", 1)]) == 2
    assert orders.delete_many([]) == 0
    for wrong in ("ann", [("ann", 1), ("ann",)], [("ann", 1), ("ann", "2")]):
        with pytest.raises(InvalidArgument):
            orders.delete_many(wrong)
    assert [*orders.scan()] == STORED[1:-1] and orders.verify().ok


def test_delete_range_deletes_what_count_counts(engine, orders):
    damaged = key_of(engine, "ann", 1)
    orders.delete("ann", 1)
    engine.put_many({damaged: "no JSON", (foreign := damaged + "notes"): "stays"})
    reports = []
    assert orders.delete_range("ann", progress=reports.append) == 3 and reports[-1].done == reports[-1].total
    assert orders.delete_range("bob", start=1) == 2
    assert [orders.delete_range(*values) for values in (("ann",), (None,), ("anna", 0))] == [0, 0, 1]
    assert [*orders.scan()] == STORED[4:7] and engine.exists(foreign) and orders.verify().ok


@pytest.mark.parametrize("bounds", [{}, {"prefix": ""}, {"start": None}, {"start": ""}])
def test_delete_range_refuses_to_delete_everything(orders, bounds):
    with pytest.raises(InvalidArgument, match=r"call drop\(\)"):
        orders.delete_range(**bounds)
    assert orders.count() == len(STORED)


def test_a_transaction_deletes_its_own_records_too(engine):
    def replace_all(tx):
        orders = tx.table(ORDERS)
        orders.put(Order("ann", 7))
        deleted = orders.delete_range("ann"), orders.delete_many([("bob", 0), ("ann", 0)])
        orders.put(Order("ann", 9, invoice="ann1"))
        return deleted

    engine.table(ORDERS).put_many(STORED)
    assert engine.transact(replace_all) == (4, 1)
    assert numbers(engine.table(ORDERS).scan("ann")) == [9] and engine.table(ORDERS).verify().ok


def test_only_delete_range_takes_more_records_than_a_transaction(options):
    with Client(**options, limits=Limits(operations_max=100), timeout=60) as db:
        orders = db.table(ORDERS)
        orders.load(Order("ann", number) for number in range(60))
        with pytest.raises(BatchTooLarge, match="delete_range"):
            orders.delete_many([("ann", number) for number in range(60)])
        assert orders.delete_range("ann") == 60 and db.count(prefix="orders:!by_state") == 0


def test_delete_range_is_refused_while_lost_records_may_return(engine, orders, monkeypatch):
    async def has_loss(*_):
        return True

    store = getattr(engine, "_target", engine)
    monkeypatch.setattr(type(store), "_has_loss", (lambda *_: True) if store is engine else has_loss)
    with pytest.raises(InvalidArgument, match="has lost data"):
        orders.delete_range("ann")
    with pytest.raises(InvalidArgument, match="has lost data"):
        engine.transact(lambda tx: tx.table(orders._declaration).delete_range("ann"))
    assert orders.count("ann") == 3


def test_a_time_without_a_zone_deletes_no_other_hours(engine):
    @dataclass
    class Reading:
        at: datetime

    readings = engine.table(Table("readings", Reading, key="at"))
    readings.put(Reading(datetime(2027, 1, 1, tzinfo=UTC)))
    with pytest.raises(InvalidArgument, match="zone"):
        readings.delete_range(stop=datetime(2027, 1, 2))
    assert readings.count() == 1


def test_verify_finds_and_repairs_only_the_problems_of_its_records(engine, orders):
    for customer in ("ann", "anna"):
        engine.delete(key_of(engine, customer, 0))
        engine.delete(f"orders:!invoice:{customer}1#")
    assert sorted(each.kind for each in orders.verify("ann").problems) == ["missing", "stale", "stale", "stale"]
    assert [orders.verify("ann", number).found for number in range(3)] == [3, 1, 0]
    assert orders.verify("bob").ok and orders.verify(None).records == 0
    assert orders.verify("ann", repair=True).repaired == 4
    assert orders.verify().found == orders.verify("anna").found == 4
