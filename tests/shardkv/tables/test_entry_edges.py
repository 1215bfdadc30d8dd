"""Index entries in the rarer states of a table: while an index is built or upgraded, and beside damage."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from shardkv import Table, UniqueViolation
from shardkv.tables.blocking import ddl, steps
from tests.shardkv.tables.shop import INDEXES, KEY, ORDERS, Order

BARE = Table("orders", Order, key=KEY)


class Interrupted(Exception):
    pass


def interrupt(step):
    if step.phase == "records":
        raise Interrupted


def test_a_new_record_expires_in_a_table_without_unique_indexes(engine):
    engine.table(Table("orders", Order, key=KEY, indexes=INDEXES)).put(Order("ann", 1), ttl=1000)
    [(_, _, entry_ttl_s)] = engine.scan(prefix="orders:!by_state:", with_ttl=True)
    assert engine.ttl("orders:ann#a1#") <= 1000 < entry_ttl_s <= 1100


def test_a_put_claims_its_unchanged_unique_value_while_the_index_is_built(engine):
    engine.table(BARE).put(Order("ann", 1, invoice="A"))
    orders = engine.table(ORDERS)
    with pytest.raises(Interrupted):
        orders.add_index("invoice", progress=interrupt)
    orders.update("ann", 1, state="sent")
    with pytest.raises(UniqueViolation):
        orders.put(Order("ann", 2, invoice="A"))


@pytest.mark.blocking_only
def test_drop_leaves_the_unique_entry_of_a_record_that_it_has_not_reached(engine, monkeypatch):
    def check(step):
        if step[:2] == ("records", 1):
            found.append(orders.index("invoice").get("A"))

    monkeypatch.setattr(steps, "STEP_KEYS", 1)
    orders = engine.table(ORDERS)
    orders.put(holder := Order("ann", 2, invoice="A"))
    engine.put("orders:ann#a1#", ORDERS._schema.codec.encode(Order("ann", 1, invoice="A")))
    found = []
    assert (orders.drop(progress=check), found) == (2, [holder])


@pytest.mark.blocking_only
def test_drop_keeps_the_definition_if_other_keys_may_hide_a_record(engine, monkeypatch):
    def write_late(step):
        if step.phase == "entries":
            orders.put(Order("bob", 1))

    monkeypatch.setattr(ddl, "FOREIGN_KEYS_MAX", 3)
    orders = engine.table(ORDERS)
    orders.put(Order("ann", 1))
    engine.put_many({f"orders:{number}": "" for number in range(3)})
    assert orders.drop(progress=write_late) == orders.index("by_state").count() == 1


@pytest.mark.blocking_only
def test_a_builder_renews_its_lease(engine, monkeypatch):
    def note_version(step):
        versions.add(engine.get("orders:!builder.by_state", with_version=True)[1])

    monkeypatch.setattr(ddl, "RENEW_AFTER_S", 0)
    engine.table(BARE).put(Order("ann", 1))
    versions = set()
    engine.table(ORDERS).add_index("by_state", progress=note_version)
    assert len(versions) == 2


def test_a_time_in_a_named_zone_comes_back_with_its_offset(engine):
    placed = datetime(2027, 7, 1, 9, tzinfo=ZoneInfo("Europe/Zurich"))
    engine.table(ORDERS).put(Order("ann", 1, placed=placed))
    assert engine.table(ORDERS).get("ann", 1).placed.isoformat() == "2027-07-01T09:00:00+02:00"
