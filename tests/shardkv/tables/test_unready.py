"""A declared unique index admits no duplicate before it is ready."""

from dataclasses import dataclass, replace

import pytest

from shardkv import Client, ConditionFailed, Table, TableMismatch, UniqueViolation
from shardkv.tables.aio import bulk as async_bulk
from shardkv.tables.aio import steps as async_steps
from shardkv.tables.blocking import bulk, steps
from shardkv.tables.definition import parse_definition
from shardkv.tables.untyped import UntypedTable
from tests.shardkv.tables.shop import KEY, ORDERS, Order
from tests.shardkv.tables.users import UNIQUE, User, Validated, open_table

BARE = Table("orders", Order, key=KEY)


def padded(order):
    """Return enough records for the path that writes columns."""
    return [*(Order("pad", number) for number in range(20)), order]


WRITES = {
    "put": lambda db, order: db.table(ORDERS).put(order),
    "insert": lambda db, order: db.table(ORDERS).put(order, if_absent=True),
    "ttl": lambda db, order: db.table(ORDERS).put(order, ttl=600),
    "update": lambda db, order: db.table(ORDERS).update("ann", 0, invoice=order.invoice),
    "put_many": lambda db, order: db.table(ORDERS).put_many(padded(order)),
    "load": lambda db, order: db.table(ORDERS).load(padded(order)),
    "transaction": lambda db, order: db.transact(lambda tx: tx.table(ORDERS).put(order)),
    "transaction of many": lambda db, order: db.transact(lambda tx: tx.table(ORDERS).put_many(padded(order))),
}


@pytest.fixture
def orders(engine, monkeypatch):
    """Records 4 and 5 have the same invoice, so a fill stops after the first four."""
    for module in (steps, async_steps):
        monkeypatch.setattr(module, "STEP_KEYS", 4)
    engine.table(BARE).put_many(Order("ann", number, invoice=invoice) for number, invoice in enumerate("abcdeefg"))
    return engine.table(ORDERS)


def start_filling(orders):
    with pytest.raises(UniqueViolation):
        orders.add_index("invoice")


def test_one_error_names_all_duplicates_and_the_fill_resumes_at_the_first(engine, orders):
    engine.table(BARE).put_many(Order(name, number, invoice=str(number)) for name in "xy" for number in range(11))
    engine.table(BARE).put(Order("z", 1, invoice="e"))
    groups = [[("ann", 4), ("ann", 5), ("z", 1)], *([("x", number), ("y", number)] for number in range(11))]
    with pytest.raises(UniqueViolation, match=r"share 12 values .* \('x', 10\) and \('y', 10\)\.") as raised:
        orders.add_index("invoice")
    assert raised.value.detail["duplicates"] == groups
    for group in groups:
        for key in group[:-1]:  # those that have the entries
            orders.delete(*key)
    orders.add_index("invoice")
    assert orders.verify().ok and orders.index("invoice").get("e").customer == "z"


@pytest.mark.blocking_only
def test_the_error_for_very_many_duplicates_is_bounded(engine, orders, monkeypatch):
    monkeypatch.setattr("shardkv.tables.checks.SHOWN_KEYS_MAX", 3)
    for module in ("checks", "blocking.ddl"):
        monkeypatch.setattr(f"shardkv.tables.{module}.DUPLICATES_MAX", 5)
    engine.table(BARE).put_many(Order("x", number, invoice="e") for number in range(50))
    with pytest.raises(UniqueViolation, match=r"at least 1 value .*\('x', 0\), and 3 more"):
        orders.add_index("invoice")


@pytest.mark.parametrize("write", WRITES)
def test_a_new_value_is_refused_until_the_index_is_added(engine, orders, write):
    before = list(orders.scan())
    for invoice in ("g", "unused"):
        with pytest.raises(TableMismatch, match=r"add_index\('invoice'\).*remove it from the declaration"):
            WRITES[write](engine, Order("bob", 1, invoice=invoice))
    assert list(orders.scan()) == before


@pytest.mark.parametrize("write", WRITES)
def test_an_index_that_is_being_filled_refuses_only_duplicates(engine, orders, write):
    start_filling(orders)
    for invoice in "bg":  # before and after the end of the fill
        with pytest.raises(UniqueViolation):
            WRITES[write](engine, Order("bob", 1, invoice=invoice))
    WRITES[write](engine, Order("bob", 1, invoice="unused"))


def test_an_import_adds_no_duplicate_to_an_index_that_is_being_filled(engine, orders):
    start_filling(orders)
    key = b"orders:!definition"
    untyped = engine.table(UntypedTable("orders", parse_definition(engine.get(key), key)))
    with pytest.raises(UniqueViolation):
        untyped.load([b'{"customer":"bob","number":1,"invoice":"g"}'])
    orders.drop_index("invoice")
    assert untyped.load([b'{"customer":"bob","number":1,"invoice":"g"}']) == 1


