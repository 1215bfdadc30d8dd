"""Indexes are added, dropped, verified and repaired while programs write, also those with older code."""

from dataclasses import dataclass, replace

import pytest

from shardkv import Client, InvalidArgument, Table, UniqueViolation, UnsupportedFormat
from shardkv.tables.blocking import steps as table_steps
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order, numbers

pytestmark = pytest.mark.blocking_only  # their `progress` functions use the table, and they shrink blocking steps

BARE = Table("orders", Order, key=KEY)


@dataclass
class NewOrder(Order):
    priority: int = 3


NEW = Table("orders", NewOrder, key=KEY, indexes={"by_priority": "priority"})


class Interrupted(Exception):
    pass


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(table_steps, "STEP_KEYS", 4)


def stop_in(phase, done):
    def progress(step):
        if (step.phase, step.done) == (phase, done):
            raise Interrupted

    return progress


def test_older_code_maintains_an_index_on_a_field_that_it_lacks(engine):
    old, new, steps = engine.table(BARE), engine.table(NEW), []
    old.put_many(Order("bob", number) for number in range(10))
    new.put(NewOrder("bob", 0, priority=1))

    def write_meanwhile(step):
        steps.append(step)
        with pytest.raises(InvalidArgument, match="not complete"):
            new.index("by_priority").page()
        if (step.phase, step.done) == ("records", 4):
            old.put(Order("ann", 20))
            old.put(Order("bob", 0))
            old.delete("bob", 1)

    with pytest.raises(InvalidArgument, match=r"not stored. Call add_index\('by_priority'\)"):
        new.index("by_priority").page()
    new.add_index("by_priority", progress=write_meanwhile)
    old.put(Order("cid", 30))
    assert numbers(new.index("by_priority").scan(3)) == [20, *range(2, 10), 30]
    assert numbers(new.index("by_priority").scan(1)) == [0]
    assert steps[:4] == [("records", done, 10) for done in (0, 4, 8, 10)]
    assert old.verify().ok
    new.add_index("by_priority", progress=pytest.fail)


def test_an_interrupted_index_resumes(engine):
    engine.table(BARE).put_many(Order("ann", number) for number in range(10))
    orders, steps = engine.table(ORDERS), []
    with pytest.raises(Interrupted):
        orders.add_index("by_state", progress=stop_in("records", 8))
    assert orders.verify().unchecked == ["by_state"]
    orders.add_index("by_state", progress=steps.append)
    assert steps[0] == ("records", 8, 10)
    assert numbers(orders.index("by_state").scan("open")) == list(range(10))
    assert not engine.exists("orders:!progress.by_state")


@pytest.mark.parametrize("deleted", [1, 7])
def test_a_unique_index_on_duplicates_stops_until_one_is_gone(engine, deleted):
    engine.table(BARE).put_many(Order("ann", number, invoice=str(number % 6)) for number in (0, 1, 2, 3, 4, 7))
    orders = engine.table(ORDERS)
    with pytest.raises(UniqueViolation, match=r"\('ann', 1\) and \('ann', 7\).*add_index again"):
        orders.add_index("invoice")
    orders.delete("ann", deleted)
    orders.add_index("invoice")
    assert orders.index("invoice").get("1").number == 8 - deleted


def test_a_dropped_index_leaves_no_key_although_older_code_declares_it(engine):
    old, new = engine.table(ORDERS), engine.table(BARE)
    old.put_many(Order("ann", number) for number in range(10))
    with pytest.raises(Interrupted):
        new.drop_index("by_state", progress=stop_in("entries", 4))
    for call in (lambda: old.add_index("by_state"), old.index("by_state").page):
        with pytest.raises(InvalidArgument, match="being dropped"):
            call()
    old.put(Order("ann", 0, "early"))
    assert old.verify().ok
    assert new.drop_index("by_state")
    old.put(Order("bob", 1))
    assert engine.count(prefix="orders:!by_state") == 0
    assert not new.drop_index("by_state")
    old.add_index("by_state")
    assert len(old.index("by_state").page().items) == 11


def test_an_index_that_is_dropped_while_it_is_added_stays_dropped(engine):
    engine.table(BARE).put_many(Order("ann", number) for number in range(10))
    orders = engine.table(ORDERS)
    with pytest.raises(InvalidArgument, match="being dropped"):
        orders.add_index("by_state", progress=lambda step: step.done == 4 and orders.drop_index("by_state"))
    assert list(engine.scan(prefix="orders:!", keys_only=True)) == [b"orders:!definition"]


