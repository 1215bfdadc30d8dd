"""A table of format 1 becomes one of format 2 while it is read and written."""

import json
from dataclasses import dataclass, replace

import pytest

from shardkv import Client, KeyTooLarge, Table, TableMismatch
from shardkv.limits import DEFAULT_LIMITS
from shardkv.tables.blocking import steps
from tests.shardkv.tables.shop import INDEXES, KEY, Order, numbers
from tests.worlds.table_formats import empty_format_1

pytestmark = pytest.mark.blocking_only  # their `progress` functions use the table, and they shrink blocking steps

DECLARED = Table("orders", Order, key=KEY, indexes=INDEXES, unique={"invoice": "invoice"})


class Interrupted(Exception):
    pass


@pytest.fixture
def orders(engine, monkeypatch):
    monkeypatch.setattr(steps, "STEP_KEYS", 4)
    engine.put_many(empty_format_1(DECLARED))
    table = engine.table(DECLARED)
    table.put_many(Order("ann", number, invoice=str(number) if number % 2 else None) for number in range(10))
    return table


def definition(engine):
    return json.loads(engine.get("orders:!definition"))


def paged(index, **options):
    items, token = [], ""
    while token is not None:
        page = index.page(limit=3, after=token, **options)
        items, token = items + page.items, page.next
    return sorted(numbers(items))


def test_each_step_of_an_upgrade_leaves_a_right_table_and_resumes(engine, orders):
    by_state = orders.index("by_state")
    token = by_state.page(limit=3).next
    seen = set()

    def check_and_interrupt(step):
        state = definition(engine)["indexes"]["by_state"]["layout"], step.phase, step.done
        if state not in seen:
            seen.add(state)
            orders.update("ann", 8, state="paid" if len(seen) % 2 else "sent")
            assert paged(by_state) == paged(by_state, reverse=True) == paged(orders.index("invoice")) == [*range(10)]
            assert (by_state.count(), numbers(by_state.page(limit=2, after=token).items)) == (10, [3, 4])
            assert orders.verify().found == 0
            if not step.done:
                raise Interrupted

    for _ in range(2):
        with pytest.raises(Interrupted):
            orders.upgrade(progress=check_and_interrupt)
    assert orders.upgrade(progress=check_and_interrupt) and not orders.upgrade(progress=pytest.fail)
    assert {layout for layout, *_ in seen} == {"both", "moved"}
    assert definition(engine)["format"] == 2 and orders.verify() == type(orders.verify())(records=10)
    assert [key.endswith(b"}") for key in engine.scan(prefix="orders:!by_state:", keys_only=True)] == [True] * 10


def test_an_index_that_is_being_added_is_upgraded_too(engine, orders):
    newer = engine.table(Table("orders", Order, key=KEY, indexes={"by_time": "placed"}))
    newer.add_index("by_time", progress=lambda step: step[:2] == ("records", 4) and orders.upgrade())
    assert {index["layout"] for index in definition(engine)["indexes"].values()} == {"local"}
    assert newer.index("by_time").count() == 10 and newer.verify().found == 0


def test_an_upgrade_names_a_record_whose_entry_would_be_too_long(orders):
    long = Order("bob", 1, "x" * (DEFAULT_LIMITS.key_bytes_max - 60))
    orders.put(long)
    with pytest.raises(KeyTooLarge, match="orders:bob#a1#"):
        orders.upgrade()
    assert orders.index("by_state").count() == 11
    orders.put(replace(long, state="open"))
    assert orders.upgrade() and orders.verify().found == 0


def test_format_1_refuses_an_index_that_it_cannot_store(engine, orders):
    folded = {"by_name": "casefold(customer)"}
    newer = engine.table(Table("orders", Order, key=KEY, indexes=folded))
    with pytest.raises(TableMismatch, match=r"Call upgrade\(\)"):
        newer.add_index("by_name")
    newer.upgrade()
    newer.add_index("by_name")
    assert newer.index("by_name").count("ANN") == 10


def test_an_upgrade_keeps_the_entries_of_a_record_whose_key_is_misread(engine, orders):
    @dataclass
    class Shouted(Order):
        def __post_init__(self):
            self.customer = self.customer.upper()

    assert engine.table(Table("orders", Shouted, key=KEY, indexes=INDEXES)).upgrade()
    assert orders.index("by_state").count() == 10


def test_an_upgrade_resumes_from_a_stored_format_2_without_fences(engine, orders):
    engine.put("orders:!definition", json.dumps(definition(engine) | {"format": 2, "stamp": None}))
    assert orders.upgrade() and definition(engine)["stamp"] and orders.verify().ok
    assert orders.index("by_state").count() == 10


def test_a_drop_resumes_from_a_stored_hidden_index(engine, orders):
    stored = definition(engine)
    stored["indexes"]["by_state"]["state"] = "hidden"
    engine.put("orders:!definition", json.dumps(stored))
    assert orders.drop_index("by_state") and not engine.count(prefix="orders:!by_state:")


@pytest.mark.parametrize("lost", ["orders:", "orders:!definition"])
def test_a_new_definition_has_format_2(options, lost):
    with Client(**options, timeout=60) as db:
        db.put_many(empty_format_1(DECLARED))
        orders = db.table(DECLARED)
        orders.put(Order("ann", 1))
        db.delete_range(prefix=lost)
        orders.put(Order("ann", 2))
        orders.add_indexes()
        assert definition(db)["format"] == 2 and orders.verify().found == 0
        assert db.count(prefix="orders:!by_state:") == orders.count()