@pytest.mark.parametrize("is_filling", [False, True])
def test_writes_that_take_no_value_work(orders, is_filling):
    if is_filling:
        start_filling(orders)
    for number in (4, 5):
        orders.update("ann", number, state="paid")
    orders.load(list(orders.scan()))
    orders.put(Order("bob", 1))
    with pytest.raises(ConditionFailed):
        orders.put(Order("ann", 1, invoice="g"), if_absent=True)
    assert orders.migrate(lambda order: replace(order, state="sent", invoice=order.invoice or "new")) == 9
    assert orders.delete("ann", 6)
    orders.update("ann", 5, invoice=None)
    orders.add_index("invoice")
    assert orders.verify().ok


@pytest.mark.parametrize("number", [4, 5])
def test_a_duplicate_that_stops_the_fill_can_get_another_value(engine, orders, number):
    def hand_over(tx):
        tx.table(ORDERS).update("ann", 7, invoice="h")
        tx.table(ORDERS).update("ann", number, invoice="g")

    start_filling(orders)
    engine.transact(hand_over)
    orders.add_index("invoice")
    assert [order.number for order in orders.index("invoice").scan(start="e")] == [9 - number, 6, number, 7]


@pytest.mark.parametrize("is_filling", [False, True])
@pytest.mark.parametrize(
    "invoices",
    [{0: "g"}, {7: "a"}, {0: "b"}, {1: "a"}, {0: "x", 1: "x"}, {0: "x", 7: "x"}, {4: "x", 7: "e"}],
    ids=str,
)
def test_a_migration_stores_no_duplicate(orders, monkeypatch, is_filling, invoices):
    monkeypatch.setattr(bulk, "MIGRATE_RECORDS", 2)
    monkeypatch.setattr(async_bulk, "MIGRATE_RECORDS", 2)
    if is_filling:
        start_filling(orders)
    for _ in range(2):  # the second call resumes
        with pytest.raises(UniqueViolation, match=rf"\('ann', {max(invoices)}\) and .* call migrate again"):
            orders.migrate(lambda order: replace(order, invoice=invoices.get(order.number, order.invoice)))
    assert orders.get("ann", max(invoices)).invoice == "abcdeefg"[max(invoices)]


def test_a_migration_takes_the_values_that_it_has_freed(orders, monkeypatch):
    monkeypatch.setattr(bulk, "MIGRATE_RECORDS", 2)
    orders.migrate(lambda order: replace(order, invoice="baxcyedz"[order.number]))
    orders.add_index("invoice")
    assert "".join(order.invoice for order in orders.scan()) == "baxcyedz"


@pytest.mark.blocking_only
def test_a_migration_sees_the_steps_of_another_program(orders, monkeypatch):
    def change(order):
        return replace(order, invoice="x") if order.number in (2, 7) else order

    def interrupt(step):
        if step.done == 4:
            raise ZeroDivisionError

    def let_another_make_a_step(step):
        if step.done == 2:
            with pytest.raises(ZeroDivisionError):
                orders.migrate(change, name="x", progress=interrupt)

    monkeypatch.setattr(bulk, "MIGRATE_RECORDS", 2)
    with pytest.raises(UniqueViolation):
        orders.migrate(change, name="x", progress=let_another_make_a_step)


def test_a_migration_does_not_store_values_that_a_validator_has_made_equal(engine):
    open_table(engine, User).put_many([User(id=1, email="Ann@x"), User(id=2, email="ANN@x")])
    with pytest.raises(UniqueViolation):
        open_table(engine, Validated, **UNIQUE).migrate()


def test_a_value_that_the_type_reads_is_not_new(engine):
    @dataclass
    class Tagged:
        id: int
        email: str
        tags: list[str]

    open_table(engine, User).put(User(id=1, email="Ann@x"))
    users = open_table(engine, Validated, **UNIQUE)
    users.put(users.get(1))
    open_table(engine, Tagged).put(Tagged(2, "bob@x", ["a", "b"]))
    tagged = open_table(engine, Tagged, unique={"tag": "tags[]"})
    tagged.update(2, tags=["b"])
    with pytest.raises(TableMismatch):
        tagged.update(2, tags=["b", "a"])


def test_an_index_that_was_dropped_or_is_stored_differently_names_its_step(engine):
    def interrupt(step):
        raise ZeroDivisionError

    orders = engine.table(ORDERS)
    orders.put(Order("ann", 1, invoice="a"))
    with pytest.raises(TableMismatch, match="another name"):
        engine.table(Table("orders", Order, key=KEY, unique={"by_state": "state"})).put(Order("ann", 2))
    with pytest.raises(ZeroDivisionError):
        orders.drop_index("invoice", progress=interrupt)
    with pytest.raises(TableMismatch, match=r"drop_index\('invoice'\)"):
        orders.put(Order("ann", 2, invoice="a"))


def test_a_client_notices_that_another_has_added_the_index(options):
    with Client(**options) as db, Client(**options) as other:
        db.table(BARE).put(Order("ann", 1))
        with pytest.raises(TableMismatch):
            db.table(ORDERS).put(Order("ann", 1, invoice="a"))
        other.table(ORDERS).add_indexes()
        db.table(ORDERS).put(Order("ann", 1, invoice="a"))