@pytest.mark.parametrize("is_embedded", [True, False])
def test_a_slow_transaction_does_not_commit_by_an_old_definition(request, is_embedded):
    db = request.getfixturevalue("engine") if is_embedded else Client(**request.getfixturevalue("options"))
    attempts = []

    def slow(tx):
        tx.table(BARE).put(Order("ann", 1))
        attempts.append(tx)
        db.table(ORDERS).add_index("by_state")

    with db:
        db.transact(slow)
        assert (len(attempts), numbers(db.table(ORDERS).index("by_state").scan())) == (2, [1])


def test_verify_finds_and_repairs_what_plain_writes_have_broken(engine):
    orders = engine.table(ORDERS)
    orders.put_many(Order("ann", number, invoice=str(number)) for number in range(6))
    assert orders.verify() == type(orders.verify())(records=6)
    engine.delete("orders:ann#a0#")
    engine.put("orders:ann#a1#", ORDERS._schema.codec.encode(replace(orders.get("ann", 1), state="sent")))
    engine.expire("orders:!invoice:2#", 1000)
    engine.put("orders:!gone:x#", "ann#a2#")
    before = list(engine.scan())
    report = orders.verify()
    assert sorted(problem.kind for problem in report.problems) == ["missing", *["stale"] * 4, "ttl"]
    assert (report.ok, list(engine.scan())) == (False, before)
    assert (orders.verify(repair=True).repaired, orders.verify().found) == (6, 0)
    assert numbers(orders.index("by_state").scan("sent")) == [1]


def test_verify_leaves_bad_records_to_the_program(engine):
    orders = engine.table(ORDERS)
    orders.put(Order("ann", 1, invoice="A"))
    engine.put("orders:ann#a2#", ORDERS._schema.codec.encode(Order("ann", 2, invoice="A")))
    engine.put("orders:ann#a3#", "not JSON")
    engine.put("orders:ann#a4#", ORDERS._schema.codec.encode(Order("ann", 5)))
    report = orders.verify(repair=True)
    left = [(problem.kind, problem.key[-2:]) for problem in report.problems if not problem.is_repaired]
    assert (report.ok, sorted(left)) == (False, [("duplicate", b"2#"), ("invalid", b"3#"), ("invalid", b"4#")])
    orders.delete("ann", 2)
    orders.put(Order("ann", 3))
    orders.delete("ann", 4)
    assert orders.verify().ok


def test_another_key_or_index_is_refused(engine):
    engine.table(ORDERS).put(Order("ann", 1))
    for other in (Table("orders", Order, key=("number", "customer")), Table("orders", Order, key=KEY, tag=True)):
        for call in (lambda table: table.put(Order("ann", 2)), lambda table: table.page()):
            with pytest.raises(InvalidArgument, match=r"stored with the key \(customer: text, number: number\), but"):
                call(engine.table(other))
    changed = engine.table(Table("orders", Order, key=KEY, unique=INDEXES))
    for call in (lambda: changed.add_index("by_state"), changed.index("by_state").page):
        with pytest.raises(InvalidArgument, match="another name"):
            call()


def test_records_without_a_definition_need_their_indexes_added(engine):
    engine.put("orders:ann#a1#", ORDERS._schema.codec.encode(Order("ann", 1)))
    orders = engine.table(ORDERS)
    orders.put(Order("ann", 2))
    with pytest.raises(InvalidArgument, match="not complete"):
        orders.index("by_state").page()
    orders.add_index("by_state")
    assert numbers(orders.index("by_state").scan()) == [1, 2]


@pytest.mark.parametrize(("stored", "message"), [('{"format":3}', "Upgrade"), ("[", "not hold the definition")])
def test_an_unknown_definition_is_refused(engine, stored, message):
    engine.put("orders:!definition", stored)
    with pytest.raises(UnsupportedFormat, match=message):
        engine.table(ORDERS).put(Order("ann", 1))
    assert engine.count() == 1


def test_ddl_ends_although_a_writer_keeps_appending(engine):
    old, new, written = engine.table(BARE), engine.table(NEW), [*range(10)]
    old.put_many(Order("ann", number) for number in written)

    def append(step):
        assert len(written) < 1000, "it follows the writer"
        batch = range(len(written), len(written) + 2)
        old.put_many(Order("ann", number) for number in batch)
        written.extend(batch)

    new.add_index("by_priority", progress=append)
    assert numbers(new.index("by_priority").scan()) == written
    assert new.verify(progress=append).ok
