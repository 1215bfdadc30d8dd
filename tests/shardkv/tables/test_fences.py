"""Clients with a definition of any age write and read correctly, and a write stays in the shard of its record."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import count

import pytest

from shardkv import Client, KeyTooLarge, Table, TableMismatch
from shardkv.limits import Limits
from shardkv.tables.blocking import ddl, definitions, steps
from shardkv.tables.fences import all_fences, fence_beside
from shardkv.topology.tokens import hash_token
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order, numbers
from tests.worlds.table_formats import empty_format_1
from tests.worlds.waiting import until

BARE = Table("orders", Order, key=KEY)


@pytest.fixture
def old(options):
    """A client that reads the definition early."""
    with Client(**options, timeout=60) as db:
        yield db


@pytest.fixture
def new(options):
    with Client(**options, timeout=60) as db:
        yield db


def test_each_range_of_tokens_has_a_fence():
    fences = all_fences(b"orders:")
    assert [hash_token(fence) >> 58 for fence in fences] == [*range(64)]
    assert [fence_beside(b"orders:", fence) for fence in fences] == fences


@pytest.mark.parametrize("has_tag", [False, True])
def test_a_put_commits_in_the_shard_of_its_record(old, has_tag):
    table = Table("orders", Order, key=KEY, indexes=INDEXES, unique={"invoice": "invoice"}, tag=has_tag)

    def ranges_of_put(tx, order):
        tx.table(table).put(order)
        return {hash_token(key) >> 58 for key in (*tx._attempt.footprint.keys, *tx._layers.required_versions)}

    old.table(table).put(Order("bob", 1, invoice="A"))
    for order in (Order("ann", 1), Order("ann", 1, "paid"), Order("bob", 1, "paid", invoice="A")):
        assert len(old.transact(ranges_of_put, order)) == 1


@pytest.mark.parametrize("stored", [{}, empty_format_1(BARE)], ids=["format 2", "format 1"])
def test_a_write_follows_an_index_that_its_client_has_not_seen(old, new, stored):
    old.put_many(stored)
    old.table(BARE).put(Order("ann", 1))
    reports = []
    new.table(ORDERS).add_index("by_state", progress=reports.append)
    assert "waiting" not in {each.phase for each in reports}
    for number in (1, 2):  # with a fence that it has read, and with another
        old.table(BARE).put(Order("ann", number, "paid"))
    assert numbers(new.table(ORDERS).index("by_state").scan("paid")) == [1, 2]
    assert new.table(ORDERS).drop_index("by_state")
    old.table(BARE).put(Order("ann", 1, "sent"))
    assert new.count(prefix="orders:!by_state") == 0


def test_a_transaction_without_time_for_a_second_attempt_fails_only_once(old, new):
    def put(tx):
        tx.table(BARE).put(Order("ann", 1, "paid"))

    def put_once():
        with old.transaction().__next__() as tx:
            put(tx)
            tx.commit()

    old.table(BARE).put(Order("ann", 1))
    new.table(ORDERS).add_index("by_state")
    with pytest.warns(RuntimeWarning, match="after a conflict"):
        put_once()
    put_once()
    assert numbers(new.table(ORDERS).index("by_state").scan("paid")) == [1]


def test_a_transaction_that_reads_the_new_fence_does_not_write_by_the_old_one(old, new):
    def put(tx):
        tx.table(BARE).put(Order("ann", 1, "paid"))
        tx.count(prefix="orders:")

    old.table(BARE).put(Order("ann", 1))
    new.table(ORDERS).add_index("by_state")
    old.transact(put)
    assert numbers(new.table(ORDERS).index("by_state").scan("paid")) == [1]


@pytest.mark.parametrize("table_format", [1, 2])
@pytest.mark.parametrize("read", ["page", "count", "get"])
def test_a_reader_notices_that_its_index_was_dropped(old, new, table_format, read):
    table = Table("orders", Order, key=KEY, unique={"invoice": "invoice"})
    if table_format == 1:
        old.put_many(empty_format_1(table))
    old.table(table).put(Order("ann", 1, invoice="A"))
    assert getattr(old.table(table).index("invoice"), read)("A")
    new.table(table).drop_index("invoice")
    with pytest.raises(TableMismatch, match="not stored"):
        getattr(old.table(table).index("invoice"), read)("A")


def test_an_index_that_was_dropped_refuses_no_put(old, new):
    long = Order("ann", 1, invoice="x" * 70_000)
    old.table(ORDERS).put(Order("ann", 1))
    with pytest.raises(KeyTooLarge):
        old.table(ORDERS).put(long)
    new.table(ORDERS).drop_index("invoice")
    old.table(Table("orders", Order, key=KEY)).put(long)


def test_old_code_learns_that_an_indexed_field_is_now_computed(old, new):
    @dataclass
    class Ranked(Order):
        rank: int = 0

    @dataclass
    class Computed(Order):
        rank: int = field(default_factory=lambda: 7)

    new.table(Table("orders", Ranked, key=KEY, indexes={"by_rank": "rank"})).add_index("by_rank")
    old.table(BARE).put(Order("ann", 1))
    new.table(Table("orders", Computed, key=KEY)).put(Computed("ann", 2))
    with pytest.raises(TableMismatch, match="computes"):
        old.table(BARE).put(Order("ann", 1))


@pytest.mark.parametrize("empty", [lambda db: db.delete_range(prefix="orders:"), lambda db: db.table(ORDERS).drop()])
def test_a_client_continues_after_its_table_was_emptied(options, old, new, empty):
    old.table(ORDERS).put(Order("ann", 1))
    empty(new)
    assert new.count() == 0
    old.table(ORDERS).put(Order("ann", 1, "paid"))
    with Client(**options) as later:
        assert numbers(later.table(ORDERS).index("by_state").scan("paid")) == [1]


def test_a_guard_is_read_again_in_case_a_new_keyspace_repeats_its_version(old, new, monkeypatch):
    old.table(BARE).put(Order("ann", 1))
    new.table(ORDERS).add_index("by_state")
    guards = definitions.copy_in(old, BARE._schema).guards
    for key, (_, read_at) in guards.items():
        guards[key] = new.get(key, with_version=True)[1], read_at
    monkeypatch.setattr(definitions, "GUARD_KEPT_S", 0)
    old.table(BARE).put(Order("ann", 1, "paid"))
    assert numbers(new.table(ORDERS).index("by_state").scan("paid")) == [1]


@pytest.mark.blocking_only
def test_a_fence_that_is_due_shares_the_request_for_the_record(old, monkeypatch):
    orders = old.table(BARE)
    orders.put(Order("ann", 1))
    monkeypatch.setattr(definitions, "GUARD_KEPT_S", 0)
    calls, run_one = [], old._run_one
    monkeypatch.setattr(old, "_run_one", lambda call, timeout: calls.append(call) or run_one(call, timeout))
    orders.put(Order("ann", 2))
    assert orders.update("ann", 2, state="paid").state == "paid"
    assert orders.delete("ann", 2)
    assert len(calls) == 3 * len(["read", "commit"])


@pytest.mark.blocking_only
def test_a_table_from_an_engine_works_without_fences_until_its_upgrade(engine, old, new):
    engine.table(BARE).put(Order("ann", 1))
    old.put_many(dict(engine.scan()))
    old.table(BARE).put(Order("ann", 2))
    assert (old.table(BARE).upgrade(), old.table(BARE).upgrade(), old.count(prefix="orders:!fence")) == (
        True,
        False,
        64,
    )


@pytest.mark.long
def test_the_fence_does_not_count_as_one_of_the_programs_keys(old):
    records = [Order("ann", number) for number in range(Limits().operations_max)]
    old.table(BARE).put_many(records)
    assert old.count("orders:#", "orders;") == len(records)


def test_one_of_the_programs_that_add_an_index_does_the_work(old, new, monkeypatch):
    monkeypatch.setattr(steps, "STEP_KEYS", 2)
    old.table(BARE).put_many(Order("ann", number) for number in range(6))
    waits, calls = [], []

    def start_another(step):
        if not calls:
            calls.append(pool.submit(new.table(ORDERS).add_index, "by_state", progress=waits.append))
            until(lambda: waits)

    with ThreadPoolExecutor() as pool:
        old.table(ORDERS).add_index("by_state", progress=start_another)
    calls[0].result()
    assert {each.phase for each in waits} == {"waiting"} and not old.exists("orders:!builder.by_state")


@pytest.mark.blocking_only
def test_a_frozen_builder_is_replaced_and_spoils_no_later_table(engine, monkeypatch):
    monkeypatch.setattr(ddl, "LEASE_S", 0.001)
    orders = engine.table(ORDERS)

    class Interrupted(Exception):
        pass

    def interrupt(step):
        if step.phase == "records":
            raise Interrupted

    def freeze(step):
        if step.done:
            orders.drop()
            engine.table(BARE).put(Order("bob", 2))
            with pytest.raises(Interrupted):
                orders.add_index("by_state", progress=interrupt)

    engine.table(BARE).put(Order("ann", 1))
    with pytest.raises(TableMismatch):
        orders.add_index("by_state", progress=freeze)
    orders.add_index("by_state")
    assert numbers(orders.index("by_state").scan()) == [2]


@pytest.mark.blocking_only
@pytest.mark.parametrize("built_before", [1, 2], ids=["read", "commit"])
@pytest.mark.parametrize("is_delete", [False, True])
def test_a_write_with_a_shared_fence_read_does_not_miss_a_new_index(old, new, monkeypatch, built_before, is_delete):
    def run_one(call, timeout):
        if next(calls) == built_before:
            new.table(ORDERS).add_index("by_state")
        return original(call, timeout)

    orders = old.table(BARE)
    orders.put(Order("ann", 1))
    calls, original = count(1), old._run_one
    monkeypatch.setattr(definitions, "GUARD_KEPT_S", 0)
    monkeypatch.setattr(old, "_run_one", run_one)
    if is_delete:
        orders.delete("ann", 1)
    else:
        orders.update("ann", 1, state="paid")
    assert numbers(new.table(ORDERS).index("by_state").scan("paid")) == ([] if is_delete else [1])
    assert new.count(prefix="orders:!by_state") == (0 if is_delete else 1)


@pytest.mark.blocking_only
def test_writes_are_planned_once_for_each_definition(old, monkeypatch):
    orders = old.table(BARE)
    orders.put(Order("ann", 0))
    orders.put(Order("ann", 1))
    planned, plan_writes = [], definitions.plan_writes
    monkeypatch.setattr(definitions, "plan_writes", lambda *given: planned.append(given) or plan_writes(*given))
    for number in range(2, 12):
        orders.put(Order("ann", number))
    assert not planned
